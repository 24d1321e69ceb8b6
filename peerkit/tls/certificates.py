"""Loads and reloads the credentials of a process that has its own certificate.

Each cluster has its own certificate authority (CA). A certificate holder has a directory with three files, named as in
a Kubernetes TLS Secret: ``ca.crt`` (the trusted CAs), ``tls.crt`` and ``tls.key``. The certificate identifies its
holder as ``spiffe://CLUSTER/node/NAME``, ``spiffe://CLUSTER/client/NAME`` or ``spiffe://CLUSTER/operator/NAME``.

``peerkit.tls.ca`` creates these files. Other tools may put intermediate CAs after the certificate in ``tls.crt``.
An optional fourth file is the deny list (see :mod:`peerkit.tls.deny_list`).
"""

import codecs
import logging
import re
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Final, cast

import grpc
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from peerkit.log_queue import deferred_logging
from peerkit.logs import LogLimiter, format_rfc3339, get_logger
from peerkit.signals import call_with_lock
from peerkit.tls.chains import PARSE_ERRORS, ChainError, check_key, check_signature, find_path, get_uris, is_authority
from peerkit.tls.credentials import Tls, create_ssl_context
from peerkit.tls.deny_list import DENY_FILE, DenyList, read_deny_list
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import NODE, Identity, RoleMap, format_identity_uri, parse_roles, read_identity
from peerkit.tls.secret import KeyMaterial

CA_FILE, CERTIFICATE_FILE, KEY_FILE = "ca.crt", "tls.crt", "tls.key"
_CERTIFICATE_FILES: Final = (CA_FILE, CERTIFICATE_FILE, KEY_FILE)

#: The remaining validity below which a certificate triggers a daily warning.
EXPIRY_WARNING_SECONDS: Final = 14 * 86_400
#: The warning starts no earlier than this fraction of the lifetime before expiry. Tools renew short-lived certificates
#: sooner: cert-manager when a third is left, and SPIRE when a half is left.
_EXPIRY_WARNING_FRACTION: Final = 0.1
#: The minimum time between two checks for changed files.
_RELOAD_INTERVAL_SECONDS: Final = 1.0
_RENEWAL_ADVICE: Final = "renew it with `gossiper tls` or the tool that issued it (no restart is needed)"

logger = get_logger(__name__)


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


@dataclass(frozen=True, slots=True)
class _Files:
    """A consistent snapshot of the three TLS files, and what is derived from them."""

    material: KeyMaterial
    identity: Identity
    validities: tuple[_Validity, ...]
    """The validity periods of the certificate and of the CAs above it, ordered by expiry."""
    context: ssl.SSLContext


