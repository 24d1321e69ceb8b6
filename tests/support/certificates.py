"""Certificates of a cluster that a test makes up."""

from __future__ import annotations

from pathlib import Path

from gossiper.wire.signatures import StateSignatures
from peerkit.tls.ca import issue, make_authority
from peerkit.tls.credentials import Tls


class Authority:
    """Of a cluster; gives out directories with certificates."""

    def __init__(self, directory: Path, cluster: str = "shop") -> None:
        self.directory = directory
        make_authority(directory, cluster)

    def issue(
        self, name: str, role: str = "node", *, host: str = "127.0.0.1", days: float = 30, host_id: str = ""
    ) -> Path:
        """A directory for ``name``; that of a node has a host id of its own, which stays the same."""
        target = self.directory / name
        issue(self.directory, target, role, name=host_id if role == "node" else name, hosts=[host], days=days)
        return target


class Signatures(StateSignatures):
    """Stays one object when a test copies a cluster."""

    def __init__(self, directory: Path) -> None:
        super().__init__(Tls(directory))

    def __deepcopy__(self, _memo: object) -> Signatures:
        """Certificates do not change with the copy."""
        return self
