"""Tests that clients of the HTTP port cannot block the health checks, hold resources or write to the log."""

import logging
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, cast
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

import pytest

from gossiper import AsyncGossiper, Gossiper
from gossiper.web import WebListener, WebPage
from gossiper_tools.kvstore.devcluster.page import ClusterPage
from peerkit import http
from peerkit.logs import LogLimiter

TIMEOUT_SECONDS = 30.0
PROBES = ("/healthz", "/readyz", "/metrics")
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


def build_request(path: str, headers: str = "", method: str = "GET") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode()


def read_status(connection: socket.socket) -> int:
    return int(connection.recv(12, socket.MSG_WAITALL)[9:])


def read_all(connection: socket.socket) -> bytes:
    chunks = []
    with suppress(ConnectionResetError):
        while chunk := connection.recv(65_536):
            chunks.append(chunk)
    return b"".join(chunks)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Port(ExitStack):
    """A listener, and raw connections to it that stay open until the end of the test."""

    def __init__(self, application: WSGIApplication) -> None:
        super().__init__()
        self.listener = self.enter_context(closing(WebListener(application, "0")))
        self.address = ("127.0.0.1", int(self.listener.address.rpartition(":")[2]))

    def send(self, data: bytes) -> socket.socket:
        connection = self.enter_context(socket.create_connection(self.address, TIMEOUT_SECONDS))
        with suppress(ConnectionError):
            connection.sendall(data)
        return connection

    def get_status(self, path: str) -> int:
        with self.send(build_request(path)) as connection:
            return read_status(connection)


@pytest.fixture(scope="module")
def member() -> Iterator[Gossiper]:
    with Gossiper("floods", listen="127.0.0.1:0", interval_seconds=0.1) as member:
        member.wait_joined()
        yield member


@pytest.fixture
def port(member: Gossiper) -> Iterator[Port]:
    with Port(WebPage(member)) as port:
        yield port


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (build_request("/healthz", f"Cookie: {'c' * 15_000}\r\n"), 200),
        (build_request("/healthz", f"Cookie: {'c' * 17_000}\r\n"), 431),
        (build_request("/" + "p" * 17_000), 431),
        (build_request("/healthz", "A: b\r\n" * 99), 200),
        (build_request("/healthz", "A: b\r\n" * 100), 400),
        (build_request("/healthz", "Content-Length: 17000\r\n"), 413),
        (build_request("/healthz", "Transfer-Encoding: chunked\r\n"), 400),
        (b"<script>\r\n\r\n", 400),
    ],
    ids=lambda value: len(value) if isinstance(value, bytes) else value,
)
def test_requests_have_limits_and_errors_have_the_security_headers(port: Port, data: bytes, status: int) -> None:
    response = read_all(port.send(data))
    assert int(response[9:12]) == status
    assert all(f"{name}: {value}".encode() in response for name, value in http.SECURITY_HEADERS)


def test_connection_serves_only_one_request(port: Port) -> None:
    assert read_all(port.send(build_request("/healthz") * 50)).count(b"200 OK") == 1


def test_probes_reply_beside_more_unfinished_requests_than_fit(
    member: Gossiper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "CLIENT_TIMEOUT_SECONDS", 1_000)
    with Port(WebPage(member)) as port:
        live = port.send(build_request("/live"))
        assert read_status(live) == 200
        oldest, *_ = [port.send(b"GET / HT") for _ in range(http.CONNECTIONS_MAX + 10)]
        assert [port.get_status(path) for path in PROBES] == [200, 200, 200]
        assert read_all(oldest) == b""
        member.broadcast("still-open")
        with live.makefile("rb") as lines:
            assert any(b"still-open" in line for line in lines)


