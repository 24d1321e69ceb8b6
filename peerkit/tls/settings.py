"""The settings that choose a process's credentials. Nodes, clients and ``nodetool`` all follow this one rule.

1. At most one of ``secret``, ``secret_file``, ``tls`` and ``plaintext`` is set, and that one is used.
2. If none is set, the same applies to ``GOSSIPER_SECRET``, ``GOSSIPER_SECRET_FILE`` and ``GOSSIPER_PLAINTEXT``.
3. Otherwise the process uses the private secret of its user, and may listen only on loopback.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from peerkit.settings import find_type_errors, hide_secrets
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import find_role_errors
from peerkit.tls.secret import parse_secrets, read_secrets

if TYPE_CHECKING:
    from peerkit.tls.credentials import Tls


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySettings:
    """The settings that choose the credentials. The classes that inherit or accept them describe them for users."""

    secret: str | tuple[str, ...] | None = field(default=None, repr=False)
    secret_file: Path | None = field(default=None, repr=False)  # It may be given the secret by mistake.
    tls: Path | None = None
    tls_roles: tuple[str, ...] = ()
    plaintext: bool = False


def copy_security_settings(source: object) -> dict[str, Any]:
    """Return the attributes of ``source`` that are named as in :class:`SecuritySettings`."""
    return {setting.name: getattr(source, setting.name) for setting in fields(SecuritySettings)}


def find_security_errors(settings: SecuritySettings, cluster: str | None = None) -> list[str]:
    """Return a ``key: problem`` message for each error that can be found without reading a file."""
    role_errors = find_role_errors(settings.tls_roles, has_tls=settings.tls is not None, cluster=cluster)
    errors = [hide_secrets(error) for error in role_errors]
    first_choice, *other_choices = list_choices(settings) or [""]
    errors += [f"{name}: cannot be combined with {first_choice}; set only one of them" for name in other_choices]
    if settings.secret is not None:
        try:
            parse_secrets(settings.secret)
        except TlsError as error:
            errors.append(f"secret: {error}")
    return errors


def list_choices(settings: SecuritySettings) -> list[str]:
    """Return the names of the settings that choose credentials. An empty secret counts, so that it is an error."""
    choices = [name for name in ("secret", "secret_file", "tls") if getattr(settings, name) is not None]
    return [*choices, "plaintext"] if settings.plaintext else choices


def load_credentials(settings: SecuritySettings) -> Tls | None:
    """Return the credentials that ``settings`` choose, or None for plaintext.

    Raises:
        TlsError: If a setting, a variable or a file is invalid.
    """
    # Users of the in-memory transport need no gRPC, and users of a secret need no certificate parser.
    from peerkit.tls.credentials import load_secret_tls, load_user_tls  # noqa: PLC0415

    is_from_environment = not list_choices(settings) and not settings.tls_roles
    if is_from_environment:
        settings = _read_environment()
    errors = find_type_errors(settings) or find_security_errors(settings)
    if not errors and settings.secret_file is not None:
        try:
            return load_secret_tls(read_secrets(Path(settings.secret_file)))
        except TlsError as error:
            errors = [f"secret_file: {error}"]
    if errors:
        raise TlsError("; ".join(map(_name_variable, errors) if is_from_environment else errors))
    if settings.secret is not None:
        return load_secret_tls(parse_secrets(settings.secret))
    if settings.tls is not None:
        from peerkit.tls.certificates import load_certificate_tls  # noqa: PLC0415

        try:
            return load_certificate_tls(Path(settings.tls).absolute(), tuple(settings.tls_roles))
        except TlsError as error:
            raise TlsError(hide_secrets(f"tls: {error}")) from None
    return None if settings.plaintext else load_user_tls()


def _read_environment() -> SecuritySettings:
    """Return the settings in the environment. An empty variable counts, because it is usually a failed substitution.

    Raises:
        TlsError: If ``GOSSIPER_PLAINTEXT`` is not a boolean.
    """
    secret_file = os.environ.get("GOSSIPER_SECRET_FILE")
    plaintext = os.environ.get("GOSSIPER_PLAINTEXT", "false").lower()
    if plaintext not in {"true", "false"}:
        raise TlsError("GOSSIPER_PLAINTEXT: must be true or false")
    return SecuritySettings(
        secret=os.environ.get("GOSSIPER_SECRET"),
        secret_file=None if secret_file is None else Path(secret_file),
        plaintext=plaintext == "true",
    )


def _name_variable(error: str) -> str:
    key, _, problem = error.partition(": ")
    return f"GOSSIPER_{key.upper()}: {problem}"
