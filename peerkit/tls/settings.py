"""The settings that choose a process's credentials. Nodes, clients and ``nodetool`` all follow this one rule.

1. At most one of ``secret``, ``secret_file``, ``tls`` and ``plaintext`` is set, and that one is used.
2. If none is set, the same applies to their variables, such as ``GOSSIPER_SECRET``.
3. Otherwise the process uses the private secret of its user, and may listen only on loopback.

``plaintext`` is an error while a variable has credentials, because whoever set that variable expects a private cluster.
"""

from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from peerkit.settings import SettingsError, build_from_environment, find_type_errors, hide_secrets
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import find_role_errors
from peerkit.tls.secret import derive_key_material, parse_secrets, read_secrets
lazy from peerkit.tls.certificates import CertificateTls
lazy from peerkit.tls.credentials import SecretTls, Tls, load_user_tls


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySettings:
    """The settings that choose the credentials. The classes that inherit or accept them describe them for users."""

    secret: str | tuple[str, ...] | None = field(default=None, repr=False)
    secret_file: Path | None = field(default=None, repr=False)  # It may be given the secret by mistake.
    tls: Path | None = None
    tls_roles: tuple[str, ...] = ()
    plaintext: bool = False


#: The names of the settings.
SECURITY_KEYS: Final = tuple(setting.name for setting in fields(SecuritySettings))


def copy_security_settings(source: object) -> dict[str, Any]:
    """Return the attributes of ``source`` that are named as in :class:`SecuritySettings`."""
    return {key: getattr(source, key) for key in SECURITY_KEYS}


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
    if errors := find_type_errors(settings) or find_security_errors(settings):
        raise TlsError("; ".join(errors))
    if settings.plaintext and (choices := set(list_choices(read_environment())) - {"plaintext"}):
        raise TlsError(f"plaintext: cannot be combined with GOSSIPER_{min(choices).upper()}; remove one of them")
    if list_choices(settings):
        return _load_choice(settings)
    variables = read_environment()
    try:
        if errors := find_security_errors(variables):
            raise TlsError(errors[0])  # noqa: TRY301 - to name the variable
        return _load_choice(variables)
    except TlsError as error:
        key, _, problem = str(error).partition(": ")
        raise TlsError(f"GOSSIPER_{key.upper()}: {problem}" if key in SECURITY_KEYS else str(error)) from None


def _load_choice(settings: SecuritySettings) -> Tls | None:
    if settings.plaintext:
        return None
    if settings.secret is not None:
        return SecretTls(derive_key_material(parse_secrets(settings.secret)))
    if settings.secret_file is not None:
        try:
            return SecretTls(derive_key_material(read_secrets(Path(settings.secret_file))))
        except TlsError as error:
            raise TlsError(f"secret_file: {error}") from None
    if settings.tls is not None:
        try:
            return CertificateTls(Path(settings.tls).absolute(), roles=settings.tls_roles)
        except TlsError as error:
            raise TlsError(hide_secrets(f"tls: {error}")) from None
    return load_user_tls()


def read_environment() -> SecuritySettings:
    """Return the settings in the environment. An empty variable counts, because it is usually a failed substitution.

    Raises:
        TlsError: If a variable has the wrong type.
    """
    try:
        return build_from_environment(SecuritySettings, {}, "GOSSIPER_", is_read=SECURITY_KEYS.__contains__)
    except SettingsError as error:
        raise TlsError(str(error)) from None
