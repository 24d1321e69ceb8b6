"""Validates database URLs, and keeps their passwords out of messages.

A password that is not percent-encoded can end up anywhere in a parsed URL. The parts of a URL are therefore passed to
a driver, or displayed, only if the whole URL matches a strict grammar.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote, unquote_plus, urlsplit

from gossiper_tools.tablediff.errors import DatabaseError

_HIDDEN: Final = "***"
_SUPPORTED_URL: Final = re.compile(r"((postgresql|postgres|mysql|mariadb|sqlite)(?:\+\w+)?://)(.*)", re.DOTALL)
_ANY_SCHEME: Final = re.compile(r"(?:jdbc:)?[A-Za-z][A-Za-z0-9+]*://")
_PARTS: Final = re.compile(r"(?:([^/?#]*)@)?([^/?]*)([^?]*)(?:\?(.*))?", re.DOTALL)
_HOST: Final = r"(?:\[[\w:.%]+\]|(?:[\w.~-]|%[0-9A-Fa-f]{2})*)(?::[0-9]{0,5})?"
_HOSTS: Final = re.compile(rf"{_HOST}(?:,{_HOST})*")
_PLAIN_TEXT: Final = re.compile(r"(?:[\w ./~,@$+-]|%(?:20|2[Ff]|40))*")
_SECRET_WORD: Final = r"(?:pass|pwd|secret|token|scram_\w+_key)"  # noqa: S105 - This matches parameter names.
_SECRET_NAME: Final = re.compile(rf"{_SECRET_WORD}(?!file)", re.IGNORECASE)
_SECRET_ASSIGNMENT: Final = re.compile(rf"{_SECRET_WORD}(?:word|wd|phrase)?\d?\s*=", re.IGNORECASE)
#: Control characters, which urlsplit drops, and the surrogates that stand for undecodable bytes in an argument.
_UNPRINTABLE: Final = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")
#: The parameters that identify a database. No others are displayed.
_DISPLAYED_PARAMETERS: Final = frozenset(("host", "hostaddr", "port", "unix_socket", "dbname", "database", "service"))
#: The parameters of libpq and PyMySQL. Any other name that follows a password may be the rest of that password.
_KNOWN_PARAMETER: Final = re.compile(
    r"""host|hostaddr|port|unix_socket|dbname|database|db|service|user|password|passwd|passfile|options|charset
    |collation|client_encoding|(fallback_)?application_name|program_name|(connect|read|write|tcp_user)_timeout
    |keepalives(_idle|_interval|_count)?|channel_binding|require_auth|requirepeer|krbsrvname|replication|sql_mode
    |ssl(mode|cert|certmode|key|password|rootcert|crl|crldir|sni|compression|negotiation)|gss(encmode|lib|delegation)
    |ssl_(ca|cert|key|key_password|disabled|verify_cert|verify_identity)|(ssl_)?(min|max)_protocol_version
    |target_session_attrs|load_balance_hosts|oauth_(issuer|client_id|client_secret|scope)|scram_(client|server)_key
    |init_command|read_default_(file|group)|bind_address|max_allowed_packet|server_public_key""",
    re.VERBOSE,
)
#: The length from which a password that is not a plain word is assumed not to occur in a message by chance.
_DISTINCTIVE_LENGTH_MIN: Final = 6
#: The length from which a fragment of a malformed URL is removed from a message even where it is not quoted.
_FRAGMENT_LENGTH_MIN: Final = 4

_NEEDS_ENCODING: Final = (
    "invalid URL: percent-encode the special characters in the user name and password"
    " (/ as %2F, ? as %3F, # as %23, @ as %40, & as %26, % as %25, [ as %5B, a space as %20)"
)


class _InvalidUrlError(Exception):
    """A URL does not match the grammar. The message contains no part of the URL."""


@dataclass(frozen=True, slots=True)
class _ValidUrl:
    display_name: str
    passwords: tuple[str, ...]


def validate_url(url: str) -> None:
    """Check that ``url`` is supported, and that no driver can take a part of its password for something else.

    Raises:
        DatabaseError: The scheme is not supported, or the URL is malformed or ambiguous.
    """
    try:
        _parse(url)
    except _InvalidUrlError as error:
        raise DatabaseError(f"{strip_password(url)}: {error}") from None


def strip_password(url: str) -> str:
    """Return a name for ``url`` that is safe to display. Any string is accepted."""
    try:
        return _parse(url).display_name
    except _InvalidUrlError:
        pass
    if re.fullmatch(rf"(?:sqlite://{_HOST}/)?[\w./~-]+", url):  # A file, local or remote.
        return url
    scheme = match[0] if (match := _ANY_SCHEME.match(url)) else ""
    # Without parameters, a password can only come before the last @.
    if _SUPPORTED_URL.match(url) and "=" not in unquote(url) and (tail := re.search(rf"@{_HOST}/[\w.-]*\Z", url)):
        return f"{scheme}{_HIDDEN}{tail[0]}"
    return f"{scheme}{_HIDDEN}"


def redact(message: str, url: str) -> str:
    """Return a driver's ``message`` without the password of ``url`` or any fragment of it.

    A driver has no reason to repeat the password of a valid URL by itself. A password such as ``postgres`` is therefore
    removed only where it appears as a password: masking it elsewhere would garble the message and give it away.
    """
    display_name = strip_password(url)
    if url:
        message = message.replace(url, display_name)
    message = re.sub(r"(codec can't \w+code) .*? in position [\d-]+", r"\1 a character", message)
    try:
        passwords = _parse(url).passwords
    except _InvalidUrlError:
        return _redact_fragments(message, url, display_name)
    forms = {form for text in passwords for form in (text, unquote(text), unquote_plus(text)) if form}
    for form in sorted(forms, key=len, reverse=True):
        message = message.replace(f":{form}@", "@")
        message = re.sub(rf"(?i)({_SECRET_ASSIGNMENT.pattern}\s*'?){re.escape(form)}", rf"\1{_HIDDEN}", message)
        is_word = re.fullmatch(r"[A-Za-z][a-z]{0,13}", form)
        if len(form) >= _DISTINCTIVE_LENGTH_MIN and not is_word and form not in display_name:
            message = message.replace(form, _HIDDEN)
    return message


def _redact_fragments(message: str, url: str, display_name: str) -> str:
    """Remove all that a driver may have copied from a malformed URL: the quoted text, and the URL's longer words."""
    message = re.sub(r"""(?s)(?<!\w)(["']).*["']""", rf"\1{_HIDDEN}\1", message)
    words = set(re.findall(r"\w+", f"{url} {unquote(url)}".lower()))
    words -= {"host", "port", "user", "password", *re.findall(r"\w+", display_name.lower())}
    return re.sub(
        r"\w+",
        lambda word: _HIDDEN if len(word[0]) >= _FRAGMENT_LENGTH_MIN and word[0].lower() in words else word[0],
        message,
    )


