"""Tests that ``tablediff watch`` prints one line per comparison and sends notifications when tables drift."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from queue import Queue
from typing import Any
from urllib.request import urlopen

import pytest
from sql_servers import NewDatabase, run_sql

from gossiper_tools.tablediff.cli import webhook
from gossiper_tools.tablediff.cli.main import main

ORDERS = ("create table orders (id integer primary key, name text)", "insert into orders values (1, 'a'), (2, 'b')")


@contextmanager
def _serve_webhook() -> Iterator[tuple[str, Queue[dict[str, Any]]]]:
    notifications: Queue[dict[str, Any]] = Queue()

    class WebhookHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            notifications.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class names this parameter
            pass

    with HTTPServer(("127.0.0.1", 0), WebhookHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/hook", notifications
        finally:
            server.shutdown()
            thread.join()


def _find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def _read_metrics(address: str) -> str:
    with urlopen(f"http://{address}/metrics", timeout=10) as response:
        return str(response.read().decode())


def test_watch_exits_when_tables_drift(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    url = new_database("sqlite", *ORDERS)
    other = new_database("sqlite", *ORDERS, "delete from orders where id = 2")
    assert main(["watch", url, other, "--table", "orders", "--lag", "0"]) == 3
    assert capsys.readouterr().out.endswith(" orders: 2 rows in A, 1 in B; 1 only in A\n")
    assert main(["watch", url, other, "--table", "orders", "--lag", "0", "--output", "json"]) == 3
    report = json.loads(capsys.readouterr().out)
    assert (report["table"], report["equal"], report["only_a"]) == ("orders", False, 1)
    assert main(["repair", url, other, "--table", "orders", "--source", "A", "--lag", "0", "--output", "json"]) == 3
    preview = json.loads(capsys.readouterr().out)
    assert (preview["inserted"], preview["remaining"]) == (1, 1)
    assert main(["watch", url, "sqlite:///none.db", "--table", "orders"]) == 1
    assert "none.db" in capsys.readouterr().out
    assert main(["watch", url, other, "--table", "orders", "--every", "0s"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
def test_watch_with_webhook_reports_drift_and_keeps_running(
    new_database: NewDatabase, stop_signal: signal.Signals
) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", *ORDERS)
    with _serve_webhook() as (webhook_url, notifications):
        command = [
            sys.executable,
            "-m",
            "gossiper_tools.tablediff",
            "watch",
            *urls,
            "--table",
            "orders",
            "--every",
            "1s",
        ]
        address = f"127.0.0.1:{_find_free_port()}"
        options = ["--lag", "0", "--webhook", webhook_url, "--metrics", address]
        with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline().endswith(" orders: 2 rows, equal\n")
                assert notifications.empty()
                run_sql(urls[1], "update orders set name = 'c' where id = 1")
                for _ in range(2):
                    content = notifications.get(timeout=30)
                    assert content["text"] == "orders: 2 rows in A, 2 in B; 1 changed"
                    assert (content["table"], content["changed"]) == ("orders", 1)
                assert 'tablediff_rows_differing{table="orders"} 1.0' in _read_metrics(address)
                process.send_signal(stop_signal)
                assert process.wait(30) == 0
            finally:
                process.kill()


@contextmanager
def _start_watch(*arguments: str, stdout: int = subprocess.PIPE) -> Iterator[subprocess.Popen[str]]:
    command = [
        sys.executable,
        "-m",
        "gossiper_tools.tablediff",
        "watch",
        "--table",
        "orders",
        "--every",
        "1s",
        "--lag",
        "0",
    ]
    with subprocess.Popen([*command, *arguments], stdout=stdout, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_failure_is_not_hidden_by_differing_rows(new_database: NewDatabase) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", ORDERS[0])
    assert main(["watch", *urls, "--lag", "0", "--table", "missing"]) == 1
    assert main(["watch", *urls, "--lag", "0", "--table", "missing", "--table", "orders"]) == 4


@pytest.mark.slow
def test_rejected_table_is_reported_until_it_recovers(new_database: NewDatabase) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", *ORDERS)
    address = f"127.0.0.1:{_find_free_port()}"
    with _serve_webhook() as (url, posts), _start_watch(*urls, "--webhook", url, "--metrics", address) as process:
        assert process.stdout is not None
        assert process.stdout.readline().endswith("equal\n")
        run_sql(urls[1], "alter table orders rename to old_orders")
        assert "orders" in posts.get(timeout=20)["error"]
        metrics = _read_metrics(address)
        assert 'tablediff_comparison_failed{table="orders"} 1.0' in metrics
        assert "tablediff_compared_timestamp_seconds{" in metrics
        assert "tablediff_rows_differing{" not in metrics
        run_sql(urls[1], "alter table old_orders rename to orders")
        assert any(process.stdout.readline().endswith("equal\n") for _ in range(20))
        assert 'tablediff_comparison_failed{table="orders"} 0.0' in _read_metrics(address)


@pytest.mark.slow
def test_undecided_table_has_a_metric_and_no_notification(new_database: NewDatabase) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", *ORDERS)
    address = f"127.0.0.1:{_find_free_port()}"
    options = ("--where", "id = 3", "--metrics", address)
    with _serve_webhook() as (url, posts), _start_watch(*urls, *options, "--webhook", url) as process:
        assert process.stdout is not None
        assert "undecided" in process.stdout.readline()
        assert 'tablediff_undecided{table="orders"} 1.0' in _read_metrics(address)
        run_sql(urls[0], "insert into orders values (3, 'c')")
        assert posts.get(timeout=30)["outcome"] == "different"
        assert 'tablediff_undecided{table="orders"} 0.0' in _read_metrics(address)


@pytest.mark.slow
def test_closed_output_is_reported(new_database: NewDatabase) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", ORDERS[0])
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb"), _serve_webhook() as (url, posts):
        with _start_watch(urls[0], urls[0], stdout=writer) as process:
            assert process.communicate(timeout=20)[1] == "tablediff: cannot write the output: Broken pipe\n"
            assert process.returncode == 1
        with _start_watch(*urls, "--webhook", url, stdout=writer) as process:
            for _ in range(2):
                posts.get(timeout=20)
            process.terminate()
            assert process.communicate(timeout=20)[1].count("cannot write the output") == 1
            assert process.returncode == 0


def test_silent_webhook_does_not_delay_the_comparisons(new_database: NewDatabase) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", ORDERS[0])
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        _start_watch(*urls, "--webhook", f"http://127.0.0.1:{server.getsockname()[1]}/") as process,
    ):
        assert process.stdout is not None
        for _ in range(2):
            assert "only in A" in process.stdout.readline()
        process.terminate()
        assert process.communicate(timeout=20)[1] == ""  # The first request has not even timed out.
        assert process.returncode == 0


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (b"POST /token is not understood\r\n", "the reply is not valid HTTP"),
        (b"HTTP/1.1 302 Found\r\nLocation: /token\r\n\r\n", "HTTP status 302"),
        (b"HTTP/1.1 404 No /token\r\n\r\n", "HTTP status 404"),
        (b"HTTP/1.1 200 OK\r\nEndless: ", "timed out"),
    ],
)
async def test_faulty_webhook_is_reported_without_its_url(
    monkeypatch: pytest.MonkeyPatch, reply: bytes, reason: str
) -> None:
    if reason == "timed out":
        monkeypatch.setattr(webhook, "TIMEOUT_SECONDS", 1.0)
    requests: asyncio.Queue[bytes] = asyncio.Queue()
    warnings: asyncio.Queue[str] = asyncio.Queue()

    async def trickle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"}")
        writer.write(reply)
        with suppress(ConnectionError):
            while not reader.at_eof():
                writer.write(b"x")
                await writer.drain()
                await asyncio.sleep(0.02)
        writer.close()
        requests.put_nowait(request)

    async with asyncio.timeout(30), await asyncio.start_server(trickle, "127.0.0.1", 0) as server:
        hook = webhook.Webhook(f"http://me:p%2Fw@127.0.0.1:{server.sockets[0].getsockname()[1]}/token")
        delivery = asyncio.create_task(hook.deliver(warnings.put_nowait))
        for _ in range(2):
            hook.notify("orders", {"text": "differs"})
            assert await warnings.get() == f"webhook request to http://127.0.0.1 failed: {reason}"
            assert b"Authorization: Basic bWU6cC93\r\n" in await requests.get()  # The connection has been closed.
        delivery.cancel()


@pytest.mark.parametrize(
    "url",
    ["127.0.0.1/token", "http:///token", "http://127.0.0.1/token x", "http://me:1/token@127.0.0.1", "http://[token"],
)
def test_malformed_webhook_is_rejected_without_its_url(capsys: pytest.CaptureFixture[str], url: str) -> None:
    assert main(["watch", "sqlite:///a.db", "sqlite:///b.db", "--table", "orders", "--webhook", url]) == 2
    assert "token" not in capsys.readouterr().err
