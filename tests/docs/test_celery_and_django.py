"""Follows the recipes for Celery and Django with real workers, and runs their examples while workers are replaced."""

import os
import re
import runpy
import shlex
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from celery import Celery
from example_programs import CLIENT, EXAMPLES, Program, Programs
from job_drill import JobDrill, replace_job
from pages import find_commands, find_example
from skips import find_program

from gossiper import EndpointDead, Event, GossipConfig, Gossiper, Run
from gossiper_tools.kvstore.devcluster.children import reserve_port

pytestmark = pytest.mark.slow

CELERY, DJANGO = "in-a-web-service.md#Celery", "in-a-web-service.md#Django"
COMMANDS = find_commands(CELERY) + find_commands(DJANGO)
START_PROJECT = (sys.executable, "-m", "django", "startproject", "mysite", ".")
Eventually = Callable[..., None]
#: A function that asks for the price as many times as there are workers.
GetPrices = Callable[[], list[dict[str, Any]]]
WORKERS = 2
#: The number of requests or tasks after which a worker is replaced.
REQUESTS_MAX = 24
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

    def _read_reports(self) -> list[tuple[int, int, str]]:
        if not self._database.execute("SELECT 1 FROM sqlite_master WHERE name = 'reports'").fetchall():
            return []
        return self._database.execute("SELECT token, worker, period FROM reports ORDER BY rowid").fetchall()

    def wait_for_workers(self, count: int = WORKERS) -> None:
        self._eventually(lambda: len(self._observer.members(alive=True)) == count + 1, "all workers have joined")

    def _wait_for_reports(self, count: int) -> None:
        total = len(self._read_reports()) + count
        self._eventually(lambda: len(self._read_reports()) >= total, "the job runs")

    def check_job(self, get_prices: GetPrices) -> None:
        """Send requests until the server has replaced the leader, and check the reports that were written."""
        self.wait_for_workers()
        self._wait_for_reports(2)
        first = len(self._read_reports()) - 1
        for _ in range(ROUNDS_MAX):
            for _ in range(REQUESTS_MAX // 2):
                get_prices()
            self._wait_for_reports(1)
            if len({worker for _, worker, _ in self._read_reports()[first:]}) >= 2:
                break
        else:
            pytest.fail("the leader has not been replaced")
        self.wait_for_workers()
        self._wait_for_reports(2)
        check_reports(self._read_reports()[first:])
        self._eventually(lambda: any(isinstance(event, EndpointDead) for event in self._events), "a worker has exited")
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
            self.wait_for_workers()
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


def check_reports(reports: list[tuple[int, int, str]]) -> None:
    """Check that each token belongs to one worker, and that tokens and periods only rise."""
    for (token, worker, period), (next_token, next_worker, next_period) in pairwise(reports):
        assert next_token > token or (next_token, next_worker) == (token, worker), reports
        assert datetime.fromisoformat(next_period) > datetime.fromisoformat(period), reports


@pytest.fixture
def shop(tmp_path: Path, eventually: Eventually) -> Iterator[Shop]:
    with ExitStack() as exit_stack:
        yield Shop(tmp_path, exit_stack, eventually)


def find_command(with_text: str) -> list[str]:
    """Return the words of the page's only command that contains ``with_text``."""
    (command,) = (line for line in COMMANDS if with_text in line)
    return shlex.split(command)


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with reserve_port() as reserved_port:
        port = str(reserved_port)
        command = [find_program("redis-server"), "--bind", "127.0.0.1", "--port", port, "--save", ""]
        with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("redis"), stdout=subprocess.PIPE) as server:
            try:
                assert any(b"Ready to accept" in line for line in server.stdout or ())
                yield f"redis://127.0.0.1:{port}"
            finally:
                server.kill()