class CertificateTls(Tls):
    """The credentials in a directory. Changed files are reloaded and used for all new connections.

    Args:
        directory: The directory that contains ``ca.crt``, ``tls.crt``, ``tls.key`` and optionally ``deny.txt``.
        roles: The ``tls_roles`` setting, which consists of entries of the form ``URI=CLUSTER/ROLE``.

    Raises:
        TlsError: If the files are missing or invalid, if they deny this certificate, or if ``roles`` is malformed.
    """

    checks_identities = True

    def __init__(self, directory: Path, *, roles: str | Iterable[str] = ()) -> None:
        self._roles = parse_roles(roles)
        self.directory = directory
        self._lock = threading.Lock()
        self._expiry_log_limiter = LogLimiter(interval_seconds=86_400.0)
        self._error_log_limiter = LogLimiter()
        self._next_check_at = 0.0
        self._advertised_hosts: frozenset[str] = frozenset()
        """The hosts that ``check_node`` has accepted, for which a new certificate must be valid too."""
        self._file_stats = _stat_files(directory, *_CERTIFICATE_FILES)
        self._files = _load_files(directory, self._roles)
        self._reload_error = ""
        """The reason why the files on disk are not in use, or an empty string if they are."""
        self._deny_file_stats = _stat_files(directory, DENY_FILE)
        self._deny_list = read_deny_list(directory, self._roles, self._files.identity.cluster)
        if error := self._deny_list.error or self.rejection_reason:
            raise TlsError(error)

    @property
    def material(self) -> KeyMaterial:
        """The current key and certificates."""
        return self._refresh().material

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """A client context with the current files."""
        return self._refresh().context

    @property
    def identity(self) -> Identity:
        """The identity in this process's certificate."""
        return self._refresh().identity

    @property
    def seconds_left(self) -> float:
        """The number of seconds until the certificate, or one of the CAs above it, expires."""
        return self._refresh().validities[0].expires_at - time.time()

    @property
    def has_rejected_files(self) -> bool:
        """Whether a file on disk is invalid, and therefore not in effect."""
        self._refresh()
        return bool(self._reload_error or self._deny_list.error)

    @property
    def rejection_reason(self) -> str:
        """The reason why peers reject this process's certificate, which is expiry or the deny list, or "" if none."""
        files, now = self._refresh(), time.time()
        if files.identity in self._deny_list:
            reason = f"the certificate of {files.identity} is denied in {self.directory / DENY_FILE}"
        elif now > files.validities[0].expires_at:
            reason = files.validities[0].describe_expiry(now)
        else:
            return ""
        return f"{reason}; the new files were rejected: {self._reload_error}" if self._reload_error else reason

    def find_rejection(self, certificate: bytes, roles: Sequence[str]) -> str:
        """Return the reason to reject a peer for its cluster, role or expiry or for the deny list, or "" if none."""
        identity, cluster = read_identity(certificate, self._roles), self.identity.cluster
        if identity is None or identity.cluster != cluster or identity.role not in roles:
            expected = " or ".join(f"{format_identity_uri(cluster, role, '')}..." for role in roles)
            return f"the certificate is for {identity or 'no identity'}, but only {expected} is accepted"
        if identity in self._deny_list:
            return f"the certificate of {identity} is denied"
        if time.time() > identity.expires_at:
            return f"the certificate of {identity} has expired"
        return ""

    def is_denied(self, certificate: bytes) -> bool:
        """Return True if the current deny list has the key or the URI of a certificate."""
        self._refresh()
        identity = read_identity(certificate, self._roles)
        return identity is not None and identity in self._deny_list

    def choose_server_name(self, certificate: bytes, hosts: Sequence[str]) -> str:
        """Return the first of ``hosts`` for which the certificate is valid.

        Raises:
            TlsError: If there is none.
        """
        identity = cast("Identity", read_identity(certificate, self._roles))  # find_rejection has accepted it.
        for host in hosts:
            if identity.covers_host(host):
                return host
        valid_hosts = ", ".join(identity.hosts) or "no host"
        raise TlsError(f"host mismatch: it is valid for {valid_hosts}, not for {' or '.join(hosts)}")

    def check_node(self, endpoint: str, cluster: str | None = None) -> None:
        """Check that this is a node certificate for ``cluster`` and for the host of ``endpoint``.

        Raises:
            TlsError: If it is not.
        """
        identity = self.identity
        if identity.role != NODE or cluster not in {None, identity.cluster}:
            raise TlsError(
                f"expected a node certificate for cluster {cluster or identity.cluster!r} in {self.directory}, got one "
                f"for {identity}; issue one with `gossiper tls node`"
            )
        host = endpoint.rpartition(":")[0]
        if not identity.covers_host(host):
            raise TlsError(
                f"this node advertises {endpoint}, but the certificate in {self.directory} is for "
                f"{', '.join(identity.hosts) or 'no host'}; issue one for this host with `gossiper tls node`"
            )
        self._advertised_hosts |= {host}

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return server credentials that require a client certificate and pick up changes to the files."""
        served_material = self.material

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            """Return the new TLS configuration, or None if it is unchanged. gRPC calls this before each handshake."""
            nonlocal served_material
            with deferred_logging():
                material = self.material
            if material is served_material:
                return None
            served_material = material
            return _build_server_configuration(material)

        fetcher = cast("Callable[[], grpc.ServerCertificateConfiguration]", fetch)  # The type stubs omit None.
        configuration = _build_server_configuration(served_material)
        return grpc.dynamic_ssl_server_credentials(configuration, fetcher, require_client_authentication=True)

    def _refresh(self) -> _Files:
        """Return the current files, checking for changes on disk at most once per second."""
        if time.monotonic() >= self._next_check_at:
            call_with_lock(self._lock, self._check_files, timeout_seconds=0)
        return self._files

    def _check_files(self) -> None:
        self._refresh_deny_list()
        self._refresh_certificate()
        self._report_file_error()
        self._next_check_at = time.monotonic() + _RELOAD_INTERVAL_SECONDS

    def _refresh_deny_list(self) -> None:
        file_stats = _stat_files(self.directory, DENY_FILE)
        if file_stats == self._deny_file_stats and not self._deny_list.error:
            return
        deny_list = read_deny_list(self.directory, self._roles, self._files.identity.cluster)
        # Entries are only added. Otherwise a file that is invalid, missing or half written would readmit somebody.
        subjects = self._deny_list.subjects | deny_list.subjects
        if not deny_list.error:
            logger.info("loaded the deny list; %d entries are in effect until the next restart", len(subjects))
        self._deny_list, self._deny_file_stats = DenyList(subjects, deny_list.error), file_stats

    def _report_file_error(self) -> None:
        """Log each rejected version of the files immediately, and again for as long as it is there."""
        if error := self._deny_list.error:
            key = (DENY_FILE, *self._deny_file_stats)
            self._error_log_limiter.log(logger, logging.ERROR, key, "the deny list is not fully in effect: %s", error)
        if error := self._reload_error:
            message = "cannot reload the TLS files, so the previous certificate and CAs stay in use: %s"
            self._error_log_limiter.log(logger, logging.ERROR, (error, *self._file_stats), message, error)

    def _refresh_certificate(self) -> None:
        file_stats = _stat_files(self.directory, *_CERTIFICATE_FILES)
        # The same files can load later: the issuer's clock may be ahead, or a signal may have interrupted the read.
        if file_stats != self._file_stats or self._reload_error:
            self._reload(file_stats)
        now = time.time()
        for validity in self._files.validities:
            if now > validity.warning_at:
                key = f"{validity} {now > validity.expires_at}"
                self._expiry_log_limiter.log(logger, logging.WARNING, key, "%s", validity.describe_expiry(now))

    def _reload(self, file_stats: list[tuple[int, int, int]]) -> None:
        try:
            files = _load_files(self.directory, self._roles)
            _check_same_holder(self._files.identity, files.identity, self._advertised_hosts)
        except TlsError as error:
            self._reload_error = str(error)
        else:
            if file_stats != _stat_files(self.directory, *_CERTIFICATE_FILES):
                return  # The files are still being written.
            self._files, self._reload_error = files, ""
            logger.info("loaded a new certificate for %s", files.identity)
        self._file_stats = file_stats


def _build_server_configuration(material: KeyMaterial) -> grpc.ServerCertificateConfiguration:
    """Return a server's configuration. Creating it starts gRPC, which must not happen before the application forks."""
    return grpc.ssl_server_certificate_configuration([(material.key, material.chain)], material.ca_bundle)


