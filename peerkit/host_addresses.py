"""Resolves the host name of an endpoint as the system does.

gRPC has a DNS client of its own, which knows neither mDNS nor any other module of ``nsswitch.conf``. Choosing another
would affect the application's channels too, so gRPC is given only IP addresses.

While the name server fails or is slow, the last known addresses of a name are used, as in RFC 8767. Its outage would
otherwise cut off peers that are still reachable.
"""

import asyncio
import ipaddress
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

#: How long a lookup is awaited if the name has known addresses. A reply that comes later serves the next caller.
_REFRESH_SECONDS_MAX: Final = 1.0
#: The maximum number of names whose addresses are kept. The names of peers that are gone would fill the memory.
_KNOWN_HOSTS_MAX: Final = 4_096

_known_addresses: Final[dict[str, list[str]]] = {}


def is_ip_endpoint(endpoint: str) -> bool:
    """Return True if ``endpoint`` is an IP address with a port."""
    try:
        ipaddress.ip_address(split_endpoint(endpoint)[0])
    except ValueError:
        return False
    return True


def split_endpoint(endpoint: str) -> tuple[str, int]:
    """Return the host without brackets, and the port. Raise ``ValueError`` if there is no valid port."""
    host, _, port_text = endpoint.rpartition(":")
    if not port_text.isdecimal() or int(port_text) > 65_535:
        raise ValueError("the address must have the form host:port")
    return host.strip("[]"), int(port_text)


def join_endpoint(address: str, port: int) -> str:
    """Return the endpoint of an IP address and a port."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


async def resolve_endpoint(endpoint: str) -> list[str]:
    """Return the IP addresses of the host in ``endpoint``, in the system's order of preference.

    Raises:
        ValueError: If the endpoint is invalid, or its host cannot be resolved.
    """
    host, _ = split_endpoint(endpoint)
    if is_ip_endpoint(endpoint):
        return [str(ipaddress.ip_address(host))]
    result: Future[list[str]] = Future()
    result.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            result.set_result(_refresh_addresses(host))
        except (OSError, ValueError) as error:
            result.set_exception(ValueError(f"DNS resolution failed for {host}: {error}"))

    known = _known_addresses.get(host, [])
    # In the loop's executor, the lookups at a silent name server would block other work, a stop and the exit.
    threading.Thread(target=look_up, name="gossiper lookup", daemon=True).start()
    with suppress(TimeoutError):
        async with asyncio.timeout(_REFRESH_SECONDS_MAX if known else None):
            return await asyncio.wrap_future(result)
    return known


def _refresh_addresses(host: str) -> list[str]:
    """Return the current addresses of ``host``, or its known ones if the name server fails."""
    try:
        entries = socket.getaddrinfo(host, None, socket.AF_UNSPEC, socket.SOCK_STREAM)
    except socket.gaierror as error:
        if error.errno == socket.EAI_AGAIN and (known := _known_addresses.get(host)):
            return known
        _known_addresses.pop(host, None)
        raise
    if len(_known_addresses) >= _KNOWN_HOSTS_MAX:
        _known_addresses.clear()
    addresses = _known_addresses[host] = list(dict.fromkeys(_format_address(*address) for *_, address in entries))
    return addresses


def _format_address(ip: str, _port: int, _flow: int = 0, interface: int = 0) -> str:
    """Return an IP address with its interface, without which a link-local address of mDNS cannot be reached."""
    return f"{ip}%{interface}" if interface else ip
