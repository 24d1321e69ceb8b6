"""Eight writers count one key through a rolling restart and a join of real processes.

In CI, the simulation of the store checks the same promise, and the rolling upgrade runs updates in real processes.
"""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest
from example_programs import Programs
from postgres import run_postgres

from antientropy import ShardedStore, ShardedStoreError
from gossiper import Gossiper

pytestmark = [pytest.mark.slow, pytest.mark.soak]

MEMBER = """
import sqlite3, sys
import psycopg
from antientropy import ShardedStore, SqlRowStore
from gossiper import Gossiper

name, address, *seeds = sys.argv[1:]
connect = psycopg.connect if "://" in name else sqlite3.connect
g = Gossiper("counting", listen=address, seeds=seeds)
carts = ShardedStore(g, "carts", SqlRowStore(lambda: connect(name), "carts"))
with g:
    carts.wait_ready()
    print("ready", flush=True)
    g.run_until_signal()
"""


def create_databases(kind, directory, stack):
    if kind == "sqlite":
        return [str(directory / f"{number}.db") for number in range(4)]
    server = stack.enter_context(run_postgres()).replace("+psycopg", "")
    with psycopg.connect(server, autocommit=True) as db:
        for number in range(4):
            db.execute(f"CREATE DATABASE carts{number}")
    return [server.replace("/postgres?", f"/carts{number}?") for number in range(4)]


@pytest.mark.parametrize(("kind", "count"), [("sqlite", 2_000), ("postgresql", 2_000)])
def test_no_increment_is_lost_or_doubled(kind, count, tmp_path, eventually):
    results, unknown, is_done = [], [], threading.Event()

    def count_up(carts):
        while not is_done.is_set():
            try:
                results.append(carts.update("count", lambda number: (number or 0) + 1))
            except ShardedStoreError as error:
                unknown.extend([error] * (error.reason == "outcome_unknown"))

    def start(number):
        return programs.start(uuid.uuid4().hex, "-c", MEMBER, databases[number], addresses[number], *addresses[:3])

    def wait_for_progress(member):
        eventually(lambda: "ready" in member.log, "the member is ready", 120)
        goal = len(results) + count // 5
        eventually(lambda: len(results) >= goal, "the writers make progress", 120)

    with ExitStack() as stack:
        databases, programs = create_databases(kind, tmp_path, stack), Programs(tmp_path, stack)
        programs.environment, addresses = {}, [f"127.0.0.1:{programs.port()}" for _ in databases]
        members, writers = [start(number) for number in range(3)], []
        for _ in range(4):
            g = Gossiper("counting", listen="127.0.0.1:0", seeds=addresses[:3])
            writers += [ShardedStore(g, "carts", None, updates=True)] * 2
            stack.enter_context(g)
        with ThreadPoolExecutor(len(writers)) as pool:
            tasks = pool.map(count_up, writers)
            try:
                for member in members:
                    eventually(lambda: "ready" in member.log, "the member is ready", 120)  # noqa: B023
                wait_for_progress(members[0])
                for number, member in enumerate(members):
                    member.process.terminate()
                    member.process.wait(60)
                    wait_for_progress(start(number))
                wait_for_progress(start(3))
            finally:
                is_done.set()
            list(tasks)
        total = writers[0].get("count")
    print(f"{len(results)} increments, {len(unknown)} unknown, total {total}")  # noqa: T201 - shown with -s
    assert len(set(results)) == len(results) >= count
    assert max(results) <= total <= len(results) + len(unknown)