def _parse(url: str) -> _ValidUrl:
    match = _SUPPORTED_URL.fullmatch(url)
    if match is None:
        raise _InvalidUrlError("unsupported database URL: expected postgresql://, mysql:// or sqlite:///")
    prefix, scheme, rest = match.groups()
    if scheme == "sqlite":
        return _parse_sqlite(prefix, rest)
    parts = _PARTS.fullmatch(rest)
    if parts is None or _UNPRINTABLE.search(rest):
        raise _InvalidUrlError(_NEEDS_ENCODING)
    credentials, hosts, path, query = parts.groups("")
    user, _, password = credentials.partition(":")
    if "@" in path and (not credentials or ":" in rest.rpartition("@")[0]):
        raise _InvalidUrlError(_NEEDS_ENCODING)
    parameters = _parse_parameters(query)
    if not _HOSTS.fullmatch(hosts):
        raise _InvalidUrlError(_NEEDS_ENCODING if "@" in hosts + query else "invalid URL: malformed host or port")
    public_values = [value for name, value in parameters if not _SECRET_NAME.search(name)]
    if any(_SECRET_ASSIGNMENT.search(unquote(text)) for text in (user, hosts, path, *public_values)):
        raise _InvalidUrlError("invalid URL: parameters must follow a ? and be separated by &")
    passwords = (password, *(value for name, value in parameters if _SECRET_NAME.search(name)))
    if scheme in {"mysql", "mariadb"}:
        is_readable = _is_readable_by_urlsplit(rest)
    else:
        # libpq ends the credentials at the first @ that comes before any slash, even in the query.
        has_stray_at = "@" in credentials or (not credentials and not path and "@" in query)
        is_readable = not has_stray_at and all(map(_is_decodable_by_libpq, (user, *passwords)))
    if not is_readable:
        raise _InvalidUrlError(_NEEDS_ENCODING)
    shown_user = f"{user if _PLAIN_TEXT.fullmatch(user) else _HIDDEN}@" if user else ""
    return _ValidUrl(f"{prefix}{shown_user}{hosts}{path}{_format_parameters(parameters)}", passwords)


