"""Runs the Celery and Django examples with real worker processes, which their servers keep replacing."""

from __future__ import annotations

import math
import runpy
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery
from example_programs import CLIENT, EXAMPLES, Programs
from pages import find_code_blocks
from sql_servers import find_program

from gossiper import EndpointDead, Event, GossipConfig, Gossiper

Eventually = Callable[..., None]
#: A function that asks for the price as many times as there are workers.
GetPrices = Callable[[], list[dict[str, Any]]]
WORKERS = 3
#: The number of requests or tasks after which a worker is replaced.
REQUESTS_MAX = 30
PERIOD_SECONDS = 0.5
ROUNDS_MAX = 30
#: The gossip interval. With a shorter one, a busy machine can make a joining worker overlook the leader.
INTERVAL_SECONDS = 0.25


class Shop:
    """The database of an example, and a member without jobs that observes its workers."""

    def __init__(self, directory: Path, exit_stack: ExitStack, eventually: Eventually) -> None:
        self.programs = Programs(directory, exit_stack)
        self.programs.environment |= {"DATABASE": str(directory / "db"), "REPORT_SECONDS": str(PERIOD_SECONDS)}
        self.programs.environment["GOSSIPER_INTERVAL_SECONDS"] = str(INTERVAL_SECONDS)
        self._database = exit_stack.enter_context(closing(sqlite3.connect(directory / "db", isolation_level=None)))
        self._eventually = eventually
        ports = self.programs.environment["GOSSIPER_SEEDS"]
        self._observer = Gossiper(
            GossipConfig(cluster_name="shop", listen=ports, seeds=(ports,), interval_seconds=INTERVAL_SECONDS)
        )
        self._events: list[Event] = []
        self._observer.on_event(self._events.append)
        exit_stack.enter_context(self._observer)
        exit_stack.callback(lambda: print(*self._observer.members(), sep="\n"))  # noqa: T201 - shown after a failure

    def _read_reports(self) -> list[tuple[int, int, float]]:
        if not self._database.execute("SELECT 1 FROM sqlite_master WHERE name = 'reports'").fetchall():
            return []
        return self._database.execute("SELECT token, worker, written_at FROM reports ORDER BY rowid").fetchall()

    def _wait_for_workers(self) -> None:
        self._eventually(lambda: len(self._observer.members(alive=True)) == WORKERS + 1, "all workers have joined")

    def _wait_for_reports(self, count: int) -> None:
        total = len(self._read_reports()) + count
        self._eventually(lambda: len(self._read_reports()) >= total, "the job runs")

    def check_job(self, get_prices: GetPrices) -> None:
        """Send requests until the server has replaced two leaders, and check the reports that were written."""
        self._wait_for_workers()
        self._wait_for_reports(2)
        first = len(self._read_reports()) - 1
        for _ in range(ROUNDS_MAX):
            for _ in range(REQUESTS_MAX // 2):
                get_prices()
            self._wait_for_reports(1)
            if len({worker for _, worker, _ in self._read_reports()[first:]}) >= 3:
                break
        else:
            pytest.fail("the leader has not been replaced twice")
        self._wait_for_workers()
        self._wait_for_reports(2)
        check_reports(self._read_reports()[first:])
        assert {event.reason for event in self._events if isinstance(event, EndpointDead)} == {"shutdown"}

    def check_invalidation(self, get_prices: GetPrices, set_price: Callable[[str], object]) -> None:
        """Check that a change reaches the cache of each worker. Try again if a worker is replaced meanwhile."""

        def find_workers_with(price: int) -> set[int]:
            workers = set()
            for _ in range(REQUESTS_MAX // 4):
                workers |= {answer["worker"] for answer in get_prices() if answer["price"] == str(price)}
                if len(workers) == WORKERS:
                    break
            return workers

        for price in range(0, 2 * ROUNDS_MAX, 2):
            self._wait_for_workers()
            set_price(str(price))
            self._wait_for_reports(1)
            workers = find_workers_with(price)
            # A change that bypasses the example shows that the workers really answer from their caches.
            self._database.execute("UPDATE prices SET price = 'unannounced'")
            if len(workers) == WORKERS and find_workers_with(price) == workers:
                set_price(str(price + 1))
                self._wait_for_reports(1)
                if find_workers_with(price + 1) == workers:
                    return
        pytest.fail("no change has invalidated the caches of all workers")


def check_reports(reports: list[tuple[int, int, float]]) -> None:
    """Check that each token belongs to one worker, that tokens only rise, and that no period has two runs."""
    earliest_period = -math.inf
    for (token, worker, written_at), (next_token, next_worker, next_written_at) in pairwise(reports):
        assert next_token > token or (next_token, next_worker) == (token, worker), reports
        # A run starts after the previous one has written, but it may itself write in a later period.
        earliest_period = max(earliest_period + 1, written_at // PERIOD_SECONDS)
        assert earliest_period <= next_written_at // PERIOD_SECONDS, reports


@pytest.fixture
def shop(tmp_path: Path, eventually: Eventually) -> Iterator[Shop]:
    with ExitStack() as exit_stack:
        yield Shop(tmp_path, exit_stack, eventually)


@pytest.fixture
def redis_url(tmp_path_factory: pytest.TempPathFactory, eventually: Eventually) -> Iterator[str]:
    path = tmp_path_factory.mktemp("redis") / "socket"
    command = [find_program("redis-server"), "--port", "0", "--unixsocket", str(path), "--save", ""]
    with subprocess.Popen(command, cwd=path.parent) as server:
        try:
            eventually(path.exists, "Redis has started")
            yield f"redis+socket://{path}"
        finally:
            server.kill()


@pytest.mark.process
def test_celery_runs_one_job_and_invalidates_all_caches_while_recycling(
    redis_url: str, shop: Shop, tmp_path: Path
) -> None:
    # Celery gives instant tasks to the same few processes, but slow ones to all of them.
    (tmp_path / "slow_tasks.py").write_text(
        "import celery, time\ncelery.signals.task_prerun.connect(lambda **_: time.sleep(0.05), weak=False)"
    )
    options = ("--pool", "prefork", "--concurrency", str(WORKERS), "--max-tasks-per-child", str(REQUESTS_MAX))
    command = ("-m", "celery", "--app", "celery_shop", "worker", "--include", "slow_tasks", *options)
    shop.programs.start("celery", *command, CELERY_BROKER_URL=redis_url, CELERY_RESULT_BACKEND=redis_url)
    with Celery(broker=redis_url, backend=redis_url, set_as_current=False) as client:

        def call(task: str, *arguments: str, count: int = 1) -> list[Any]:
            results = [client.send_task(f"celery_shop.{task}", arguments) for _ in range(count)]
            try:
                return [result.get(timeout=30) for result in results]
            finally:
                for result in results:
                    result.backend = None  # Otherwise its finalizer contacts Redis, which may have stopped by then.

        get_prices = partial(call, "get_price", "tea", count=WORKERS)
        shop.check_job(get_prices)
        shop.check_invalidation(get_prices, partial(call, "set_price", "tea"))


@pytest.mark.process
def test_django_runs_one_job_and_invalidates_all_caches_while_recycling(shop: Shop) -> None:
    address = f"127.0.0.1:{shop.programs.port()}"
    options = ("--preload", "--workers", str(WORKERS), "--max-requests", str(REQUESTS_MAX), "--bind", address)
    shop.programs.start("gunicorn", "-m", "gunicorn", *options, "django_site")
    url = f"http://{address}/prices/tea"

    def get_prices() -> list[dict[str, Any]]:
        return [CLIENT.get(url, timeout=30).json() for _ in range(WORKERS)]

    shop.check_job(get_prices)
    shop.check_invalidation(get_prices, lambda price: CLIENT.put(url, content=price, timeout=30).raise_for_status())


def test_database_rejects_a_lower_token_and_reports_the_highest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE", str(tmp_path / "db"))
    database, member = runpy.run_path(str(EXAMPLES / "shop_database.py")), Mock()
    for token in (5, 5, 7, 5, 8):
        database["write_report"](member, token)
    assert database["execute"]("SELECT token FROM reports") == [5, 5, 7, 8]
    member.report_higher_token.assert_called_once_with("report", 7)


def test_guide_quotes_the_examples() -> None:
    sources = [path.read_text() for path in EXAMPLES.glob("*.py")]
    blocks = find_code_blocks("celery-and-django.md")
    assert blocks
    assert [block for block in blocks if not any(block in source for source in sources)] == []
