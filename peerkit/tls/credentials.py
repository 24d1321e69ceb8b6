"""Loads and reloads TLS credentials, identifies callers, and diagnoses failed TLS connections.

Each cluster has its own certificate authority (CA). A certificate holder has a directory with three files, named as in
a Kubernetes TLS Secret: ``ca.crt`` (the trusted CAs), ``tls.crt`` and ``tls.key``. The certificate identifies its
holder as ``spiffe://CLUSTER/node/HOST_ID``, ``spiffe://CLUSTER/client/NAME`` or ``spiffe://CLUSTER/operator/NAME``.

``peerkit.tls.ca`` creates these files.
"""

from __future__ import annotations

import peerkit.import_grpc  # noqa: F401 - must precede every import of gRPC

# isort: split

import asyncio
import logging
import math
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Final, cast

import grpc

from peerkit.log_queue import deferred_logging
from peerkit.logs import LogLimiter, get_logger
from peerkit.tls.identity import Identity, read_identity

CA_FILE, CERTIFICATE_FILE, KEY_FILE = "ca.crt", "tls.crt", "tls.key"

#: The remaining validity below which a certificate triggers a daily warning.
EXPIRY_WARNING_SECONDS: Final = 14 * 86_400
#: The minimum time between two checks for changed files.
_RELOAD_INTERVAL_SECONDS: Final = 1.0
#: The timeout of the test connection that diagnoses a failure.
_DIAGNOSIS_TIMEOUT_SECONDS: Final = 1.0
#: How long the diagnosis of an endpoint is cached.
_DIAGNOSIS_TTL_SECONDS: Final = 10.0
_DIAGNOSIS_CACHE_SIZE: Final = 1_000

