"""Clusters on this machine: each node is a ``kvstore serve`` process on loopback."""

from __future__ import annotations

import signal
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import fields
from pathlib import Path
from types import FrameType
from typing import Final

from gossiper.member.persistence import LOCK_NAME, MemberFiles
from gossiper_tools.kvstore.client import KeyValueClient
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.devcluster.children import READY_SECONDS_MAX, Child, ChildError, reserve_port, wait_until
from gossiper_tools.kvstore.errors import KvStoreError
from peerkit.files import lock_file
from peerkit.tls.credentials import NODE, OPERATOR, TlsError

LISTENERS: Final = ("peers", "clients", "admin")
#: A node that was a member before looks for the others for 30 gossip intervals.
_READY_INTERVALS_MAX: Final = 40.0


class LocalNode(Child):
    """One node. Its addresses stay the same over restarts.

    Args:
        directory: for data, log and ready file.
        ports: of peers, clients and admin; default: free ones.
        settings: of :class:`~gossiper_tools.kvstore.config.KvStoreConfig`, or other options of ``kvstore serve``.
    """

    def __init__(self, directory: Path, *, ports: Sequence[int] = (), **settings: object) -> None:
        super().__init__(directory)
        self.settings = settings
        self._reserved: list[socket.socket] = [] if ports else [reserve_port() for _ in LISTENERS]
        ports = ports or [reserved.getsockname()[1] for reserved in self._reserved]
        self.peers, self.clients = (f"127.0.0.1:{port}" for port in ports[:2])
        self.admin = str(ports[2])
        self.client_tls: Path | None = None
        """Certificate of its clients."""

    def options(self) -> list[str]:
        """The options of ``kvstore serve`` that start this node."""
        words = ["--data-dir", str((self.directory / "data").absolute())]
        defaults = {setting.name: setting.default for setting in fields(KvStoreConfig)}
        addresses = {f"listen_{listener}": getattr(self, listener) for listener in LISTENERS}
        for name, value in {**addresses, **self.settings}.items():
            if value != defaults.get(name):
                text = ",".join(value) if isinstance(value, list | tuple) else str(value)
                words += [f"--{name.replace('_', '-')}", *([] if value is True else [text])]
        return words

    def check_unused(self) -> None:
        """Refuse to start over a node that runs, before anything is written.

        Raises:
            ChildError: another process has the data, or a port.
        """
        path = self.directory / "data" / "gossip" / LOCK_NAME
        try:
            if path.exists():
                lock_file(path).release()
        except BlockingIOError:
            raise ChildError(
                f"{self.name} in {self.directory.parent} is running (process {path.read_text().strip()}); stop it "
                "first, or give another --data"
            ) from None
        for address in (self.peers, self.clients, self.admin):
            try:
                reserve_port(int(address.rpartition(":")[2])).close()
            except OSError as error:
                advice = f"stop that process, or run {sys.argv[0]} cluster --nodes 5 --base-port 0"
                raise ChildError(f"cannot listen on {address}: {error.strerror}; {advice}") from None

    def start(self, *, wait: bool = True) -> None:
        """Start the node, and wait until it serves.

        Raises:
            ChildError: it did not start.
        """
        self.spawn(
            [
                "gossiper_tools.kvstore",
                "serve",
                "--stop-on-stdin-eof",
                "--ready-file",
                str(self.ready_path),
                *self.options(),
            ]
        )
        if wait:
            self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until the node serves."""
        interval_seconds = float(str(self.settings.get("interval_seconds", 1.0)))
        seconds_max = READY_SECONDS_MAX + _READY_INTERVALS_MAX * interval_seconds
        wait_until(self.is_ready, f"{self.name} is not ready; see {self.log_path}", seconds_max)

    def close(self) -> None:
        """Kill the node if it runs, and give its ports back."""
        self.kill()
        for reserved in self._reserved:
            reserved.close()

    def client(self, *, timeout_seconds: float = 10.0) -> KeyValueClient:
        """A client of this node; to be used in a with block."""
        return KeyValueClient(self.clients, timeout_seconds=timeout_seconds, tls=self.client_tls)

    def alive_count(self) -> int:
        """How many nodes it holds to be alive, itself included; 0 if it does not answer."""
        with self.client(timeout_seconds=2.0) as client:
            try:
                return sum(replica.alive for replica in client.describe().replicas)
            except KvStoreError:
                return 0


def start_cluster(nodes: Sequence[LocalNode]) -> None:
    """Start all nodes, and wait until each sees all others. The first node is the seed of the others.

    Raises:
        ChildError: a node did not start.
    """
    for node in nodes:
        node.settings |= {"seeds": [nodes[0].peers], "replication_factor": len(nodes)}
        node.start(wait=False)
    for node in nodes:
        node.wait_ready()
    wait_until(lambda: all(node.alive_count() == len(nodes) for node in nodes), "the nodes do not see each other")


def stop_cluster(nodes: Sequence[LocalNode]) -> None:
    """Stop all nodes at the same time."""
    for node in nodes:
        node.signal(signal.SIGCONT)  # it may be paused
        node.signal(signal.SIGTERM)
    for node in nodes:
        node.wait()
        node.close()


def call_until_signal(work: Callable[[], int]) -> int:
    """Run ``work``; SIGTERM and SIGHUP interrupt it as Ctrl-C does, with ``KeyboardInterrupt``."""

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    handlers = {number: signal.signal(number, interrupt) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        return work()
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def give_certificates(nodes: Sequence[LocalNode], directory: Path, cluster_name: str) -> None:
    """Have the nodes use TLS. The authority and the certificate of the operator are in ``directory``, too.

    Raises:
        ChildError: the certificates cannot be made.
    """
    try:
        from peerkit.tls.ca import AUTHORITY_KEY, issue, make_authority  # noqa: PLC0415 - needs an extra

        if not (directory / AUTHORITY_KEY).exists():
            make_authority(directory, cluster_name)
        for node in nodes:
            with MemberFiles(node.directory / "data" / "gossip") as files:
                host_id = files.load().host_id
            tls = directory / node.name
            issue(directory, tls, NODE, name=host_id, hosts=["127.0.0.1", "localhost"])
            node.settings["tls"] = tls.absolute()
            node.client_tls = directory / OPERATOR
        issue(directory, directory / OPERATOR, OPERATOR, name="local")
    except (TlsError, ModuleNotFoundError) as error:
        raise ChildError(str(error)) from None
