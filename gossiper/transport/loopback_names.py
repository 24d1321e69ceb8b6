"""Finds a member whose host name resolves only to loopback, as Debian's does, although its seeds are on other hosts.

No other host can reach such a member, and it calls none, so it would found a cluster of its own and lead it.
"""

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from gossiper.errors import LocalStateError
from peerkit.logs import get_logger
from peerkit.rpc.servers import ListenError, resolve_listen_host
from peerkit.tls.credentials import is_loopback
lazy from gossiper.seeds import Seeds

logger = get_logger(__name__)

#: How long a start waits for the addresses of the seeds. A seed that is found later causes only a warning.
_LOOKUP_SECONDS_MAX: Final = 5.0
_MESSAGE: Final = (
    "this member's host name %s resolves only to loopback (%s), so other hosts such as the seed %s "
    "%s reach it; correct /etc/hosts, or use an IP address in listen and advertise"
)


async def reject_loopback_name(listen: str, seeds: Seeds) -> None:
    """Raise ``LocalStateError`` if ``listen`` has such a name, and a seed certainly is on another host."""
    for name, own_ips in (await _find_loopback_names([listen])).items():
        with suppress(TimeoutError):
            async with asyncio.timeout(_LOOKUP_SECONDS_MAX):
                hosts = _list_hosts((await seeds.reload()).seeds)
                for host, ips in zip(hosts, await asyncio.gather(*map(_resolve, hosts)), strict=True):
                    if ips and not any(map(_is_local, ips)):
                        raise LocalStateError(_MESSAGE % (name, ", ".join(own_ips), host, "cannot"))


async def warn_of_loopback_name(addresses: Sequence[str], get_seeds: Callable[[], Sequence[str]]) -> None:
    """Warn once if one of ``addresses`` has such a name, and a seed may be on another host."""
    names = await _find_loopback_names(addresses)
    checked_hosts = set(_list_hosts(addresses))
    while names:  # Seeds from a file or from DNS can appear at any time.
        for host in _list_hosts(get_seeds()):
            if host not in checked_hosts and not any(map(_is_local, await _resolve(host))):
                name = min(names)
                logger.warning(_MESSAGE, name, ", ".join(names[name]), host, "may be unable to")
                return
            checked_hosts.add(host)
        await asyncio.sleep(1.0)


async def _find_loopback_names(addresses: Sequence[str]) -> dict[str, list[str]]:
    """Return the IP addresses of each name in ``addresses`` that resolves only to loopback."""
    resolved = {host: await _resolve(host) for host in _list_hosts(addresses)}
    return {host: ips for host, ips in resolved.items() if ips and all(map(is_loopback, ips))}


def _list_hosts(addresses: Sequence[str]) -> list[str]:
    """Return the distinct hosts in ``addresses``, except ``localhost`` and loopback addresses."""
    hosts = {address.rpartition(":")[0].strip("[]").lower() for address in addresses}
    return sorted(host for host in hosts if not is_loopback(host))


async def _resolve(host: str) -> list[str]:
    try:
        return await resolve_listen_host(host, 0)
    except ListenError:
        return []


def _is_local(ip: str) -> bool:
    """Return whether an IP address belongs to this host."""
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((ip, 0))
        return True
    return is_loopback(ip)
