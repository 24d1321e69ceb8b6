"""Parsing and canonical formatting of endpoints, such as ``10.0.0.1:7000``, ``[::1]:7000`` or ``node-1.example:7000``.

The canonical form is used wherever endpoints are compared, sorted, hashed or sent.
"""

import ipaddress
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from peerkit.port_ranges import collapse_port_ranges

#: The longest host name that DNS allows (RFC 1035), plus brackets, a colon and a port.
ENDPOINT_LENGTH_MAX: Final = 253 + 8
#: The syntax of a host name. Underscores are allowed because Docker gives services names such as ``stack_app``.
_HOST_NAME_PATTERN: Final = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)(\.(?!-)[a-z0-9_-]{1,63}(?<!-))*")


def parse_endpoint(text: str) -> tuple[str, int]:
    """Return the canonical host, without brackets, and the port of a ``host:port`` string.

    Raises:
        ValueError: If ``text`` is not a valid endpoint.
    """
    if len(text) > ENDPOINT_LENGTH_MAX:
        raise ValueError(f"endpoint is too long: expected at most {ENDPOINT_LENGTH_MAX} characters, got {len(text)}")
    host, colon, port_text = text.rpartition(":")
    if not colon or not host:
        raise ValueError(f"invalid endpoint {text!r}: expected host:port")
    if not is_port(port_text) or len(port_text) > 5:
        raise ValueError(f"invalid endpoint {text!r}: port {port_text!r} is not a number from 0 to 65535")
    return _canonical_host(host, text), int(port_text)


def _canonical_host(host: str, text: str) -> str:
    if "://" in host:
        raise ValueError(f"invalid endpoint {text!r}: expected host:port, without a scheme")
    if re.search(r":\d+(-\d+)?[\s,;|]", host):
        advice = "use a list in code and in TOML, one line for each in a seed file, and commas elsewhere"
        raise ValueError(f"invalid endpoint {text!r}: several endpoints have the wrong separator; {advice}")
    if host.startswith("[") and host.endswith("]"):
        if "%" in host:
            raise ValueError(
                f"invalid endpoint {text!r}: a zone such as %eth0 is only valid on one machine; "
                "use an address without a zone"
            )
        try:
            return ipaddress.IPv6Address(host[1:-1]).compressed
        except ValueError:
            raise ValueError(f"invalid endpoint {text!r}: {host!r} is not an IPv6 address") from None
    if ":" in host:
        raise ValueError(f"invalid endpoint {text!r}: an IPv6 address must be in brackets, as in [::1]:7000")
    if host.replace(".", "").isdigit():
        try:
            return str(ipaddress.IPv4Address(host))
        except ValueError:
            raise ValueError(f"invalid endpoint {text!r}: {host!r} is not an IPv4 address") from None
    name = host.lower()
    if len(name) > 253 or not _HOST_NAME_PATTERN.fullmatch(name):
        raise ValueError(f"invalid endpoint {text!r}: {host!r} is not a host name")
    return name


def is_port(text: str) -> bool:
    """Return True if ``text`` is a bare port number."""
    return text.isascii() and text.isdigit() and int(text[:6]) <= 65535


class Networks:
    """An allowlist of the addresses that members may have. Test an endpoint with ``endpoint in networks``.

    Args:
        names: Networks such as ``10.0.0.0/8``, single addresses, and host names. A host name includes its subdomains,
            so ``shop.internal`` allows ``db-1.shop.internal``. An empty list allows every address.

    Raises:
        ValueError: If an entry is not a valid network, address or host name.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._networks: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []
        self._hosts: list[str] = []
        for name in names:
            try:
                self._networks.append(ipaddress.ip_network(name))
            except ValueError as error:
                if "/" in name or not _HOST_NAME_PATTERN.fullmatch(name.lower()):
                    raise ValueError(
                        f"invalid network {name!r}: expected a network such as 10.0.0.0/8 or a host name ({error})"
                    ) from None
                self._hosts.append(name.lower())

    def __contains__(self, endpoint: str) -> bool:
        """Return True if the ``host:port`` endpoint is allowed."""
        if not self._networks and not self._hosts:
            return True
        host = parse_endpoint(endpoint)[0]
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            return any(f".{host}".endswith(f".{name}") for name in self._hosts)
        return any(address in network for network in self._networks)


#: The networks and host names that are only reachable from the local machine.
LOOPBACK: Final = ("127.0.0.0/8", "::1", "localhost")


def format_endpoint(host: str, port: int) -> str:
    """Join a canonical ``host`` and a ``port`` into an endpoint, adding brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def expand_port_range(text: str) -> tuple[str, ...]:
    """Return the endpoints in ``host:port`` or ``host:first-last``, in ascending port order.

    For example, ``10.0.0.1:7000-7002`` expands to three endpoints.

    Raises:
        ValueError: If ``text`` is not a valid endpoint or port range.
    """
    first_port_text, dash, last_port_text = text.rpartition(":")[2].partition("-")
    host, port = parse_endpoint(text.removesuffix(dash + last_port_text))
    last_port = parse_endpoint(f"h:{last_port_text}")[1] if dash else port
    if dash and not 0 < port <= last_port:
        raise ValueError(
            f"invalid port range {text!r}: expected 0 < first <= last, got {first_port_text} and {last_port_text}"
        )
    return tuple(format_endpoint(host, number) for number in range(port, last_port + 1))


def format_port_ranges(endpoints: Iterable[str]) -> str:
    """Return a sorted list of ``endpoints`` for a message, with consecutive ports as ``host:first-last``."""
    addresses = sorted(set(map(parse_endpoint, endpoints)))
    return ", ".join(collapse_port_ranges(format_endpoint(host, port) for host, port in addresses))


@lru_cache(maxsize=1_024)  # Every lookup of a member checks its argument, and parsing an address is slow.
def canonical_endpoint(text: str) -> str:
    """Return the canonical form of the endpoint ``text``.

    Raises:
        ValueError: If ``text`` is not a valid endpoint.
    """
    return format_endpoint(*parse_endpoint(text))
