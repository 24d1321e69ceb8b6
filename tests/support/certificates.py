"""Test helpers that create a cluster's certificate authority (CA) and issue certificates."""

from __future__ import annotations

from pathlib import Path

from peerkit.tls.ca import create_ca, issue_certificate


class Authority:
    """The certificate authority (CA) of a test cluster. Each certificate is written to a separate directory."""

    def __init__(self, directory: Path, cluster: str = "shop") -> None:
        self.directory = directory
        create_ca(directory, cluster)

    def issue(
        self, name: str, role: str = "node", *, host: str = "127.0.0.1", days: float = 30, host_id: str = ""
    ) -> Path:
        """Write a certificate to the directory ``name`` and return its path. A node keeps its name on renewal."""
        target = self.directory / name
        issue_certificate(
            self.directory, target, role, name=host_id if role == "node" else name, hosts=[host], days=days
        )
        return target