PEER_USES_PLAINTEXT: Final = "the peer uses plaintext, not TLS; set the tls option on that node too"
#: The OpenSSL error reasons that indicate a plaintext peer.
_PLAINTEXT_REASONS: Final = {"WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}
_RENEWAL_ADVICE: Final = "issue a new certificate with `gossiper tls` and copy it into place (no restart is needed)"

logger = get_logger(__name__)
_failure_log_limiter = LogLimiter()


class TlsError(Exception):
    """The TLS files are missing or invalid. The message states the cause and how to fix it."""


def get_caller_identity(context: Any) -> Identity | None:
    """Return the identity of the caller of a gRPC call, or None if the call does not use TLS or has no identity."""
    pems = context.auth_context().get("x509_pem_cert")
    return read_identity(ssl.PEM_cert_to_DER_cert(pems[0].decode())) if pems else None


@dataclass(frozen=True, eq=False)
class TlsFiles:
    """A consistent snapshot of the three TLS files, and the credentials derived from them."""

    contents: Mapping[str, bytes]
    identity: Identity
    expires_at: float
    channel: grpc.ChannelCredentials
    context: ssl.SSLContext
    """A client context equivalent to gRPC's, used to diagnose failed connections."""

    @cached_property
    def server(self) -> grpc.ServerCertificateConfiguration:
        """The server's configuration. Creating it starts gRPC, which must not happen before the application forks."""
        return grpc.ssl_server_certificate_configuration(
            [(self.contents[KEY_FILE], self.contents[CERTIFICATE_FILE])], root_certificates=self.contents[CA_FILE]
        )


class Tls:
    """The TLS credentials in a directory. Changed files are reloaded and used for all new connections.

    This class is thread-safe.

    Args:
        directory: The directory that contains ``ca.crt``, ``tls.crt`` and ``tls.key``.
        optional: Whether to fall back to plaintext for peers that do not use TLS yet.

    Raises:
        TlsError: If the files are missing or invalid.
    """

    def __init__(self, directory: Path, *, optional: bool = False) -> None:
        self.directory = directory
        self.optional = optional
        self._lock = threading.Lock()
        self._expiry_log_limiter = LogLimiter(interval_seconds=86_400.0)
        self._next_check_at = 0.0
        self._file_stats = _stat_files(directory)
        self._files = _load_files(directory)
        self._diagnoses: dict[str, tuple[float, str]] = {}
        """The time and the result of the latest diagnosis of each endpoint."""
        self.revoked: frozenset[str] = frozenset()
        """The key ids and the URIs whose certificates have been revoked."""

    def identify(self, der: bytes) -> Identity | None:
        """Return the identity in a DER certificate, or None if it has none. The certificate is not verified."""
        return read_identity(der)

    def revoke(self, subjects: Iterable[str]) -> None:
        """Reject the certificates with the given key ids or URIs from now on."""
        with self._lock:
            self.revoked = self.revoked.union(subjects)

    def is_revoked(self, identity: Identity) -> bool:
        """Return True if the key or the URI of a certificate has been revoked."""
        return identity.key_id in self.revoked or identity.uri in self.revoked

    @property
    def identity(self) -> Identity:
        """The identity in this process's certificate."""
        return self.current_files().identity

    @property
    def seconds_left(self) -> float:
        """The number of seconds until the certificate expires."""
        return self.current_files().expires_at - time.time()

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the current channel credentials. The same object is returned until the files are reloaded."""
        return self.current_files().channel

    async def credentials_for(self, endpoint: str) -> grpc.ChannelCredentials | None:
        """Return the channel credentials for ``endpoint``, or None if TLS is optional and the peer uses plaintext."""
        if self.optional and await asyncio.to_thread(self._diagnose, endpoint) == PEER_USES_PLAINTEXT:
            return None
        return self.current_files().channel

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return server credentials that require a client certificate and pick up changes to the files."""
        served_files = self.current_files()

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            """Return the new TLS configuration, or None if it is unchanged. gRPC calls this before each handshake."""
            nonlocal served_files
            with deferred_logging():
                current_files = self.current_files()
            if current_files is served_files:
                return None
            served_files = current_files
            return current_files.server

        fetcher = cast("Callable[[], grpc.ServerCertificateConfiguration]", fetch)  # The type stubs omit None.
        return grpc.dynamic_ssl_server_credentials(served_files.server, fetcher, require_client_authentication=True)

    def explain_failure(self, endpoint: str) -> str:
        """Diagnose and log why a connection to ``endpoint`` failed.

        gRPC reports only that the connection was closed, so this opens a test connection, which may take a second.

        Returns:
            The explanation, or "" if TLS is not the cause.
        """
        diagnosis = self._diagnose(endpoint)
        if diagnosis:
            _failure_log_limiter.log(logger, logging.WARNING, endpoint, "cannot connect to %s: %s", endpoint, diagnosis)
        return diagnosis

    def _diagnose(self, endpoint: str) -> str:
        diagnosed_at, diagnosis = self._diagnoses.get(endpoint, (-math.inf, ""))
        if time.monotonic() - diagnosed_at > _DIAGNOSIS_TTL_SECONDS:
            if len(self._diagnoses) >= _DIAGNOSIS_CACHE_SIZE:
                self._diagnoses.clear()
            diagnosis = _diagnose(endpoint, self.current_files().context)
            self._diagnoses[endpoint] = (time.monotonic(), diagnosis)
        return diagnosis

    def current_files(self) -> TlsFiles:
        """Return the current TLS files, checking for changes on disk at most once per second."""
        if time.monotonic() >= self._next_check_at and self._lock.acquire(blocking=False):
            try:
                self._reload_if_changed()
                self._next_check_at = time.monotonic() + _RELOAD_INTERVAL_SECONDS
            finally:
                self._lock.release()
        return self._files

    def _reload_if_changed(self) -> None:
        file_stats = _stat_files(self.directory)
        if file_stats != self._file_stats:
            try:
                files = _load_files(self.directory)
            except TlsError as error:
                logger.warning("cannot reload the TLS files, so the previous certificate stays in use: %s", error)
            else:
                if file_stats != _stat_files(self.directory):
                    return  # The files are still being written.
                self._files = files
                logger.info("loaded a new certificate for %s", files.identity)
            self._file_stats = file_stats
        remaining_seconds = self._files.expires_at - time.time()
        if remaining_seconds < EXPIRY_WARNING_SECONDS:
            expiry_text = (
                f"expires in {remaining_seconds / 86_400:.0f} days" if remaining_seconds > 0 else "has expired"
            )
            path = self.directory / CERTIFICATE_FILE
            self._expiry_log_limiter.log(
                logger, logging.WARNING, "expiry", "%s %s; %s", path, expiry_text, _RENEWAL_ADVICE
            )


@cache
def get_shared_tls(directory: Path, optional: bool) -> Tls:
    """Return the process-wide :class:`Tls` instance for ``directory``.

    Raises:
        TlsError: If the files are missing or invalid.
    """
    return Tls(directory, optional=optional)


# -- loading the files -------------------------------------------------------------------------------------------------


def _stat_files(directory: Path) -> list[tuple[int, int, int]]:
    """Return the inode, modification time and size of each TLS file, for detecting changes."""
    file_stats = []
    for name in (CA_FILE, CERTIFICATE_FILE, KEY_FILE):
        with suppress(OSError):
            status = (directory / name).stat()
            file_stats.append((status.st_ino, status.st_mtime_ns, status.st_size))
    return file_stats


def _load_files(directory: Path) -> TlsFiles:
    """Return the TLS files in ``directory`` after checking that peers would accept them.

    Raises:
        TlsError: If a file is missing or invalid, or if a peer would reject the certificate.
    """
    contents = {}
    for name in (CA_FILE, CERTIFICATE_FILE, KEY_FILE):
        try:
            contents[name] = (directory / name).read_bytes()
        except OSError as error:
            raise TlsError(f"cannot read {directory / name}: {error.strerror}; create it with `gossiper tls`") from None
    path = directory / CERTIFICATE_FILE
    try:
        certificate, der = _verify_as_peer(directory)
    except ssl.SSLCertVerificationError as error:
        is_expired = "expired" in error.verify_message
        advice = _RENEWAL_ADVICE if is_expired else f"{CA_FILE} must contain the CA that issued it"
        raise TlsError(f"peers would reject {path}: {error.verify_message}; {advice}") from None
    identity = read_identity(der)
    if identity is None:
        raise TlsError(f"{path} contains no identity of the form spiffe://CLUSTER/node/HOST_ID; {_RENEWAL_ADVICE}")
    return TlsFiles(
        contents,
        identity,
        ssl.cert_time_to_seconds(certificate["notAfter"]),
        grpc.ssl_channel_credentials(contents[CA_FILE], contents[KEY_FILE], contents[CERTIFICATE_FILE]),
        _make_ssl_context(directory, ssl.PROTOCOL_TLS_CLIENT),
    )


def _make_ssl_context(directory: Path, protocol: int) -> ssl.SSLContext:
    """Return an ``ssl`` context that uses the files in the same way as gRPC.

    Raises:
        TlsError: If a file is invalid, or if the key does not match the certificate.
    """
    context = ssl.SSLContext(protocol)
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(directory / CA_FILE)
    except ssl.SSLError:
        raise TlsError(f"{directory / CA_FILE} does not contain a PEM certificate") from None
    try:
        context.load_cert_chain(directory / CERTIFICATE_FILE, directory / KEY_FILE, password="")
    except ssl.SSLError as error:
        problem = "does not match" if error.reason == "KEY_VALUES_MISMATCH" else "cannot be loaded together with"
        raise TlsError(f"{directory / KEY_FILE} {problem} {CERTIFICATE_FILE}; copy both files again") from None
    return context


def _verify_as_peer(directory: Path) -> tuple[dict[str, Any], bytes]:
    """Return the decoded and the DER certificate after verifying it with an in-memory TLS handshake.

    Raises:
        TlsError: If a file is invalid.
        SSLCertVerificationError: If the peer rejects the certificate.
    """
    client_context, server_context = (
        _make_ssl_context(directory, protocol) for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
    )
    client_context.check_hostname, client_context.verify_mode = False, ssl.CERT_NONE  # Only the server side verifies.
    server_context.verify_mode = ssl.CERT_REQUIRED
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = (
        client_context.wrap_bio(to_client, to_server),
        server_context.wrap_bio(to_server, to_client, server_side=True),
    )
    for ssl_object in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            ssl_object.do_handshake()
    return server.getpeercert() or {}, server.getpeercert(binary_form=True) or b""


def _diagnose(endpoint: str, context: ssl.SSLContext) -> str:
    """Connect to ``endpoint`` as gRPC would. Return the cause of a TLS failure, or "" if TLS is not the problem."""
    host, _, port = endpoint.rpartition(":")
    host = host.strip("[]")
    try:
        with (
            socket.create_connection((host, int(port)), timeout=_DIAGNOSIS_TIMEOUT_SECONDS) as connection,
            context.wrap_socket(connection, server_hostname=host) as tls_socket,
        ):
            if not tls_socket.recv(1):
                return "the peer rejected our certificate; ca.crt on each side must contain the other side's CA"
    except ssl.SSLCertVerificationError as error:
        return f"the peer's certificate was rejected: {error.verify_message}"
    except ssl.SSLError as error:
        return (
            PEER_USES_PLAINTEXT if error.reason in _PLAINTEXT_REASONS else f"the TLS handshake failed: {error.reason}"
        )
    except OSError:
        pass  # gRPC's own message for network errors is clear enough.
    return ""
