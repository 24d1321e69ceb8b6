"""Verifies a server with a TLS handshake of its own, before gRPC connects to it.

grpc-python lets a client check only the server's host name, not its cluster, role or revocation. A caller therefore
makes a *pre-flight* handshake first, checks the certificate, and then *pins* it: the gRPC channel trusts that
certificate instead of the CAs. If the server later presents another one, gRPC fails to connect without having sent a
request, and the caller repeats the pre-flight. A CA certificate has no identity, so it is never pinned.
"""

from __future__ import annotations

import peerkit.import_grpc  # noqa: F401 - must precede every import of gRPC

# isort: split

import asyncio
import ipaddress
import logging
import os
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, cast
from weakref import WeakKeyDictionary

import grpc

from peerkit.logs import LogLimiter, get_logger
from peerkit.tls.credentials import CERTIFICATE_FILE, KEY_FILE, Tls, TlsFiles
from peerkit.tls.identity import NODE, Identity
from peerkit.tls.peers import PeerCertificate, find_rejection, read_peer_certificate

#: The start of gRPC's error details for a call that was never sent. A failed pre-flight is reported in the same way.
CONNECT_FAILURE_PREFIX: Final = "failed to connect to all addresses"
#: The maximum number of pre-flights for one call. Each makes twice as many handshakes as the previous one, which finds
#: the certificates of 32 servers behind one round-robin address.
ATTEMPTS_MAX: Final = 6
#: The delay before the next address of a host name is tried as well (RFC 8305).
_NEXT_ADDRESS_SECONDS: Final = 0.25
#: The maximum number of endpoints for which a rejected certificate is remembered. Beyond this, the oldest is forgotten.
_REJECTED_ENDPOINTS_MAX: Final = 4_096
#: The OpenSSL error reasons that indicate a plaintext peer.
_PLAINTEXT_REASONS: Final = {"WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}
_TRUST_ADVICE: Final = "if the peer rejected our certificate, add our CA to its ca.crt"

logger = get_logger(__name__)
_log_limiter = LogLimiter()
#: The endpoints whose latest certificate was rejected. They are not called in plaintext, even if TLS is optional.
_rejected_endpoints: Final[WeakKeyDictionary[Tls, dict[str, None]]] = WeakKeyDictionary()


class PreflightError(Exception):
    """A server cannot be reached or verified. The message states the cause."""


class HandshakeError(PreflightError):
    """The server accepted the connection, but TLS could not be established."""


class CertificateRejectedError(HandshakeError):
    """The server's certificate is not acceptable."""


class PlaintextPeerError(HandshakeError):
    """The server does not use TLS."""


@dataclass(frozen=True, slots=True)
class Pin:
    """The result of a pre-flight: where to connect, and which certificates to accept there."""

    files: TlsFiles
    """The local files that the pre-flight used."""
    address: str
    """The ``host:port`` to connect to. With certificates, the host is the IP address that presented them."""
    host: str = ""
    """The host name or IP address for which the certificates are valid. gRPC checks it again."""
    certificates: tuple[PeerCertificate, ...] = ()
    """The verified certificates, newest first. There are none if TLS is optional and the server uses plaintext."""
    attempt: int = 0
    """The number of preceding pins with which gRPC could not connect."""

    def find_rejection(self, tls: Tls) -> str:
        """Return the reason why a pinned certificate is no longer acceptable, or "" if all of them still are."""
        for certificate in self.certificates:
            if reason := find_rejection(tls, certificate, (NODE,)):
                return reason
        return ""

    def is_revoked(self, tls: Tls) -> bool:
        """Return True if a pinned certificate has been revoked."""
        return any(item.identity is not None and tls.is_revoked(item.identity) for item in self.certificates)

    def is_current(self, tls: Tls) -> bool:
        """Return False if the local files have changed, or if a pinned certificate has expired or been revoked."""
        return self.files is tls.current_files() and not self.find_rejection(tls)

    def make_credentials(self) -> tuple[grpc.ChannelCredentials, list[tuple[str, str]]]:
        """Return the credentials and the options for a channel that accepts only the pinned certificates."""
        roots = "".join(ssl.DER_cert_to_PEM_cert(certificate.der) for certificate in self.certificates)
        contents = self.files.contents
        credentials = grpc.ssl_channel_credentials(roots.encode(), contents[KEY_FILE], contents[CERTIFICATE_FILE])
        return credentials, [("grpc.ssl_target_name_override", f"[{self.host}]" if ":" in self.host else self.host)]


def should_retry(code: grpc.StatusCode, details: str, attempt: int) -> bool:
    """Return True if a call was never sent, and another pre-flight may help. ``attempt`` counts from 0."""
    if code is not grpc.StatusCode.UNAVAILABLE or not details.startswith(CONNECT_FAILURE_PREFIX):
        return False
    return attempt == 0 or (attempt + 1 < ATTEMPTS_MAX and "CERTIFICATE_VERIFY_FAILED" in details)


async def verify_server(
    tls: Tls, endpoint: str, timeout_seconds: float, *, aliases: Sequence[str] = (), failed_pin: Pin | None = None
) -> Pin:
    """Check that the server at ``endpoint`` is a node of our cluster with a valid certificate for that host.

    Args:
        tls: The credentials of this process.
        endpoint: The ``host:port`` of the server. The first address of a host name that passes is used.
        timeout_seconds: The deadline of the whole pre-flight.
        aliases: Other host names that the certificate may have instead, such as the name of a ``dns:`` seed.
        failed_pin: A pin with which gRPC never connected. A load balancer may have chosen another server for gRPC, so
            the new pin extends this one with the certificates of several handshakes.

    Returns:
        The pin for a new channel.

    Raises:
        PreflightError: If the server cannot be reached in time, or is not acceptable.
    """  # noqa: DOC501 - the subclasses of PreflightError
    files, rejected_endpoints = tls.current_files(), _rejected_endpoints.setdefault(tls, {})
    host, _, port_text = endpoint.rpartition(":")
    handshake = _Handshake(tls, files, (host.strip("[]").removesuffix("."), *aliases))
    attempt = 0 if failed_pin is None else min(failed_pin.attempt + 1, ATTEMPTS_MAX - 1)
    try:
        async with asyncio.timeout(timeout_seconds):
            addresses, port = await _resolve(host.strip("[]"), port_text)
            address, certificate = await handshake.race(addresses, port)
            certificates = [certificate]
            for _ in range(2**attempt - 1):
                with suppress(PreflightError):
                    certificates.append(await handshake.run(address, port))
    except TimeoutError:
        raise PreflightError(f"the TLS handshake timed out after {timeout_seconds:g} s") from None
    except HandshakeError as error:
        if isinstance(error, CertificateRejectedError):
            remember_rejection(tls, endpoint)
        elif isinstance(error, PlaintextPeerError) and tls.optional and endpoint not in rejected_endpoints:
            return Pin(files, endpoint)
        _log_limiter.log(logger, logging.WARNING, endpoint, "cannot connect to %s: %s", endpoint, error)
        raise
    rejected_endpoints.pop(endpoint, None)
    if failed_pin is not None and failed_pin.is_current(tls):
        certificates += failed_pin.certificates
    address = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    host = next(filter(cast("Identity", certificate.identity).covers_host, handshake.hosts))
    return Pin(files, address, host, tuple(dict.fromkeys(certificates)), attempt)


def remember_rejection(tls: Tls, endpoint: str) -> None:
    """Forbid plaintext for ``endpoint`` until it presents an acceptable certificate."""
    rejected_endpoints = _rejected_endpoints.setdefault(tls, {})
    rejected_endpoints[endpoint] = None
    if len(rejected_endpoints) > _REJECTED_ENDPOINTS_MAX:
        rejected_endpoints.pop(next(iter(rejected_endpoints)), None)


async def _resolve(host: str, port_text: str) -> tuple[list[str], int]:
    """Return the IP addresses of ``host``, and the port."""
    if not port_text.isdecimal() or int(port_text) > 65_535:
        raise PreflightError("the address must have the form host:port")
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))], int(port_text)
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise PreflightError(f"DNS resolution failed for {host}: {error}") from None
    return list(dict.fromkeys(str(address[0]) for *_, address in address_infos)), int(port_text)


