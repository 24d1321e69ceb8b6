"""Runs examples/ring_store.py as real processes with the real nodetool, as docs/repair.md shows."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest
from commands import call_nodetool
from effort import in_soak, scale_for_soak
from example_programs import EXAMPLES
from pages import assert_output_matches, find_sessions

from antientropy import ApplicationStore, token_of
from gossiper_tools.kvstore.devcluster.children import reserve_port

pytestmark = pytest.mark.slow

PAGE = "repair.md"
KEY_COUNT = 200
#: The pause between two gets, without which a reader would use a whole core for as long as the ring changes.
PAUSE_SECONDS = 0.02 / scale_for_soak(1)
Eventually = Callable[..., None]


class Node:
    """A process of the example, which ``stack`` kills."""

    def __init__(self, stack: ExitStack, log: Path, endpoint: str, seed: str) -> None:
        self.endpoint, self.log = endpoint, log
        settings = {"GOSSIPER_LISTEN": endpoint, "GOSSIPER_SEEDS": seed, "GOSSIPER_INTERVAL_SECONDS": "0.2"}
        with log.open("w") as errors:
            self.process = subprocess.Popen(
                [sys.executable, EXAMPLES / "ring_store.py"],
                env=os.environ | settings,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                bufsize=1,
            )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)

    def send(self, *lines: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("".join(f"{line}\n" for line in lines))

    def query(self, line: str) -> str:
        self.send(line)
        assert self.process.stdout is not None
        return str(self.process.stdout.readline()).strip()

    def count(self) -> int:
        """Return the number of local rows, after the start and all earlier commands have finished."""
        return int(self.query("count"))

    def read_last_lines(self, count: int) -> str:
        return "\n".join(self.log.read_text().splitlines()[-count:])

    def run_nodetool(self, command: str, status: int = 0) -> str:
        result = call_nodetool("-h", self.endpoint, *command.split()[1:])
        assert result.status == status, result
        self.errors = result.err
        return result.out


Start = Callable[..., Node]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a node, on a new endpoint by default. The first node is the seed."""
    endpoints: list[str] = []
    with ExitStack() as stack:

        def start_node(endpoint: str = "") -> Node:
            endpoints.append(endpoint or f"127.0.0.1:{stack.enter_context(reserve_port())}")
            return Node(stack, tmp_path / f"{len(endpoints)}.log", endpoints[-1], endpoints[0])

        yield start_node


def test_ring_keeps_three_copies_through_the_steps_of_the_guide(start: Start, eventually: Eventually) -> None:
    documented = dict(find_sessions(PAGE))
    first = start()
    first.count()
    nodes = first, second, third, fourth = [first, start(), start(), start()]

    def run_as_documented(command: str) -> str:
        output = first.run_nodetool(command)
        assert_output_matches(documented[command], output)
        return output

    def count_copies() -> int:
        return sum(node.count() for node in nodes)

    assert count_copies() == 0
    fourth.run_nodetool("nodetool status --wait-alive 4")
    fourth.send(*(f"put k{number} old" for number in range(KEY_COUNT)), "put k0 new", "delete k1")
    fourth.count()
    assert count_copies() == 3 * KEY_COUNT
    status = run_as_documented("nodetool status")

    kept = first.run_nodetool("nodetool getendpoints k1").split()[0]
    for node in nodes:
        if node.endpoint != kept:
            node.send("lose k1")
    assert count_copies() == 3 * KEY_COUNT - 2
    run_as_documented("nodetool repair")

    fifth = start()
    assert fifth.count() == 3 * KEY_COUNT - count_copies() > 0
    assert_output_matches(documented["python examples/ring_store.py"], fifth.read_last_lines(2))

    output = fifth.run_nodetool("nodetool decommission")
    assert_output_matches(documented["nodetool -p 7004 decommission"], fifth.errors + output)
    assert (count_copies(), fifth.count()) == (3 * KEY_COUNT, 0)

    fourth.process.send_signal(signal.SIGTERM)
    assert fourth.process.wait(60) == 0
    nodes = [first, second, third]
    (host_id,) = re.findall(rf"{fourth.endpoint} .*% +(\S+)", status)
    first.run_nodetool(f"nodetool removenode {host_id}")
    for node in second, third:
        eventually(
            lambda node=node: fourth.endpoint not in node.run_nodetool("nodetool status"), "the removal has spread"
        )
    copy_count = count_copies()
    run_as_documented("nodetool repair -st 0 -et 0x3fffffffffffffff")
    assert copy_count < count_copies() < 3 * KEY_COUNT

    third.process.kill()  # It loses all rows, and its start fetches them again.
    third.process.wait()
    nodes[2] = third = start(third.endpoint)
    assert third.count() == KEY_COUNT
    assert count_copies() == 3 * KEY_COUNT
    assert [third.query(f"get k{number}") for number in range(3)] == ["new", "None", "old"]