# -- loading the files -------------------------------------------------------------------------------------------------


def _stat_files(directory: Path, *names: str) -> list[tuple[int, int, int]]:
    """Return the inode, time of change and size of each file that exists, for detecting changes."""
    file_stats = []
    for name in names:
        with suppress(OSError):
            status = (directory / name).stat()
            file_stats.append((status.st_ino, status.st_ctime_ns, status.st_size))
    return file_stats


def _check_same_holder(old: Identity, new: Identity, hosts: Iterable[str]) -> None:
    for host in hosts:
        if not new.covers_host(host):
            raise TlsError(f"the new certificate is not valid for {host}, which this node advertises")
    # A new name is allowed, because it is the way back for a holder whose URI is denied.
    if (new.cluster, new.role) != (old.cluster, old.role):
        raise TlsError(
            f"the new certificate is for {new}, but this process runs as {old}; "
            "issue one for the same cluster and role, or restart the process"
        )


def _load_files(directory: Path, roles: RoleMap) -> _Files:
    """Return the TLS files in ``directory`` after checking that peers would accept them.

    Raises:
        TlsError: If a file is missing or invalid, or if a peer would reject the certificate.
    """
    contents = {}
    for name in _CERTIFICATE_FILES:
        try:
            # gRPC skips a block that follows a byte order mark, also in the middle of files that were joined.
            contents[name] = (directory / name).read_bytes().replace(codecs.BOM_UTF8, b"")
        except OSError as error:
            raise TlsError(f"cannot read {directory / name}: {error.strerror}; create it with `gossiper tls`") from None
        if not re.search(rb"-----BEGIN[^\r\n]*\r?\n", contents[name]):
            raise TlsError(f"{directory / name} has no PEM block; save it as ASCII text, with LF or CRLF line ends")
    if b"ENCRYPTED" in contents[KEY_FILE]:
        raise TlsError(f"{directory / KEY_FILE} is encrypted, which gRPC does not support; use `openssl pkey` on it")
    material = KeyMaterial(contents[KEY_FILE], contents[CERTIFICATE_FILE], contents[CA_FILE])
    path = _load_path(directory, material)
    material = replace(material, ca_bundle=_sort_by_expiry(material.ca_bundle))
    identity = _load_identity(directory, path[0], roles)
    validities = _check_validities(directory, path)
    try:
        _verify_as_peer(directory, material, is_server=identity.role == NODE)
    except ssl.SSLError as error:
        problem = getattr(error, "verify_message", error.reason)
        if "purpose" in problem:
            problem += "; it needs the usage `client auth`, and a node also `server auth`"
        raise TlsError(f"peers would reject {directory / CERTIFICATE_FILE}: {problem}") from None
    return _Files(material, identity, validities, _make_ssl_context(directory, material, ssl.PROTOCOL_TLS_CLIENT))