@dataclass(frozen=True, slots=True)
class _Handshake:
    """The pre-flight handshake with a server whose certificate must be valid for one of ``hosts``."""

    tls: Tls
    files: TlsFiles
    hosts: Sequence[str]

    async def race(self, addresses: list[str], port: int) -> tuple[str, PeerCertificate]:
        """Try the addresses in order, without waiting for slow ones. Return the first that passes."""
        tasks: dict[asyncio.Task[PeerCertificate], str] = {}
        errors: list[BaseException] = []
        try:
            while addresses or tasks:
                if addresses:
                    address = addresses.pop(0)
                    tasks[asyncio.create_task(self.run(address, port))] = address
                done, _ = await asyncio.wait(
                    tasks, timeout=_NEXT_ADDRESS_SECONDS if addresses else None, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    address = tasks.pop(task)
                    if (error := task.exception()) is None:
                        return address, task.result()
                    errors.append(error)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        # A rejection takes precedence, so that a plaintext server at another address does not hide it.
        raise max(errors, key=lambda e: (isinstance(e, CertificateRejectedError), isinstance(e, PlaintextPeerError)))

    async def run(self, address: str, port: int) -> PeerCertificate:
        """Make one handshake, and return the server's certificate if it is acceptable."""
        try:
            reader, writer = await asyncio.open_connection(
                address, port, ssl=self.files.context, server_hostname=self.hosts[0]
            )
            try:
                certificate = self._check(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
                # In TLS 1.3 the server checks our certificate last. If it accepts it, it sends its HTTP/2 settings.
                with suppress(ConnectionResetError):
                    if await reader.read(1):
                        return certificate
                raise HandshakeError(f"the peer closed the connection; {_TRUST_ADVICE}")
            finally:
                writer.transport.abort()
        except ssl.SSLCertVerificationError as error:
            raise CertificateRejectedError(f"the peer's certificate was rejected: {error.verify_message}") from None
        except ssl.SSLError as error:
            if error.reason in _PLAINTEXT_REASONS:
                raise PlaintextPeerError(
                    "the peer uses plaintext, not TLS; set the tls option on that node too"
                ) from None
            raise HandshakeError(f"the TLS handshake failed ({error.reason}); {_TRUST_ADVICE}") from None
        except OSError as error:
            raise PreflightError(os.strerror(error.errno) if error.errno else "the connection was reset") from None

    def _check(self, der: bytes) -> PeerCertificate:
        certificate = read_peer_certificate(self.tls, der)
        identity, reason = certificate.identity, find_rejection(self.tls, certificate, (NODE,))
        if not reason and identity is not None and not any(map(identity.covers_host, self.hosts)):
            valid_hosts = ", ".join(identity.hosts) or "no host"
            reason = f"host mismatch: it is valid for {valid_hosts}, not for {' or '.join(self.hosts)}"
        if reason:
            raise CertificateRejectedError(f"the peer's certificate was rejected: {reason}")
        return certificate
