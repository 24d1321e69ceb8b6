"""Tests that ``antientropy watch`` prints one line per comparison and sends notifications when tables drift."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from queue import Queue
from typing import Any
from urllib.request import urlopen

import pytest
from sql_servers import NewDatabase, run_sql

from antientropy.cli.main import main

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
    assert (preview["inserted"], preview["left"]) == (1, 1)
    assert main(["watch", url, "sqlite:///none.db", "--table", "orders"]) == 1
    assert "file none.db" in capsys.readouterr().out
    assert main(["watch", url, other, "--table", "orders", "--every", "0s"]) == 2


@pytest.mark.process
@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
def test_watch_with_webhook_reports_drift_and_keeps_running(
    new_database: NewDatabase, stop_signal: signal.Signals
) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", *ORDERS)
    with _serve_webhook() as (webhook_url, notifications):
        command = [sys.executable, "-m", "antientropy", "watch", *urls, "--table", "orders", "--every", "1s"]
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
                with urlopen(f"http://{address}/metrics", timeout=10) as response:
                    assert 'antientropy_table_rows_differing{table="orders"} 1.0' in response.read().decode()
                process.send_signal(stop_signal)
                assert process.wait(30) == 0
            finally:
                process.kill()