def test_probes_reply_while_pages_and_explanations_are_at_their_limits(
    port: Port, member: Gossiper, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, release = threading.Semaphore(0), threading.Event()

    def hang(*_: object) -> str:
        started.release()
        release.wait(TIMEOUT_SECONDS)
        return ""

    monkeypatch.setattr("gossiper.web.format_explanation", hang)
    port.callback(release.set)
    statuses = [read_status(port.send(build_request("/live"))) for _ in range(http.CONNECTIONS_MAX + 10)]
    assert statuses == [200] * http.LIVE_PAGES_MAX + [503] * (len(statuses) - http.LIVE_PAGES_MAX)
    for _ in range(http.SLOW_REQUESTS_MAX):
        port.send(build_request(f"/why?endpoint={member.endpoint}"))
        assert started.acquire(timeout=TIMEOUT_SECONDS)
    assert port.get_status(f"/why?endpoint={member.endpoint}") == 503
    assert [port.get_status(path) for path in (*PROBES, "/")] == [200, 200, 200, 200]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("is_cluster", [False, True])
def test_pages_that_have_gone_return_their_slots(member: Gossiper, method: str, is_cluster: bool) -> None:
    with Port(ClusterPage([]) if is_cluster else WebPage(member)) as port:
        pages = [port.send(build_request("/live", method=method)) for _ in range(http.LIVE_PAGES_MAX)]
        assert {read_status(page) for page in pages} == {200}
        assert port.get_status("/live") == (503 if method == "GET" else 200)
        for page in pages:
            page.close()
        for _ in pages:
            wait_until(lambda: read_status(port.send(build_request("/live"))) == 200)


def test_cluster_page_does_not_proxy_a_disguised_stream(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterPage, "_iter_web_addresses", lambda _: iter([port.listener.address]))
    with Port(ClusterPage([])) as cluster:
        assert [cluster.get_status(path) for path in ("/live%3F", "/%256cive", "/%ff", "/readyz")] == [404] * 3 + [200]


def test_clients_that_neither_send_nor_read_are_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "CLIENT_TIMEOUT_SECONDS", 0.5)
    ended = threading.Event()

    def stream(_: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        start_response("200 OK", [])
        try:
            for _number in range(200):  # This is more than the kernel buffers, and less than waitress would.
                yield bytes(65_536)
        except GeneratorExit:
            ended.set()

    with Port(stream) as port:
        port.send(build_request("/"))
        assert read_all(port.send(b"GET")) == b""
        assert ended.wait(TIMEOUT_SECONDS)


def test_clients_cannot_flood_or_forge_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)

    def stream(_: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        start_response("200 OK", [])
        for _number in range(3_000):
            yield b"x"
            time.sleep(0.01)

    with Port(stream) as port:
        urgent = port.send(b"GET")
        urgent.send(b"!", socket.MSG_OOB)
        assert read_all(urgent) == b""
        for connection in [port.send(build_request("/%0Aforged%1B")) for _ in range(http.CONNECTIONS_MAX + 10)]:
            connection.close()
        wait_until(lambda: "forged" in caplog.text)
    records = [record for record in caplog.records if not record.name.startswith(("gossiper", "grpc", "asyncio"))]
    assert {(record.name, record.levelname) for record in records} == {("peerkit.http", "DEBUG")}
    assert all(record.getMessage().isprintable() for record in records)
    assert len([record for record in records if "priority" in record.getMessage()]) <= 1


def test_repeated_failure_is_logged_once(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "_log_limiter", LogLimiter())
    with Port(http.limit_requests(cast("Any", None), 1)) as port:
        assert [port.get_status("/") for _ in range(3)] == [500, 500, 500]
    assert caplog.text.count("Traceback") == 1


@linux_only
def test_close_leaves_no_descriptor_or_thread() -> None:
    def list_descriptors() -> set[str]:
        return {path.name for path in Path("/proc/self/fd").iterdir() if path.exists() and path.is_fifo()}

    threads, pipes = set(threading.enumerate()), list_descriptors()
    with Port(ClusterPage([])) as port:
        unfinished, live = port.send(b"GET"), port.send(build_request("/live"))
        assert read_status(live) == 200
        port.listener.close()
        port.listener.close()
        assert read_all(unfinished) == b""
        read_all(live)
        with pytest.raises(ConnectionRefusedError):
            port.send(b"")
    wait_until(lambda: set(threading.enumerate()) <= threads)
    assert list_descriptors() <= pipes


def test_listener_works_without_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("select.poll", raising=False)
    with Port(WebPage(AsyncGossiper("floods", listen="127.0.0.1:0"))) as port:
        assert port.get_status("/healthz") == 200


HOST_PROCESS = """
import os, resource, sys
from gossiper import Gossiper
from gossiper.web import WebListener, WebPage

page = WebPage(Gossiper("floods", listen="127.0.0.1:0"))
assert "waitress" not in sys.modules
resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]),) * 2)
files = [os.open(os.devnull, os.O_RDONLY) for _ in range(int(sys.argv[2]))]
listener = WebListener(page, "0")
print(listener.address.rpartition(":")[2], flush=True)
input()
files += [os.open(os.devnull, os.O_RDONLY) for _ in range(50)]
if not (pid := os.fork()):
    listener.close()
    os._exit(0)
print(os.waitpid(pid, 0)[1], flush=True)
input()
"""


@linux_only
@pytest.mark.slow
@pytest.mark.parametrize(("files_max", "file_count"), [(128, 0), (2_000, 1_100)])
def test_flood_leaves_descriptors_to_the_process_and_survives_its_fork(files_max: int, file_count: int) -> None:
    command = [sys.executable, "-c", HOST_PROCESS, str(files_max), str(file_count)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process, ExitStack() as stack:
        stack.callback(process.kill)
        assert process.stdin is not None
        assert process.stdout is not None
        address = ("127.0.0.1", int(process.stdout.readline()))

        def send(data: bytes) -> socket.socket:
            connection = stack.enter_context(socket.create_connection(address, 5))
            connection.sendall(data)
            return connection

        for _ in range(300):
            send(b"GET")
        assert read_status(send(build_request("/healthz"))) == 200
        process.stdin.write(b"\n")
        process.stdin.flush()
        assert process.stdout.readline() == b"0\n"
        assert read_status(send(build_request("/healthz"))) == 200
