"""Decides which ``Host`` headers an HTTP server accepts, which protects it against DNS rebinding.

In a DNS rebinding attack, a web site points its own name at a private address. The browser then lets the site read
from the server at that address, but it still sends the site's name as ``Host``. An IP address cannot be rebound. Any
name can, even one without a dot, because of search domains and multicast name resolution.
"""

import ipaddress
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

_NAME: Final = r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*"
_PATTERN_SYNTAX: Final = re.compile(rf"(?:\*\.)?{_NAME}\.?", re.IGNORECASE | re.ASCII)
_HEADER_SYNTAX: Final = re.compile(rf"(?:\[(?P<ipv6>[^\]]+)\]|(?P<name>{_NAME})\.?)(?::\d*)?", re.IGNORECASE | re.ASCII)


def check_host_patterns(patterns: Iterable[str]) -> None:
    """Check that each of ``patterns`` is a host name, or ``*.`` followed by a domain.

    Raises:
        ValueError: A pattern has another form.
    """
    for pattern in patterns:
        if not _PATTERN_SYNTAX.fullmatch(pattern):
            raise ValueError(
                f"expected a name such as db.example.com or *.example.com, without a port, got {pattern!r}"
            )


def is_allowed_host(header: str, patterns: Iterable[str]) -> bool:
    """Return True if a ``Host`` header names an IP address, ``localhost``, or a host that matches one of ``patterns``.

    The pattern ``*.example.com`` matches every name below that domain. An empty header is allowed, because browsers
    always send one and the health checks of some load balancers do not.
    """
    if (match := _HEADER_SYNTAX.fullmatch(header)) is None:
        return not header
    with suppress(ValueError):
        ipaddress.ip_address(match["ipv6"] or match["name"])
        return True
    name = (match["name"] or "").lower()
    return bool(name) and any(
        name.endswith(pattern[1:]) if pattern.startswith("*.") else name == pattern
        for pattern in ("localhost", *(pattern.lower().removesuffix(".") for pattern in patterns))
    )