def _sort_by_expiry(ca_bundle: bytes) -> bytes:
    """Return the CAs with the last to expire first. gRPC tries only the first of a CA's certificates."""
    certificates = x509.load_pem_x509_certificates(ca_bundle)
    certificates.sort(key=lambda certificate: certificate.not_valid_after_utc, reverse=True)
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)


def _load_path(directory: Path, material: KeyMaterial) -> list[x509.Certificate]:
    """Return the path from this process's certificate to a trusted CA.

    Raises:
        TlsError: If there is none, or if gRPC cannot use its keys.
    """
    for name, content in ((CA_FILE, material.ca_bundle), (CERTIFICATE_FILE, material.chain)):
        try:
            count = len(x509.load_pem_x509_certificates(content))
        except PARSE_ERRORS:
            count = -1
        # The parser skips a certificate that is cut off, so an interrupted copy would silently remove a CA.
        if count != content.count(b"BEGIN CERTIFICATE"):
            raise TlsError(f"{directory / name} does not contain valid PEM certificates, or is cut off")
    try:
        path = find_path(material.chain, material.ca_bundle)
        check_key(path[0])
        for certificate, issuer in pairwise(path):
            check_signature(certificate, issuer)
    except (ChainError, *PARSE_ERRORS) as error:
        raise TlsError(f"peers would reject {directory / CERTIFICATE_FILE}: {error}") from None
    return path


def _load_identity(directory: Path, certificate: x509.Certificate, roles: RoleMap) -> Identity:
    """Return the identity in this process's certificate.

    Raises:
        TlsError: If the certificate has no identity. The message says why.
    """
    identity = read_identity(certificate.public_bytes(Encoding.DER), roles)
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
        TlsError: If one of the certificates has expired or is not valid yet.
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
            raise TlsError(f"{validity.label} is not valid before {start_text}; check this machine's clock")
        validities.append(validity)
    return tuple(sorted(validities, key=lambda validity: validity.expires_at))


def _make_ssl_context(directory: Path, material: KeyMaterial, protocol: int) -> ssl.SSLContext:
    """Return an ``ssl`` context that uses the files in the same way as gRPC.

    Raises:
        TlsError: If a file is invalid, or if the key does not match the certificate.
    """
    context = create_ssl_context(protocol)
    try:
        context.load_verify_locations(cadata=material.ca_bundle.decode())
    except ssl.SSLError:
        raise TlsError(f"{directory / CA_FILE} does not contain a PEM certificate") from None
    try:
        context.load_cert_chain(directory / CERTIFICATE_FILE, directory / KEY_FILE, password="")
    except ssl.SSLError as error:
        problem = "does not match" if error.reason == "KEY_VALUES_MISMATCH" else "cannot be loaded together with"
        raise TlsError(f"{directory / KEY_FILE} {problem} {CERTIFICATE_FILE}; copy both files again") from None
    return context


def _verify_as_peer(directory: Path, material: KeyMaterial, *, is_server: bool) -> None:
    """Verify the certificate in an in-memory TLS handshake, as a client's and, if ``is_server``, as a server's.

    Raises:
        TlsError: If a file is invalid.
        SSLError: If the peer rejects the certificate.
    """
    client_context = _make_ssl_context(directory, material, ssl.PROTOCOL_TLS_CLIENT)
    server_context = _make_ssl_context(directory, material, ssl.PROTOCOL_TLS_SERVER)
    client_context.verify_mode = ssl.CERT_REQUIRED if is_server else ssl.CERT_NONE
    server_context.verify_mode = ssl.CERT_REQUIRED
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    for ssl_object in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            ssl_object.do_handshake()