def _parse_sqlite(prefix: str, path: str) -> _ValidUrl:
    if path and not path.startswith("/"):
        raise _InvalidUrlError(
            "remote SQLite files are not supported; use sqlite3_rsync to sync a file on another"
            " machine, or specify a local file as sqlite:///relative.db or sqlite:////absolute.db"
        )
    if _SECRET_ASSIGNMENT.search(unquote(path)) or re.search(r"\?.*=", path):
        raise _InvalidUrlError("invalid URL: an SQLite URL takes no parameters")
    return _ValidUrl(prefix + path, ())


def _parse_parameters(query: str) -> list[tuple[str, str]]:
    """Return the decoded name and the raw value of each parameter.

    Raises:
        _InvalidUrlError: A parameter may be a fragment of a password.
    """
    parameters: list[tuple[str, str]] = []
    pairs = query.removesuffix("&").split("&") if query else []
    # Whatever comes before an @ may be the end of the credentials.
    last_at_index = max((index for index, pair in enumerate(pairs) if "@" in pair), default=-1)
    follows_password = False
    for index, pair in enumerate(pairs):
        raw_name, separator, value = pair.partition("=")
        name = unquote(raw_name)
        is_known = separator and _KNOWN_PARAMETER.fullmatch(name)
        if not is_known and index <= last_at_index:
            raise _InvalidUrlError(_NEEDS_ENCODING)
        if not is_known and follows_password:
            raise _InvalidUrlError("invalid URL: unknown parameter after the password; write & in a password as %26")
        if not separator or not re.fullmatch(r"[\w.-]+", name):
            raise _InvalidUrlError("invalid URL: expected parameters of the form name=value")
        follows_password = follows_password or bool(_SECRET_NAME.search(name))
        parameters.append((name, value))
    return parameters


def _format_parameters(parameters: list[tuple[str, str]]) -> str:
    shown = []
    for name, value in parameters:
        if _SECRET_NAME.search(name):
            break
        if name in _DISPLAYED_PARAMETERS and _PLAIN_TEXT.fullmatch(value):
            shown.append(f"{name}={value}")
    return f"?{'&'.join(shown)}" if shown else ""


def _is_readable_by_urlsplit(rest: str) -> bool:
    try:
        urlsplit(f"//{rest}")
    except ValueError:
        return False
    return "#" not in rest


def _is_decodable_by_libpq(text: str) -> bool:
    try:
        unquote(text, errors="strict")
    except UnicodeDecodeError:
        return False
    return not re.search(r" |%00|%(?![0-9A-Fa-f]{2})", text)