class Project:
    """The directory of a reader who follows the guide."""

    def __init__(self, directory: Path, programs: Programs, eventually: Eventually) -> None:
        self._directory, self._programs, self._eventually = directory, programs, eventually

    def save(self, name: str, source: str) -> None:
        (self._directory / name).write_text(source.replace("seconds=5", f"seconds={PERIOD_SECONDS}"))

    def start(self, name: str, module: str, *arguments: str) -> Program:
        code = f"import os, runpy; os.chdir({str(self._directory)!r}); runpy.run_module({module!r}, {{}}, '__main__')"
        return self._programs.start(name, "-c", code, *arguments)

    def wait_for_runs(self, program: Program, *, above_token: int = 0) -> tuple[int, int]:
        """Wait until one process has logged two runs. Return its ID and its token."""
        runs: list[tuple[str, str]] = []

        def has_run_twice() -> bool:
            lines = re.findall(r"process (\d+) .* token (\d+)\n", program.log)
            runs[:] = [run for run in lines if int(run[1]) > above_token][-2:]
            return len(runs) == 2 and runs[0] == runs[1]

        self._eventually(has_run_twice, "the job runs in one process")
        process_id, token = runs[1]
        return int(process_id), int(token)


@pytest.fixture
def project(tmp_path: Path, shop: Shop, eventually: Eventually) -> Project:
    return Project(tmp_path, shop.programs, eventually)


@pytest.fixture
def drill(tmp_path: Path) -> Iterator[JobDrill]:
    with ExitStack() as exit_stack:
        yield JobDrill(tmp_path, Programs(tmp_path, exit_stack))


def test_celery_guide_survives_a_shutdown_and_a_crash(redis_url: str, project: Project, shop: Shop) -> None:
    source = find_example(CELERY, "Celery(").replace("redis://127.0.0.1:6379", redis_url)
    project.save("tasks.py", source)
    first = project.start("first", *find_command("first@"))
    shop.wait_for_workers(2)
    _, token = project.wait_for_runs(first)

    # The second worker uses the variant that sends the job through the queue, to its only process.
    variant = re.sub(r"cron=.*\)", "interval_seconds=5)", find_example(CELERY, "report.delay"))
    project.save("tasks.py", re.sub(r"g\.run_periodically.*\n", variant, source))
    second = project.start("second", *find_command("first@"), "--concurrency", "1", "--hostname", "second@%h")
    shop.wait_for_workers(3)
    assert "writes the report" not in second.log
    first.process.send_signal(signal.SIGINT)
    process_id, token = project.wait_for_runs(second, above_token=token)
    # Celery exits if it loses a process during its startup. That is over, because it has now delivered tasks.
    os.kill(process_id, signal.SIGKILL)
    project.wait_for_runs(second, above_token=token)


def test_django_guide_survives_a_crash(project: Project, shop: Shop, tmp_path: Path) -> None:
    for command in START_PROJECT, (sys.executable, "manage.py", "migrate"):
        subprocess.run(command, cwd=tmp_path, check=True)
    project.save("mysite/cluster.py", find_example(DJANGO, "clearsessions"))
    project.save("gunicorn.conf.py", find_example(DJANGO, "post_worker_init"))
    options = ("--workers", "2", "--preload", "--bind", f"127.0.0.1:{shop.programs.port()}")
    server = project.start("gunicorn", *find_command("mysite.wsgi"), *options)
    shop.wait_for_workers(2)
    process_id, token = project.wait_for_runs(server)
    os.kill(process_id, signal.SIGKILL)
    assert project.wait_for_runs(server, above_token=token)[0] != process_id


VIEWS = """
from django.http import JsonResponse
from django.urls import path
from antientropy import SharedMap
from mysite.cluster import g

prices = SharedMap(g, "prices", path="data")
urlpatterns = [path("", lambda request: JsonResponse(prices.copy()))]
"""


