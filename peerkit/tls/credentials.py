"""Loads and reloads TLS credentials, and keeps the set of revoked certificates.

Each cluster has its own certificate authority (CA). A certificate holder has a directory with three files, named as in
a Kubernetes TLS Secret: ``ca.crt`` (the trusted CAs), ``tls.crt`` and ``tls.key``. The certificate identifies its
holder as ``spiffe://CLUSTER/node/HOST_ID``, ``spiffe://CLUSTER/client/NAME`` or ``spiffe://CLUSTER/operator/NAME``.

``peerkit.tls.ca`` creates these files. Other tools may put intermediate CAs after the certificate in ``tls.crt``.
"""

from __future__ import annotations

import peerkit.import_grpc  # noqa: F401 - must precede every import of gRPC

# isort: split

import base64
import logging
import os
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol, cast
from weakref import WeakSet

import grpc

from peerkit.log_queue import deferred_logging
from peerkit.logs import LogLimiter, format_rfc3339, get_logger
from peerkit.tls.identity import (
    NODE,
    Identity,
    RoleMap,
    canonicalize_uri,
    is_subject,
    parse_roles,
    read_identity,
    resolve_uri,
)

if TYPE_CHECKING:
    from cryptography import x509

CA_FILE, CERTIFICATE_FILE, KEY_FILE = "ca.crt", "tls.crt", "tls.key"

#: The remaining validity below which a certificate triggers a daily warning.
EXPIRY_WARNING_SECONDS: Final = 14 * 86_400
#: The warning starts no earlier than this fraction of the lifetime before expiry. Tools renew short-lived certificates
#: sooner: cert-manager when a third is left, and SPIRE when a half is left.
_EXPIRY_WARNING_FRACTION: Final = 0.1
#: The minimum time between two checks for changed files.
_RELOAD_INTERVAL_SECONDS: Final = 1.0
_RENEWAL_ADVICE: Final = "renew it with `gossiper tls` or the tool that issued it (no restart is needed)"

logger = get_logger(__name__)


class TlsError(Exception):
    """The TLS files are missing or invalid. The message states the cause and how to fix it."""


class _NotYetValidError(TlsError):
    """A certificate is valid only in the future, so loading the same files again can succeed."""


@dataclass(frozen=True, slots=True)
class _Validity:
    """The validity period of one certificate in this process's chain, in Unix seconds."""

    label: str
    starts_at: float
    expires_at: float

    @property
    def warning_at(self) -> float:
        lifetime_seconds = self.expires_at - self.starts_at
        return self.expires_at - min(EXPIRY_WARNING_SECONDS, lifetime_seconds * _EXPIRY_WARNING_FRACTION)

    def describe_expiry(self, now: float) -> str:
        verb = "expired" if now > self.expires_at else "expires"
        return f"{self.label} {verb} at {format_rfc3339(self.expires_at)}; {_RENEWAL_ADVICE}"


class RevocationListener(Protocol):
    """An owner of calls or channels, which must end when the certificate at their other end is revoked."""

    def enforce_revocations(self) -> None:
        """End the calls and channels of revoked peers. This is called from any thread, and must not block."""
        ...


