"""Test helpers that create a cluster's certificate authority (CA) and issue certificates."""

from __future__ import annotations

from pathlib import Path

from gossiper import AsyncGossiper
from gossiper.wire.signatures import StateSignatures
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import Tls
from peerkit.tls.orders import Order, sign_order


class Authority:
    """The certificate authority (CA) of a test cluster. Each certificate is written to a separate directory."""

    def __init__(self, directory: Path, cluster: str = "shop") -> None:
        self.directory = directory
        create_ca(directory, cluster)

    def issue(
        self, name: str, role: str = "node", *, host: str = "127.0.0.1", days: float = 30, host_id: str = ""
    ) -> Path:
        """Write a certificate to the directory ``name`` and return its path. A node keeps its host id on renewal."""
        target = self.directory / name
        issue_certificate(
            self.directory, target, role, name=host_id if role == "node" else name, hosts=[host], days=days
        )
        return target


def sign_removal(operator: Tls, member: AsyncGossiper, action: str, name: str, wall_seconds: float) -> str:
    """Look up ``name`` on ``member`` and sign the order to remove it, as nodetool does."""
    target = member.find_removal_target(name)
    expires_at = int(wall_seconds) + 60
    order = Order(action, target.host_id, target.generation, expires_at, target.endpoint, target.replaces)
    return sign_order(operator, order)


class Signatures(StateSignatures):
    """State signatures that are shared, not duplicated, when a test deep-copies a cluster."""

    def __init__(self, directory: Path) -> None:
        super().__init__(Tls(directory))

    def __deepcopy__(self, _memo: object) -> Signatures:
        """Return this object, because all copies of a cluster use the same certificates."""
        return self