@pytest.mark.parametrize("starter", ["middleware", "gunicorn hook", "lifespan"])
def test_django_app_can_create_a_map_beside_its_views(
    starter: str, project: Project, shop: Shop, tmp_path: Path, eventually: Eventually
) -> None:
    subprocess.run(START_PROJECT, cwd=tmp_path, check=True)
    project.save("mysite/cluster.py", find_example(DJANGO, "clearsessions"))
    project.save("mysite/urls.py", VIEWS)
    with (tmp_path / "mysite/settings.py").open("a") as settings:
        settings.write(find_example(DJANGO, "MIDDLEWARE.insert"))
    port = shop.programs.port()
    if starter == "gunicorn hook":
        project.save("gunicorn.conf.py", find_example(DJANGO, "post_worker_init"))
    if starter == "lifespan":
        with (tmp_path / "mysite/asgi.py").open("a") as asgi:
            asgi.write(find_example(DJANGO, "django_application"))
        project.start("server", "uvicorn", "mysite.asgi:application", "--port", str(port))
    else:
        project.start("server", "gunicorn", "mysite.wsgi", "--bind", f"127.0.0.1:{port}")
    statuses: list[int] = []

    def has_replied_twice() -> bool:
        with suppress(httpx.TransportError):
            statuses.append(CLIENT.get(f"http://127.0.0.1:{port}/", timeout=30).status_code)
        return len(statuses) == 2

    eventually(has_replied_twice)
    assert statuses == [200, 200]


def test_celery_job_survives_a_crash_a_reload_and_a_restart(redis_url: str, drill: JobDrill, tmp_path: Path) -> None:
    source = find_example(CELERY, "Celery(").replace("redis://127.0.0.1:6379", redis_url)
    (tmp_path / "tasks.py").write_text(replace_job(source))
    # Celery reloads by executing its own command line, and exits if it loses a process before it is ready.
    program, *arguments = find_command("first@")
    drill.run(str(Path(sys.executable).with_name(program)), *arguments, "--loglevel", "info", ready_text=" ready.")


def test_gunicorn_job_survives_a_crash_a_reload_and_a_restart(drill: JobDrill, tmp_path: Path) -> None:
    subprocess.run(START_PROJECT, cwd=tmp_path, check=True)
    (tmp_path / "mysite/cluster.py").write_text(replace_job(find_example(DJANGO, "clearsessions")))
    (config := tmp_path / "gunicorn.conf.py").write_text(find_example(DJANGO, "post_worker_init"))
    options = ("--workers", "2", "--config", str(config), "--bind", f"127.0.0.1:{drill.programs.port()}")
    drill.run("-m", *find_command("mysite.wsgi"), *options)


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


def test_django_runs_one_job_and_invalidates_all_caches_while_recycling(shop: Shop) -> None:
    address = f"127.0.0.1:{shop.programs.port()}"
    options = ("--preload", "--workers", str(WORKERS), "--max-requests", str(REQUESTS_MAX), "--bind", address)
    shop.programs.start("gunicorn", "-m", "gunicorn", *options, "django_site")
    url = f"http://{address}/prices/tea"

    def get_prices() -> list[dict[str, Any]]:
        return [CLIENT.get(url, timeout=30).json() for _ in range(WORKERS)]

    shop.check_job(get_prices)
    shop.check_invalidation(get_prices, lambda price: CLIENT.put(url, content=price, timeout=30).raise_for_status())


def test_database_ignores_a_repeated_period_and_fails_a_run_with_a_lower_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE", str(tmp_path / "db"))
    database, member = runpy.run_path(str(EXAMPLES / "shop_database.py")), Mock()

    def write_report(token: int, day: int) -> None:
        database["write_report"](member, Run("report", token, datetime(2026, 1, day, tzinfo=UTC), 1))

    for token, day in (5, 1), (5, 2), (7, 2), (7, 3):
        write_report(token, day)
    with pytest.raises(RuntimeError):
        write_report(5, 4)
    write_report(8, 4)
    assert database["execute"]("SELECT token FROM reports ORDER BY rowid") == [5, 5, 7, 8]
    member.report_higher_token.assert_called_once_with("report", 7)
