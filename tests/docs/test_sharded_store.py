"""Takes examples/sharded_store.py through the steps of its guide, with real processes and SQLite files."""

import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from commands import call_nodetool
from example_programs import EXAMPLES
from namespaces import require_loopback_network
from pages import assert_output_matches, find_example

import antientropy
from gossiper import Gossiper

SOURCE = (EXAMPLES / "sharded_store.py").read_text()
GUIDE = (EXAMPLES.parent / "docs" / "sharded-store.md").read_text()
NAMES = [f"cart{number}" for number in range(20)]


class Cluster:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.host = f"127.{random.SystemRandom().randrange(1, 255)}.{random.SystemRandom().randrange(255)}.1"
        self.directory, self._stack = directory, stack
        self.members: dict[int, Any] = {}

    def start(self, number: int) -> None:
        command = [sys.executable, "-c", SOURCE.replace("127.0.0.1", self.host), f"{number}.db", str(7000 + number)]
        environment = {**os.environ, "GOSSIPER_INTERVAL_SECONDS": "0.2", "PYTHONPATH": f"{EXAMPLES}:{EXAMPLES.parent}"}
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, cwd=self.directory, env=environment, stdin=pipe, stdout=pipe, text=True)
        self.members[number] = self._stack.enter_context(process)
        self._stack.callback(process.kill)
        assert "serving" in self.members[number].stdout.readline()

    def destroy(self, number: int) -> None:
        self.members[number].kill()
        self.members[number].wait()
        for path in self.directory.glob(f"{number}.db*"):
            path.unlink()

    def get(self, number: int, name: str, before: str = "") -> str:
        """Type ``before`` and a get, and return the last line of the replies."""
        member = self.members[number]
        print(f"{before}get {name}\nhelp", file=member.stdin, flush=True)
        return str(
            [*iter(member.stdout.readline, "commands: add NAME ITEM, put NAME ITEMS, get NAME, delete NAME, leave\n")][
                -1
            ].strip()
        )

    def read_items(self, number: int) -> list[str]:
        with closing(sqlite3.connect(self.directory / f"{number}.db")) as db:
            return [items for (items,) in db.execute("SELECT value FROM carts")]

    def run_nodetool(self, command: str) -> str:
        result = call_nodetool("-h", self.host, *command.split())
        assert result.status == 0, result
        return result.out


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    require_loopback_network()
    with ExitStack() as stack:
        yield Cluster(tmp_path, stack)


def test_example_is_short() -> None:
    assert len(SOURCE.splitlines()) <= 40


@pytest.mark.slow
@pytest.mark.parametrize("has_functions", [False, True])
def test_code_of_the_guide_keeps_carts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *, has_functions: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {name: getattr(antientropy, name) for name in antientropy.__all__}
    names |= {"sqlite3": sqlite3, "closing": closing, "connect": lambda: sqlite3.connect("carts.db")}
    names["g"] = Gossiper("shop", listen="127.0.0.1:0")
    names["ShardedStore"] = partial(antientropy.ShardedStore, replication_factor=1)
    store, _, requests = find_example("sharded-store.md", "SqlRowStore(lambda").partition("\n")
    exec(find_example("sharded-store.md", "CREATE TABLE") if has_functions else store, names)
    listing = textwrap.indent(find_example("sharded-store.md", "items in carts.scan()"), "    ")
    exec(f"{requests}\n{listing}", names)
    documented = requests.partition("]))  # ")[2].partition("\n")[0]
    assert_output_matches(f"{documented}\nbob 1 pear", capsys.readouterr().out, exact=True)
    with names["rows"] as rows:
        rows.claim("shop")
        assert rows.row_count == 3
        assert rows.drop_range(antientropy.TokenRange.full()) == 3


def test_recipes_for_updates() -> None:
    g, clock = Gossiper("shop", listen="127.0.0.1:0"), Mock()
    names: dict[str, Any] = {"g": g, "rows": antientropy.MemoryRowStore(), "json": json, "time": clock}
    names["ShardedStore"] = partial(antientropy.ShardedStore, replication_factor=1)
    for word in ("updates=True", "request_id", "remove_expired"):
        exec(find_example("sharded-store.md", word), names)
    carts = names["carts"]
    with g:
        assert carts.update("ada", lambda _: None) is None
        for item, request_id in (("tea", "a"), ("tea", "a"), ("jam", "b")):
            names["add_once"]("bob", item, request_id)
        assert json.loads(carts.get("bob"))[0] == ["tea", "jam"]
        carts.write({"bob": "tea", 7: 3, "session:old": 900, "session:live": 1_100, "session:renewed": 1_100})
        clock.time.return_value = 1_000
        assert [*map(names["renew"], ("old", "renewed", "logged out"))] == [None, 2_800, None]
        clock.time.return_value = 2_000
        names["remove_expired"](None)
        assert dict(carts.scan()) == {"bob": "tea", 7: 3, "session:renewed": 2_800}


@pytest.mark.slow
def test_rows_survive_the_steps_of_the_guide(cluster: Cluster, eventually: Callable[..., None]) -> None:
    def write_all(items: str) -> None:
        def put(name: str) -> bool:
            return cluster.get(0, name, f"put {name} {items}\n") == items

        eventually(lambda: all(map(put, NAMES)), "all puts succeed", 60)

    def wait_for_three_copies(items: str, member_count: int = 4) -> None:
        def has_them() -> bool:
            stored = [cluster.read_items(number) for number in range(member_count)]
            return all(stored) and [each for part in stored for each in part] == [items] * 3 * len(NAMES)

        eventually(has_them, "each row has three copies", 120)

    for number in range(3):
        cluster.start(number)
    write_all("3 apples")
    cluster.start(3)
    wait_for_three_copies("3 apples")
    assert "Replication factor: 3" in cluster.run_nodetool("status --wait-alive 4")
    for name in NAMES[:3]:
        owners = {int(endpoint[-1]) for endpoint in cluster.run_nodetool(f"getendpoints {name}").split()}
        for number in owners:
            with closing(sqlite3.connect(cluster.directory / f"{number}.db")) as db:
                assert db.execute("SELECT 1 FROM carts WHERE key = ?", [name]).fetchall()
    cluster.run_nodetool("repair")

    cluster.destroy(3)
    cluster.start(3)
    wait_for_three_copies("3 apples")

    with closing(sqlite3.connect(cluster.directory / "3.db")) as db:
        db.execute("VACUUM INTO ?", [str(cluster.directory / "monday.db")])
    write_all("1 pear")
    wait_for_three_copies("1 pear")
    cluster.destroy(3)
    shutil.copy(cluster.directory / "monday.db", cluster.directory / "3.db")
    cluster.start(3)
    assert "3 apples" not in {cluster.get(3, name) for name in NAMES}
    wait_for_three_copies("1 pear")

    documented = GUIDE.partition("$ nodetool -p 7003 decommission\n")[2].partition("```")[0]
    assert_output_matches(documented, cluster.run_nodetool("-p 7003 decommission"))
    assert "repeat the request" in cluster.get(3, NAMES[0])
    wait_for_three_copies("1 pear", 3)
    # This comes last, because the purge of a promise can make the backup stale.
    assert cluster.get(1, NAMES[0], f"add {NAMES[0]} 2 figs\n") == "1 pear, 2 figs"

    for number, stop_signal in enumerate((signal.SIGINT, signal.SIGTERM)):
        cluster.members[number].send_signal(stop_signal)
        assert cluster.members[number].wait(60) == 0, "the example must stop cleanly"
