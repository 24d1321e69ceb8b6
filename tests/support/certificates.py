"""Test helpers that create a cluster's certificate authority (CA), issue certificates and connect with them."""

from pathlib import Path

import grpc.aio
from raw_channels import open_bare_channel

from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import Tls
from peerkit.tls.preflight import Pin
from peerkit.tls.secret import MEMBER_NAME


def open_raw_channel(endpoint: str, tls: Tls | None, **options: int) -> grpc.aio.Channel:
    """Open a channel with the current credentials, which checks neither the server's role nor the deny list."""
    if tls is None:
        return open_bare_channel(endpoint, None, **options)
    server_name = endpoint.rpartition(":")[0] if tls.checks_identities else MEMBER_NAME
    return open_bare_channel(endpoint, Pin(tls.material, endpoint, server_name), **options)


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
