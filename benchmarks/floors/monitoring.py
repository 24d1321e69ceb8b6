"""The metrics and the status page, as a WSGI server requests them."""

import json
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Any, Final
from unittest import mock
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment
from wsgiref.util import setup_testing_defaults

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest

from benchmarks.floors.members import copy_table, run_member_among
from benchmarks.floors.timing import Growth, Workload, define_case
from gossiper.web import WebPage


def _request(page: WSGIApplication, path: str) -> Any:
    def start_response(status: str, *_arguments: Any, **_options: Any) -> Any:
        assert status.startswith("200"), status

    environ = {"PATH_INFO": path, "QUERY_STRING": ""}
    setup_testing_defaults(environ)
    return page(environ, start_response)


def _read_events(chunk: bytes) -> Iterable[tuple[str, Any]]:
    for event in chunk.decode().split("\n\n")[:-1]:
        name, data = event.split("\n")
        yield name.removeprefix("event: "), json.loads(data.removeprefix("data: "))


@define_case("metrics", 300, "members", Growth.CONSTANT, calls=10)
def scrape_metrics(size: int) -> Iterator[Workload]:
    """The floor lets ``prometheus_client`` read the process's metrics, and format these and the member's."""
    with run_member_among(size) as member:
        page, registry, families = WebPage(member), CollectorRegistry(), list(member.metrics.collect())

        class ReadyMetrics:
            def collect(self) -> Any:
                return families

        registry.register(ReadyMetrics())
        ProcessCollector(registry=registry)
        yield Workload(lambda: b"".join(_request(page, "/metrics")), lambda: generate_latest(registry))


@define_case("readyz", 300, "members", Growth.CONSTANT, calls=100)
def check_readiness(size: int) -> Iterator[Workload]:
    """The floor is a WSGI application that reads the member's own record."""
    with run_member_among(size) as member:
        page, record = WebPage(member), copy_table(member)[member.endpoint]

        def bare_page(_environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
            start_response("200 OK" if record["serving"] else "503 Unavailable", [("Content-Type", "text/plain")])
            return [b"ok\n"]

        yield Workload(lambda: _request(page, "/readyz"), lambda: _request(bare_page, "/readyz"))


@define_case("page-open", 100, "members", Growth.LINEAR, calls=5)
def open_page(size: int) -> Iterator[Workload]:
    """A visitor receives the page's data. The floor encodes the same data as JSON."""
    with run_member_among(size) as member:
        page = WebPage(member)

        def run() -> Any:
            with closing(_request(page, "/live")) as stream:
                return next(stream)

        parts = dict(_read_events(run()))
        assert len(parts["members"]["members"]) == size
        yield Workload(run, lambda: json.dumps(parts).encode())


@define_case("page-tick", 100, "members", Growth.LINEAR, calls=10)
def keep_page_open(size: int) -> Iterator[Workload]:
    """An open page gets the tick of a second without changes. The floor compares the table with the one it has sent."""
    with (
        run_member_among(size) as member,
        mock.patch("gossiper.web.TICK_SECONDS", 0),
        closing(_request(WebPage(member), "/live")) as stream,
    ):
        table, sent_table = copy_table(member), copy_table(member)
        yield Workload(lambda: next(stream), lambda: json.dumps({"has_changed": table != sent_table}).encode())


CASES: Final = (scrape_metrics, check_readiness, open_page, keep_page_open)
