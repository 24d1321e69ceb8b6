"""TLS between peers: the certificate of this process, who a caller is, and why a connection fails.

A cluster has an authority of its own. Whoever it gave a certificate has a directory with three files, named as in the
Secrets of Kubernetes: ``ca.crt`` (the authorities that are trusted), ``tls.crt`` and ``tls.key``. The certificate says
who its owner is: ``spiffe://CLUSTER/node/HOST_ID``, ``spiffe://CLUSTER/client/NAME`` or ``.../operator/NAME``.

``peerkit.tls.ca`` makes such files.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import math
import socket
import ssl
import threading
import time
import urllib.parse
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, Final, cast

import grpc

from peerkit.logs import LogLimiter, get_logger

AUTHORITY, CERTIFICATE, KEY = "ca.crt", "tls.crt", "tls.key"

NODE: Final = "node"
CLIENT: Final = "client"
OPERATOR: Final = "operator"

#: A certificate that ends within two weeks is logged once a day.
EXPIRY_WARNING_SECONDS: Final = 14 * 86_400
#: Between two looks whether the files have changed.
_LOOK_SECONDS: Final = 1.0
#: For finding out why a connection fails, and how long the answer is good.
_EXAMINE_SECONDS_MAX: Final = 1.0
_FINDING_SECONDS: Final = 10.0
_FINDINGS_MAX: Final = 1_000

NO_TLS: Final = "it speaks plain text, not TLS; set tls there, too"
#: What a peer that speaks plain text seems to say.
_PLAIN_ANSWERS: Final = {"WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}
_RENEW: Final = "make a new one with `gossiper tls` and copy it there, no restart is needed"

logger = get_logger(__name__)
_refusals = LogLimiter()


class TlsError(Exception):
    """The files cannot be used; the message says why and what to do."""


@dataclass(frozen=True, slots=True)
class Identity:
    """Who a certificate is for."""

    cluster: str
    role: str
    """``node``, ``client`` or ``operator``."""
    name: str
    """The host id of a node."""
    hosts: tuple[str, ...]
    """Host names and addresses of a node, in canonical form."""

    def __str__(self) -> str:
        return uri_of(self.cluster, self.role, self.name)


def uri_of(*parts: str) -> str:
    """An identity as it stands in a certificate, from cluster, role and name."""
    return "spiffe://" + "/".join(urllib.parse.quote(part, safe="") for part in parts)


@lru_cache(maxsize=4096)
def identity_in(names: tuple[str, ...]) -> Identity | None:
    """The identity among the alternative names of a certificate; None: it has none of this form."""
    uris = [name for name in names if name.startswith("spiffe://")]
    parts = uris[0].removeprefix("spiffe://").split("/") if len(uris) == 1 else []
    if len(parts) != 3:
        return None
    cluster, role, name = map(urllib.parse.unquote, parts)
    return Identity(cluster, role, name, tuple(_canonical(host) for host in names if "://" not in host))


def _canonical(host: str) -> str:
    with suppress(ValueError):
        return str(ipaddress.ip_address(host))
    return host.lower()


def identity_of(context: Any) -> Identity | None:
    """Who calls, by the context of a call; None without TLS."""
    names = context.peer_identities()
    return identity_in(tuple(name.decode(errors="replace") for name in names)) if names else None


@dataclass(frozen=True, slots=True, eq=False)
class Files:
    """The files as they were read together."""

    contents: Mapping[str, bytes]
    identity: Identity
    expires_at: float
    server: grpc.ServerCertificateConfiguration
    channel: grpc.ChannelCredentials
    context: ssl.SSLContext
    """To connect as gRPC does, and learn more when that fails."""


class Tls:
    """The credentials in a directory. Files that have changed are used for all new connections.

    May be used in any thread.

    Args:
        directory: With the three files.
        optional: Speak plain text with peers that have no TLS yet.

    Raises:
        TlsError: they cannot be used.
    """

    def __init__(self, directory: Path, *, optional: bool = False) -> None:
        self.directory = directory
        self.optional = optional
        self._lock = threading.Lock()
        self._log = LogLimiter(interval_seconds=86_400.0)
        self._look_at = 0.0
        self._marks = _marks(directory)
        self._files = _load(directory)
        self._findings: dict[str, tuple[float, str]] = {}
        """When each endpoint was examined, and what was found."""

    @property
    def identity(self) -> Identity:
        """Who this process is."""
        return self.newest().identity

    @property
    def seconds_left(self) -> float:
        """Until the certificate expires."""
        return self.newest().expires_at - time.time()

    def credentials(self) -> grpc.ChannelCredentials:
        """For a channel. As soon as this is another object, open a new channel."""
        return self.newest().channel

    async def credentials_for(self, endpoint: str) -> grpc.ChannelCredentials | None:
        """As above, for the channel to one peer; None: plain text."""
        if self.optional and await asyncio.to_thread(self._examine, endpoint) == NO_TLS:
            return None
        return self.newest().channel

    def server_credentials(self) -> grpc.ServerCredentials:
        """For a port. Callers need a certificate."""
        given = self.newest()

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            """Called by gRPC before each handshake, in a thread of its own; None: nothing has changed."""
            nonlocal given
            newest = self.newest()
            if newest is given:
                return None
            given = newest
            return newest.server

        fetcher = cast("Callable[[], grpc.ServerCertificateConfiguration]", fetch)  # the stubs know no None
        return grpc.dynamic_ssl_server_credentials(given.server, fetcher, require_client_authentication=True)

    def explain_failure(self, endpoint: str) -> str:
        """Why no connection to ``host:port`` comes about, if TLS is the reason; else "". It is logged, too.

        gRPC says only that the connection was closed. Connects once, which may take a second.
        """
        finding = self._examine(endpoint)
        if finding:
            _refusals.log(logger, logging.WARNING, endpoint, "no connection to %s: %s", endpoint, finding)
        return finding

    def _examine(self, endpoint: str) -> str:
        examined_at, finding = self._findings.get(endpoint, (-math.inf, ""))
        if time.monotonic() - examined_at > _FINDING_SECONDS:
            if len(self._findings) >= _FINDINGS_MAX:
                self._findings.clear()
            finding = _examine(endpoint, self.newest().context)
            self._findings[endpoint] = (time.monotonic(), finding)
        return finding

    def newest(self) -> Files:
        """The files in use."""
        if time.monotonic() >= self._look_at and self._lock.acquire(blocking=False):
            try:
                self._look()
                self._look_at = time.monotonic() + _LOOK_SECONDS
            finally:
                self._lock.release()
        return self._files

    def _look(self) -> None:
        marks = _marks(self.directory)
        if marks != self._marks:
            try:
                files = _load(self.directory)
            except TlsError as error:
                logger.warning("the certificate of before stays in use: %s", error)
            else:
                if marks != _marks(self.directory):
                    return  # somebody is writing them
                self._files = files
                logger.info("new certificate: %s", files.identity)
            self._marks = marks
        left_seconds = self._files.expires_at - time.time()
        if left_seconds < EXPIRY_WARNING_SECONDS:
            ends = f"expires in {left_seconds / 86_400:.0f} days" if left_seconds > 0 else "has expired"
            path = self.directory / CERTIFICATE
            self._log.log(logger, logging.WARNING, "expiry", "%s %s; %s", path, ends, _RENEW)


@cache
def tls_in(directory: Path, optional: bool) -> Tls:
    """As :class:`Tls`, once in a process, however many use the directory.

    Raises:
        TlsError: they cannot be used.
    """
    return Tls(directory, optional=optional)


# -- the files ---------------------------------------------------------------------------------------------------------


def _marks(directory: Path) -> list[tuple[int, int, int]]:
    """What changes when a file does."""
    marks = []
    for name in (AUTHORITY, CERTIFICATE, KEY):
        with suppress(OSError):
            status = (directory / name).stat()
            marks.append((status.st_ino, status.st_mtime_ns, status.st_size))
    return marks


def _load(directory: Path) -> Files:
    """Read the files, and check them as a peer will.

    Raises:
        TlsError: a peer would refuse this certificate, or a file is missing.
    """
    contents = {}
    for name in (AUTHORITY, CERTIFICATE, KEY):
        try:
            contents[name] = (directory / name).read_bytes()
        except OSError as error:
            raise TlsError(f"{directory / name}: {error.strerror}; `gossiper tls` makes this file") from None
    path = directory / CERTIFICATE
    try:
        seen = _as_peers_see(directory)
    except ssl.SSLCertVerificationError as error:
        is_old = "expired" in error.verify_message
        advice = _RENEW if is_old else f"{AUTHORITY} must have the authority that made it"
        raise TlsError(f"peers refuse {path}: {error.verify_message}; {advice}") from None
    identity = identity_in(tuple(name for _, name in seen.get("subjectAltName", ())))
    if identity is None:
        raise TlsError(f"{path} does not say who it is for, as spiffe://CLUSTER/node/HOST_ID; {_RENEW}")
    return Files(
        contents,
        identity,
        ssl.cert_time_to_seconds(seen["notAfter"]),
        grpc.ssl_server_certificate_configuration(
            [(contents[KEY], contents[CERTIFICATE])], root_certificates=contents[AUTHORITY]
        ),
        grpc.ssl_channel_credentials(contents[AUTHORITY], contents[KEY], contents[CERTIFICATE]),
        _context(directory, ssl.PROTOCOL_TLS_CLIENT),
    )


def _context(directory: Path, protocol: int) -> ssl.SSLContext:
    """What gRPC does with these files, in terms of Python.

    Raises:
        TlsError: a file has not what it should.
    """
    context = ssl.SSLContext(protocol)
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(directory / AUTHORITY)
    except ssl.SSLError:
        raise TlsError(f"{directory / AUTHORITY} has no certificate in PEM form") from None
    try:
        context.load_cert_chain(directory / CERTIFICATE, directory / KEY, password="")
    except ssl.SSLError as error:
        fault = "is not the key of" if error.reason == "KEY_VALUES_MISMATCH" else "cannot be read together with"
        raise TlsError(f"{directory / KEY} {fault} {CERTIFICATE}; copy both again") from None
    return context


def _as_peers_see(directory: Path) -> dict[str, Any]:
    """The certificate as a peer sees it when both connect, here in memory.

    Raises:
        TlsError: a file has not what it should.
        SSLCertVerificationError: the peer refuses it.
    """
    ours, peer = (_context(directory, protocol) for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER))
    ours.check_hostname, ours.verify_mode = False, ssl.CERT_NONE  # only the peer looks
    peer.verify_mode = ssl.CERT_REQUIRED
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = ours.wrap_bio(back, there), peer.wrap_bio(there, back, server_side=True)
    for end in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return server.getpeercert() or {}


def _examine(endpoint: str, context: ssl.SSLContext) -> str:
    """Connect as gRPC does, but listen to the reason of a failure."""
    host, _, port = endpoint.rpartition(":")
    host = host.strip("[]")
    try:
        with (
            socket.create_connection((host, int(port)), timeout=_EXAMINE_SECONDS_MAX) as connection,
            context.wrap_socket(connection, server_hostname=host) as secure,
        ):
            if not secure.recv(1):
                return "it refuses the certificate of this process; the authority of each must be in both ca.crt"
    except ssl.SSLCertVerificationError as error:
        return f"its certificate is refused here, {error.verify_message}"
    except ssl.SSLError as error:
        return NO_TLS if error.reason in _PLAIN_ANSWERS else f"TLS fails, {error.reason}"
    except OSError:
        pass  # gRPC says this well
    return ""
