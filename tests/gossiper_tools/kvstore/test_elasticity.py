"""Grows, shrinks and kills real processes that share a secret, while clients check every result against an oracle."""

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Final

import pytest
from effort import scale_for_soak
from polling import wait_until

from gossiper_tools.kvstore import Consistency, KeyValueClient, KvStoreError, Mutation
from gossiper_tools.nodetool.main import main as nodetool
from peerkit.tls.secret import generate_secret

if TYPE_CHECKING:
    from tests.conftest import ClusterFactory, NodeFactory, NodeProcess

pytestmark = pytest.mark.slow

CLIENTS: Final = 4
KEYS_PER_CLIENT: Final = 25
#: Rows that are written once. No read repairs them, so only the handoff can bring them to their new owners.
COLD_ROWS: Final = {b"cold %d" % number: b"%d" % number for number in range(1_000)}
#: The number of requests that must succeed after each change of the cluster.
REQUESTS_PER_STEP: Final = 200
REQUESTS_PER_CLIENT_MAX: Final = 100_000
#: The pause between the requests of a client. A shorter one finds more races, but takes more CPU time.
PAUSE_SECONDS: Final = 0.04 / scale_for_soak(1)


@dataclass
class Register:
    """The values that a read of one key may return, if one client writes and reads it in sequence. None is absent."""

    current: bytes | None = None
    """The value that was last acknowledged or read."""
    undecided: list[bytes | None] = field(default_factory=list)
    """The values of failed writes, each of which may take effect once, at any later time."""

    def check_read(self, key: bytes, value: bytes | None) -> None:
        if value != self.current:
            assert value in self.undecided, f"{key!r} is {value!r}, but must be {self}"
            self.undecided.remove(value)
            self.current = value


class Load:
    """Clients that send each request to a random node, and that each have their own keys."""

    def __init__(self) -> None:
        self.connections: dict[str, KeyValueClient] = {}
        """The nodes in use, by name. The dict is replaced, not changed, because other threads read it."""
        self.registers = {b"key %d" % number: Register() for number in range(CLIENTS * KEYS_PER_CLIENT)}
        self.successes: list[None] = []
        self.failures: list[KvStoreError] = []
        self.stop_event = threading.Event()

    def run_client(self, number: int) -> None:
        rng, keys = Random(number), list(self.registers)[number::CLIENTS]
        for sequence in range(REQUESTS_PER_CLIENT_MAX):
            if self.stop_event.wait(PAUSE_SECONDS):
                return
            client, choice = rng.choice(list(self.connections.values())), rng.random()
            try:
                if choice < 0.5:
                    row = client.get(key := rng.choice(keys))
                    self.registers[key].check_read(key, None if row is None else row.value)
                else:
                    batch = rng.sample(keys, rng.choice((1, 1, 5)))
                    self._write(client, batch, None if choice < 0.6 else b"%d" % sequence)
            except KvStoreError as error:
                self.failures.append(error)
            else:
                self.successes.append(None)

    def _write(self, client: KeyValueClient, keys: list[bytes], value: bytes | None) -> None:
        try:
            client.write([Mutation(key, value or b"", deleted=value is None) for key in keys])
        except KvStoreError:
            for key in keys:
                self.registers[key].undecided.append(value)
            raise
        for key in keys:
            self.registers[key].current = value


@pytest.mark.timeout(1_200)
@pytest.mark.soak
def test_cluster_grows_shrinks_and_loses_nodes_under_load(
    cluster_factory: ClusterFactory,
    node_factory: NodeFactory,
    eventually: Callable[..., None],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    secret_file = tmp_path / "secret"
    secret_file.write_text(generate_secret())
    settings = {"secret_file": secret_file, "interval_seconds": 0.25, "request_timeout_seconds": 30}
    members = cluster_factory(3, **settings)
    one, two, three = members
    four, five = (node_factory(start=False, replication_factor=None, seeds=[one.peers], **settings) for _ in range(2))
    load = Load()

    def operate(node: NodeProcess, *arguments: str) -> bool:
        return nodetool(["-p", node.port, "--secret-file", str(secret_file), *arguments]) == 0

    def is_settled() -> bool:
        capsys.readouterr()
        assert operate(one, "status", "--output", "json")
        codes = [entry["status"] for entry in json.loads(capsys.readouterr().out)["nodes"]]
        descriptions = [node.describe() for node in members]
        is_idle = all(entry.is_settled and entry.alive_count == len(members) for entry in descriptions)
        return is_idle and codes == ["UN"] * len(members)

    with ExitStack() as stack:
        clients = {node.name: stack.enter_context(node.client(timeout_seconds=60)) for node in (*members, four, five)}
        clients[one.name].write([Mutation(key, value) for key, value in COLD_ROWS.items()])

        def use(*nodes: NodeProcess) -> None:
            load.connections = {node.name: clients[node.name] for node in nodes}

        def wait_for_load() -> None:
            goal = len(load.successes) + REQUESTS_PER_STEP
            eventually(lambda: len(load.successes) >= goal or any(future.done() for future in futures))
            for future in futures:
                assert not future.done() or future.result()

        @contextmanager
        def step(*, may_fail: bool) -> Iterator[None]:
            load.failures.clear()
            yield
            # Beside other tests, each partition that receives writes can take more than a second to hand off.
            wait_until(is_settled, "the handoff has not finished", 360)
            wait_for_load()
            assert may_fail or not load.failures

        use(*members)
        executor = stack.enter_context(ThreadPoolExecutor(CLIENTS))
        stack.callback(load.stop_event.set)
        futures = [executor.submit(load.run_client, number) for number in range(CLIENTS)]
        wait_for_load()

        with step(may_fail=False):  # Two nodes join together.
            for node in (four, five):
                node.start(wait=False)
            for node in (four, five):
                node.wait_ready()
            members += [four, five]

        use(*members)
        with step(may_fail=True):  # A node crashes while it coordinates requests, and returns.
            two.kill()
            wait_for_load()
            two.start()

        use(one, two, four, five)
        wait_for_load()
        with step(may_fail=False):  # A founder leaves.
            assert operate(three, "decommission")
            assert three.wait() == 0
            members.remove(three)

        with step(may_fail=True):  # A node dies for good.
            four.kill()
            members.remove(four)
            use(*members)
            eventually(lambda: one.alive_count() == 3)
            eventually(lambda: operate(one, "removenode", four.ready["host_id"]))

        load.stop_event.set()
        for future in futures:
            future.result()
        rows = {row.key: row.value for row in clients[five.name].scan()}
        for key, register in load.registers.items():
            register.check_read(key, rows.pop(key, None))
        assert rows == COLD_ROWS
        for node in members:
            local_rows = {row.key: row.value for row in clients[node.name].scan(consistency=Consistency.LOCAL)}
            assert COLD_ROWS.items() <= local_rows.items()

    four.start(wait=False)
    assert four.wait() == 3, "a removed node must not serve its old rows"
    assert not any("Traceback" in node.log for node in (one, two, three, four, five))
