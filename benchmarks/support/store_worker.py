"""The WSGI application that ``store_scans`` runs in gunicorn. It replicates the SQLite file ``STORE_PATH``.

Each start and stop of a worker, and each scan, appends a line to a log beside that file.
"""

import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from antientropy import Replicator
from antientropy.replicator.core import repair_status
from benchmarks.replication.own_store import merge, scan
from gossiper import Gossiper

PATH: Final = Path(os.environ["STORE_PATH"])
TIME_SCALE: Final = float(os.environ["STORE_TIME_SCALE"])


def log_event(name: str) -> None:
    with PATH.with_suffix(".events").open("a") as events:
        events.write(f"{name}\n")


def log_and_scan() -> Iterator[Any]:
    log_event("scan")
    return scan(PATH)


@asynccontextmanager
async def log_lifetime(_member: object) -> AsyncIterator[None]:
    log_event("start")
    try:
        yield
    finally:
        log_event("stop")


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    """Write the key in the path of a PUT, repair for a POST, and return the number of live members otherwise."""
    if environ["REQUEST_METHOD"] == "PUT":
        rows = [(environ["PATH_INFO"], time.time_ns(), "value")]
        merge(PATH, rows)
        replicator.push(rows)
        reply = ""
    elif environ["REQUEST_METHOD"] == "POST":
        reply = replicator.repair().state.name
    else:
        reply = str(sum(member.alive for member in g.members()))
    start_response("200 OK", [])
    return [reply.encode()]


vars(repair_status)["DISTANCE_SECONDS_MIN"] *= TIME_SCALE
g = Gossiper("benchmark", interval_seconds=TIME_SCALE)
replicator = Replicator(g, "kv", log_and_scan, lambda rows: merge(PATH, rows), store=PATH.name)
g.attach(log_lifetime)
