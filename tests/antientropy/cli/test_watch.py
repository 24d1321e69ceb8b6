"""``antientropy watch``: a line each time, and somebody is told when tables drift."""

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
def _webhook() -> Iterator[tuple[str, Queue[dict[str, Any]]]]:
    told: Queue[dict[str, Any]] = Queue()

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            told.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - its name
            pass

    with HTTPServer(("127.0.0.1", 0), Hook) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/hook", told
        finally:
            server.shutdown()
            thread.join()


def _free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port: int = free.getsockname()[1]
        return port


def test_it_ends_when_tables_drift(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    url = new_database("sqlite", *ORDERS)
    other = new_database("sqlite", *ORDERS, "delete from orders where id = 2")
    assert main(["watch", url, other, "--table", "orders", "--lag", "0"]) == 3
    assert capsys.readouterr().out.endswith(" orders: 2 rows in A, 1 in B; 1 only in A\n")
    assert main(["watch", url, other, "--table", "orders", "--lag", "0", "--output", "json"]) == 3
    told = json.loads(capsys.readouterr().out)
    assert (told["table"], told["equal"], told["only_a"]) == ("orders", False, 1)
    assert main(["repair", url, other, "--table", "orders", "--source", "A", "--lag", "0", "--output", "json"]) == 3
    left = json.loads(capsys.readouterr().out)
    assert (left["inserted"], left["left"]) == (1, 1)
    assert main(["watch", url, "sqlite:///none.db", "--table", "orders"]) == 1
    assert "file none.db" in capsys.readouterr().out
    assert main(["watch", url, other, "--table", "orders", "--every", "0s"]) == 2


@pytest.mark.process
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_others_are_told_and_it_goes_on(new_database: NewDatabase, number: signal.Signals) -> None:
    urls = new_database("sqlite", *ORDERS), new_database("sqlite", *ORDERS)
    with _webhook() as (hook, told):
        command = [sys.executable, "-m", "antientropy", "watch", *urls, "--table", "orders", "--every", "1s"]
        address = f"127.0.0.1:{_free_port()}"
        options = ["--lag", "0", "--webhook", hook, "--metrics", address]
        with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline().endswith(" orders: 2 rows, equal\n")
                assert told.empty()
                run_sql(urls[1], "update orders set name = 'c' where id = 1")
                for _ in range(2):
                    content = told.get(timeout=30)
                    assert content["text"] == "orders: 2 rows in A, 2 in B; 1 changed"
                    assert (content["table"], content["changed"]) == ("orders", 1)
                with urlopen(f"http://{address}/metrics", timeout=10) as answer:
                    assert 'antientropy_table_rows_differing{table="orders"} 1.0' in answer.read().decode()
                process.send_signal(number)
                assert process.wait(30) == 0
            finally:
                process.kill()