@pytest.mark.soak
def test_one_repair_leaves_each_row_of_six_nodes_on_exactly_its_owners(start: Start) -> None:
    def list_owners(key: str) -> set[str]:
        partition = ApplicationStore.partition_of(key)
        return set(sorted((node.endpoint for node in nodes), key=lambda n: token_of(f"{n}/{partition}".encode()))[:3])

    nodes = [start()]
    nodes[0].count()
    nodes += [start() for _ in range(5)]
    for node in nodes:
        node.count()
        node.run_nodetool("nodetool status --wait-alive 6")
    keys, random = [f"k{number}" for number in range(KEY_COUNT)], Random(1)
    nodes[0].send(*(f"put {key} v" for key in keys))
    nodes[0].count()
    for key in keys:
        losers = random.sample(sorted(list_owners(key)), random.randint(0, 2))
        for node in nodes:
            node.send(*[f"lose {key}"] * (node.endpoint in losers))
    assert sum(node.count() for node in nodes) < 2.5 * KEY_COUNT

    nodes[3].run_nodetool("nodetool repair --validate", status=3)
    nodes[3].run_nodetool("nodetool repair")
    for node in nodes:
        assert set(node.query("keys").split()) == {key for key in keys if node.endpoint in list_owners(key)}
    nodes[5].run_nodetool("nodetool repair --validate")


def test_last_node_keeps_its_rows_and_stops_at_the_end_of_its_input(start: Start) -> None:
    node = start()
    node.send("put city Paris", "leave", "put river Seine")
    assert (node.query("get city"), node.count()) == ("Paris", 2)
    node.process.communicate(timeout=60)
    assert node.process.returncode == 0
    assert "cannot leave" in node.log.read_text()
    assert "Traceback" not in node.log.read_text()


@pytest.mark.parametrize("old_count", [1, *in_soak(3)])
def test_no_get_misses_while_three_nodes_join_and_the_old_ones_leave(start: Start, old_count: int) -> None:
    """All owners of some partitions change at once."""
    old = [start()]
    old[0].count()
    old += [start() for _ in range(old_count - 1)]
    for node in old:
        node.count()
    old[0].send(*(f"put k{number} v" for number in range(KEY_COUNT)))
    old[0].count()
    assert sum(node.count() for node in old) >= (old_count // 2 + 1) * KEY_COUNT

    def read_until(reader: Node, is_done: Callable[[], bool]) -> None:
        replies = []
        for number in range(100_000):
            reader.send(f"get k{number % KEY_COUNT}")  # An error goes to the log, so `count` marks the end.
            if not (line := reader.query("count")).isdigit():
                replies.append(line)
                assert reader.process.stdout is not None
                reader.process.stdout.readline()
            if not is_done():
                time.sleep(PAUSE_SECONDS)
            elif number >= KEY_COUNT:
                break
        assert is_done()
        assert set(replies) == {"v"}

    new = [start() for _ in range(3)]
    read_until(old[0], lambda: all("Ring store at" in node.log.read_text() for node in new))
    for node in old:
        node.send("leave")
    read_until(new[0], lambda: all(node.process.poll() is not None for node in old))
    assert [node.count() for node in new] == [KEY_COUNT] * 3


def test_put_that_no_repair_could_move_is_rejected(start: Start) -> None:
    node = start()
    node.send(
        f"put {'k' * 503} v", f"delete {'k' * 503}", f"put a {'é' * 2**18}", f"put {'k' * 502} {'v' * (2**19 - 1)}"
    )
    assert (node.query("keys"), node.log.read_text().count("too long")) == ("k" * 502, 3)
    assert start().count() == 1
    assert len((EXAMPLES / "ring_store.py").read_text().splitlines()) <= 90


def test_decommission_without_a_new_owner_needs_force(start: Start) -> None:
    first = start()
    first.send("put city Paris")
    first.count()
    second = start()
    assert second.count() == 1
    second.process.send_signal(signal.SIGTERM)
    assert second.process.wait(60) == 0
    first.run_nodetool("nodetool decommission", status=1)
    assert re.search(rf"UN +{first.endpoint}", first.run_nodetool("nodetool status"))
    first.run_nodetool("nodetool decommission --force")
    assert re.search(rf"keep this node's store.*{second.endpoint}", first.errors)
