"""A list of secrets rotates the secret of a running cluster without downtime."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest
from effort import scale_for_soak

from gossiper import Gossiper, JoinError
from gossiper_tools.kvstore import KeyValueClient
from gossiper_tools.kvstore.errors import UnreachableError
from peerkit.tls.secret import generate_secret

if TYPE_CHECKING:
    from tests.conftest import ClusterFactory, NodeProcess

#: The number of writes, each with a read, that must succeed in every state of the cluster.
WRITES_PER_STATE: Final = 5
WRITES_MAX: Final = 50_000


class Load:
    """Writes through one node and reads through another, without retries, using the nodes that are in service."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.stop_event = threading.Event()
        self._clients: dict[str, KeyValueClient] = {}
        self._lock = threading.Lock()

    def add(self, node: NodeProcess) -> None:
        with self._lock:
            self._clients[node.name] = node.client()

    def remove(self, node: NodeProcess) -> None:
        with self._lock:
            if client := self._clients.pop(node.name, None):
                client.close()

    def run(self) -> None:
        for number in range(WRITES_MAX):
            if self.stop_event.wait(0.05 / scale_for_soak(1, factor=10)):
                return
            key, value = b"key %d" % number, b"value %d" % number
            with self._lock:
                clients = list(self._clients.values())
                clients[number % len(clients)].put(key, value)
                row = clients[(number + 1) % len(clients)].get(key)
            assert row is not None
            assert row.value == value
            self.rows[key] = value


@pytest.mark.slow
def test_three_rolling_restarts_rotate_the_secret_under_load(
    cluster_factory: ClusterFactory, eventually: Callable[..., None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = generate_secret(), generate_secret()
    secret_file = tmp_path / "secret"
    secret_file.write_text(old)
    monkeypatch.setenv("GOSSIPER_SECRET", old)  # for the clients, which rotate together with the nodes
    nodes = cluster_factory(3, secret_file=secret_file)
    load = Load()
    for node in nodes:
        load.add(node)

    with ThreadPoolExecutor(1) as executor:
        future = executor.submit(load.run)

        def wait_for_load() -> None:
            goal = len(load.rows) + WRITES_PER_STATE
            eventually(lambda: len(load.rows) >= goal or future.done())
            if future.done():
                future.result()

        try:
            for secrets in ([old, new], [new, old], [new]):
                secret_file.write_text("\n".join(secrets))
                monkeypatch.setenv("GOSSIPER_SECRET", ",".join(secrets))
                for node in nodes:
                    load.remove(node)
                    node.request_stop()
                    assert node.wait() == 0
                    wait_for_load()
                    node.start()
                    eventually(lambda: all(node.alive_count() == 3 and node.describe().is_settled for node in nodes))
                    load.add(node)
                    wait_for_load()
        finally:
            load.stop_event.set()
            for node in nodes:
                future.exception()  # Waits for the last operation.
                load.remove(node)
        future.result()

    assert not [line for node in nodes for line in node.log.splitlines() if "another secret" in line]
    with nodes[0].client() as client:
        assert {row.key: row.value for row in client.scan()} == load.rows
    for node in nodes:
        for rejected in (old, [old, new]):
            with KeyValueClient(node.clients, secret=rejected) as client:  # noqa: SIM117
                with pytest.raises(UnreachableError, match="secret"):
                    client.get(b"key 0")
    monkeypatch.setenv("GOSSIPER_SECRET", f"{old},{new}")
    stranger = Gossiper("test", listen="127.0.0.1:0", seeds=[node.peers for node in nodes])
    with stranger, pytest.raises(JoinError, match="secret"):
        stranger.wait_joined()