@dataclass(frozen=True, eq=False)
class TlsFiles:
    """A consistent snapshot of the three TLS files, and the credentials derived from them."""

    contents: Mapping[str, bytes]
    identity: Identity
    encoded_chain: str
    """The certificate and its intermediates, in the form that accompanies signatures."""
    validities: tuple[_Validity, ...]
    """The validity periods of the certificate and of the CAs above it, ordered by expiry."""
    channel: grpc.ChannelCredentials
    context: ssl.SSLContext
    """A client context equivalent to gRPC's, for pre-flight handshakes."""

    @property
    def expires_at(self) -> float:
        """The Unix time at which the certificate or one of the CAs above it expires."""
        return self.validities[0].expires_at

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
        roles: The ``tls_roles`` setting, which consists of entries of the form ``URI=CLUSTER/ROLE``.

    Raises:
        TlsError: If the files are missing or invalid, or if ``roles`` is malformed.
    """

    def __init__(self, directory: Path, *, optional: bool = False, roles: str | Iterable[str] = ()) -> None:
        self._roles = _parse_roles(roles)
        self.directory = directory
        self.optional = optional
        self._lock = threading.Lock()
        self._expiry_log_limiter = LogLimiter(interval_seconds=86_400.0)
        self._next_check_at = 0.0
        self._file_stats = _stat_files(directory)
        self._files = _load_files(directory, self._roles)
        self._reload_error = ""
        """The reason why the files on disk are not in use, or an empty string if they are."""
        self._revocation_listeners: WeakSet[RevocationListener] = WeakSet()
        self.revoked: frozenset[str] = frozenset()
        """The key ids and the URIs whose certificates have been revoked."""

    def identify(self, der: bytes) -> Identity | None:
        """Return the identity in a DER certificate, or None if it has none. The certificate is not verified."""
        return read_identity(der, self._roles)

    def is_cluster_uri(self, uri: str) -> bool:
        """Return True if a certificate with ``uri`` would have a role in this cluster."""
        holder = resolve_uri(uri, self._roles)
        return holder is not None and holder[0] == self.identity.cluster

    def canonicalize_subject(self, subject: str) -> str:
        """Return a key id or a URI in the spelling that :class:`Identity` uses."""
        return canonicalize_uri(subject, self._roles)

    def revoke(self, subjects: Iterable[str]) -> None:
        """Reject the certificates with the given key ids or URIs from now on.

        Raises:
            ValueError: If ``subjects`` is not a collection of key ids and URIs. Nothing is revoked.
        """
        subjects = list(subjects)
        if not all(map(is_subject, subjects)):
            raise ValueError("expected a list in which each subject is a key id (sha256:...) or a URI (spiffe://...)")
        with self._lock:
            self.revoked = self.revoked.union(map(self.canonicalize_subject, subjects))
            listeners = list(self._revocation_listeners)
        for listener in listeners:
            listener.enforce_revocations()

    def add_revocation_listener(self, listener: RevocationListener) -> None:
        """Notify ``listener`` after each revocation, for as long as something else keeps it alive."""
        with self._lock:
            self._revocation_listeners.add(listener)

    def is_revoked(self, identity: Identity) -> bool:
        """Return True if the key or the URI of a certificate has been revoked."""
        return identity.key_id in self.revoked or identity.uri in self.revoked

    @property
    def identity(self) -> Identity:
        """The identity in this process's certificate."""
        return self.current_files().identity

    @property
    def seconds_left(self) -> float:
        """The number of seconds until the certificate, or one of the CAs above it, expires."""
        return self.current_files().expires_at - time.time()

    @property
    def rejection_reason(self) -> str:
        """The reason why peers reject this process's certificate, which is expiry or revocation, or "" if none."""
        files, now = self.current_files(), time.time()
        if self.is_revoked(files.identity):
            reason = f"the certificate of {files.identity} has been revoked"
        elif now > files.expires_at:
            reason = files.validities[0].describe_expiry(now)
        else:
            return ""
        return f"{reason}; the new files were rejected: {self._reload_error}" if self._reload_error else reason

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the current channel credentials. The same object is returned until the files are reloaded.

        They accept any server that has a certificate for its host. :class:`peerkit.rpc.channels.Channels` also checks
        the server's cluster, role and revocation.
        """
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
            self._reload(file_stats)
        now = time.time()
        for validity in self._files.validities:
            if now > validity.warning_at:
                key = f"{validity} {now > validity.expires_at}"
                self._expiry_log_limiter.log(logger, logging.WARNING, key, "%s", validity.describe_expiry(now))

    def _reload(self, file_stats: list[tuple[int, int, int]]) -> None:
        try:
            files = _load_files(self.directory, self._roles)
            _check_same_holder(self._files.identity, files.identity)
        except TlsError as error:
            if str(error) != self._reload_error:
                logger.warning("cannot reload the TLS files, so the previous certificate stays in use: %s", error)
            self._reload_error = str(error)
            if isinstance(error, _NotYetValidError):
                return  # The issuer's clock is ahead, so try again at the next check.
        else:
            if file_stats != _stat_files(self.directory):
                return  # The files are still being written.
            self._files, self._reload_error = files, ""
            logger.info("loaded a new certificate for %s", files.identity)
        self._file_stats = file_stats


def get_shared_tls(directory: Path, optional: bool, roles: Iterable[str] = ()) -> Tls:
    """Return the process-wide :class:`Tls` instance for ``directory``.

    Raises:
        TlsError: If the files are missing or invalid, or if ``roles`` is malformed.
    """
    return _get_shared_tls(directory, optional, frozenset(roles))


#: The shared instances. Every spelling of a directory's path must lead to the same one, which holds the revocations.
_shared_by_real_path: Final[dict[tuple[str, bool, frozenset[str]], Tls]] = {}


@cache
def _get_shared_tls(directory: Path, optional: bool, roles: frozenset[str]) -> Tls:
    tls = Tls(directory, optional=optional, roles=roles)
    return _shared_by_real_path.setdefault((os.path.realpath(directory), optional, roles), tls)


# -- loading the files -------------------------------------------------------------------------------------------------


def _stat_files(directory: Path) -> list[tuple[int, int, int]]:
    """Return the inode, modification time and size of each TLS file, for detecting changes."""
    file_stats = []
    for name in (CA_FILE, CERTIFICATE_FILE, KEY_FILE):
        with suppress(OSError):
            status = (directory / name).stat()
            file_stats.append((status.st_ino, status.st_mtime_ns, status.st_size))
    return file_stats


def _parse_roles(entries: str | Iterable[str]) -> RoleMap:
    try:
        return parse_roles(entries)
    except ValueError as error:
        raise TlsError(f"tls_roles: {error}") from None


def _check_same_holder(old: Identity, new: Identity) -> None:
    # Host ids are bound to the URI, and the URI determines the cluster and the role.
    if new.uri != old.uri:
        raise TlsError(
            f"the new certificate is for {new}, but this process runs as {old}; "
            "issue one for the same URI, or restart the process"
        )


def _load_files(directory: Path, roles: RoleMap) -> TlsFiles:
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
    if b"ENCRYPTED" in contents[KEY_FILE]:
        raise TlsError(f"{directory / KEY_FILE} is encrypted, which gRPC does not support; use `openssl pkey` on it")
    encoded_chain, path = _load_chain(directory, contents)
    identity = _load_identity(directory, encoded_chain, path[0], roles)
    validities = _check_validities(directory, path)
    try:
        _verify_as_peer(directory, is_server=identity.role == NODE)
    except ssl.SSLError as error:
        problem = getattr(error, "verify_message", error.reason)
        if "purpose" in problem:
            problem += "; it needs the usage `client auth`, and a node also `server auth`"
        raise TlsError(f"peers would reject {directory / CERTIFICATE_FILE}: {problem}") from None
    return TlsFiles(
        contents,
        identity,
        encoded_chain,
        validities,
        grpc.ssl_channel_credentials(contents[CA_FILE], contents[KEY_FILE], contents[CERTIFICATE_FILE]),
        _make_ssl_context(directory, ssl.PROTOCOL_TLS_CLIENT),
    )


def _load_chain(directory: Path, contents: Mapping[str, bytes]) -> tuple[str, list[x509.Certificate]]:
    """Return the encoded chain in ``tls.crt``, and the verified path from its first certificate to a trusted CA.

    Raises:
        TlsError: If ``cryptography`` is not installed, or if the chain is invalid.
    """
    try:
        from cryptography import x509  # noqa: PLC0415 - an optional dependency

        from peerkit.tls.chains import PARSE_ERRORS, ChainError, encode_chain, verify_chain  # noqa: PLC0415
    except ModuleNotFoundError:
        raise TlsError("TLS requires the cryptography package: pip install 'gossiper[tls]'") from None
    certificates = {}
    for name in (CA_FILE, CERTIFICATE_FILE):
        try:
            certificates[name] = x509.load_pem_x509_certificates(contents[name])
        except PARSE_ERRORS:
            raise TlsError(f"{directory / name} does not contain valid PEM certificates") from None
    encoded_chain = encode_chain(certificates[CERTIFICATE_FILE])
    try:
        return encoded_chain, verify_chain(encoded_chain, contents[CA_FILE])
    except ChainError as error:
        raise TlsError(f"peers would reject {directory / CERTIFICATE_FILE}: {error}") from None


def _load_identity(directory: Path, encoded_chain: str, certificate: x509.Certificate, roles: RoleMap) -> Identity:
    """Return the identity in this process's certificate.

    Raises:
        TlsError: If the certificate has no identity. The message says why.
    """
    from peerkit.tls.chains import get_uris, is_authority  # noqa: PLC0415 - requires an optional dependency

    identity = read_identity(base64.b64decode(encoded_chain.partition(",")[0]), roles)
    if identity is not None:
        return identity
    uris = get_uris(certificate)
    if is_authority(certificate):
        problem = "is a CA certificate, so its holder could give itself any role; issue it with CA:FALSE"
    elif len(uris) != 1:
        problem = f"must contain exactly one URI, such as spiffe://CLUSTER/node/NAME, but contains {len(uris)}"
    else:
        problem = f"is for {uris[0]!r}, which has no role; add '{uris[0]}=CLUSTER/ROLE' to tls_roles"
    raise TlsError(f"{directory / CERTIFICATE_FILE} {problem}")


def _check_validities(directory: Path, path: list[x509.Certificate]) -> tuple[_Validity, ...]:
    """Return the validity periods of the certificates in ``path``, ordered by expiry.

    Raises:
        TlsError: If one of the certificates has expired.
        _NotYetValidError: If one of the certificates is not valid yet.
    """
    validities, now = [], time.time()
    for certificate in path:
        issuer_label = "" if certificate is path[0] else f"the CA {certificate.subject.rfc4514_string()!r} above "
        validity = _Validity(
            f"{issuer_label}the certificate {directory / CERTIFICATE_FILE}",
            certificate.not_valid_before_utc.timestamp(),
            certificate.not_valid_after_utc.timestamp(),
        )
        if now > validity.expires_at:
            raise TlsError(validity.describe_expiry(now))
        if now < validity.starts_at:
            start_text = format_rfc3339(validity.starts_at)
            raise _NotYetValidError(f"{validity.label} is not valid before {start_text}; check this machine's clock")
        validities.append(validity)
    return tuple(sorted(validities, key=lambda validity: validity.expires_at))


def _make_ssl_context(directory: Path, protocol: int) -> ssl.SSLContext:
    """Return an ``ssl`` context that uses the files in the same way as gRPC.

    Raises:
        TlsError: If a file is invalid, or if the key does not match the certificate.
    """
    context = ssl.SSLContext(protocol)
    context.set_alpn_protocols(["h2"])
    context.check_hostname = False  # The pre-flight checks the host itself, because a seed may have several names.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # An intermediate in ca.crt is trusted without its root.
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


def _verify_as_peer(directory: Path, *, is_server: bool) -> None:
    """Verify the certificate in an in-memory TLS handshake, as a client's and, if ``is_server``, as a server's.

    Raises:
        TlsError: If a file is invalid.
        SSLError: If the peer rejects the certificate.
    """
    client_context, server_context = (
        _make_ssl_context(directory, protocol) for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
    )
    client_context.verify_mode = ssl.CERT_REQUIRED if is_server else ssl.CERT_NONE
    server_context.verify_mode = ssl.CERT_REQUIRED
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = (
        client_context.wrap_bio(to_client, to_server),
        server_context.wrap_bio(to_server, to_client, server_side=True),
    )
    for ssl_object in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            ssl_object.do_handshake()
