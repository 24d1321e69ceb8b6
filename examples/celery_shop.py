"""Runs a periodic job in one Celery pool process, and invalidates a cache entry in all of them.

Start Redis on its default port, and run this command in this directory:

celery --app celery_shop worker --concurrency 4 --max-tasks-per-child 100
"""

import os

import shop_database as database
from celery import Celery, signals

from gossiper import Gossiper, UserEvent

app = Celery(broker="redis://127.0.0.1", backend="redis://127.0.0.1")
app.conf.worker_proc_alive_timeout = 20  # The start of a member can take 10 seconds.
cache: dict[str, dict[str, object]] = {}

g = Gossiper("shop")
g.run_periodically("report", lambda run: database.write_report(g, run), interval_seconds=database.REPORT_SECONDS)
g.on_event(lambda event: isinstance(event, UserEvent) and cache.pop(event.text, None))
signals.worker_process_init.connect(lambda **_: g.start(), weak=False)
signals.task_prerun.connect(lambda **_: g.start(), weak=False)
# A pool process ends with os._exit, which skips the automatic stop at interpreter exit.
signals.worker_process_shutdown.connect(lambda **_: g.stop(), weak=False)


@app.task
def get_price(name: str) -> dict[str, object]:
    entry = cache.setdefault(name, {})  # It exists before the read, so an invalidation during the read discards it.
    if not entry:
        entry.update(price=database.read_price(name), worker=os.getpid())
    return entry


@app.task
def set_price(name: str, price: str) -> None:
    database.write_price(name, price)
    g.broadcast("price changed", name)
