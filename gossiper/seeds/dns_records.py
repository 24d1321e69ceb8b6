"""Seed discovery through DNS, from the addresses of a name or from the targets of its SRV records.

This module uses dnspython because ``getaddrinfo`` does not support SRV records, has no timeout and blocks a thread.
Results are sorted, so that round-robin DNS does not change the seed list.
"""

import asyncio
import ipaddress
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import dns.name
from dns.asyncresolver import Resolver
from dns.exception import DNSException
from dns.resolver import NXDOMAIN, LifetimeTimeout, NoAnswer

from gossiper.core.model.endpoints import format_endpoint
from gossiper.errors import SeedError

#: The timeout for resolving one name, including retries and all SRV targets. Most stub resolvers use the same value.
DNS_TIMEOUT_SECONDS: Final = 5.0
#: The number of query attempts within the timeout, to tolerate lost datagrams.
_QUERY_ATTEMPTS: Final = 5
#: The number of those attempts for which an AAAA query is awaited.
_IPV6_ATTEMPTS: Final = 2
#: The maximum number of targets for one SRV name. Each target requires two queries.
SRV_TARGETS_MAX: Final = 512
#: The maximum number of concurrent lookups for one SRV name. A name server may treat a larger burst as an attack.
_CONCURRENT_LOOKUPS_MAX: Final = 16


async def look_up(name: str, port: int | None) -> dict[str, tuple[str, ...]]:
    """Return the endpoints for ``name`` from its A and AAAA records, or from its SRV records if ``port`` is None.

    Each endpoint is mapped to the host names that its certificate may have: ``name``, or the SRV target and domain.
    Names without a trailing dot are also tried with the system's search domains.

    Raises:
        SeedError: The name or one of its targets could not be resolved within the timeout.
    """
    try:
        # dnspython measures its timeout with the wall clock, which can jump. Give it a longer one and enforce ours.
        async with asyncio.timeout(DNS_TIMEOUT_SECONDS):
            resolver = Resolver()
            resolver.lifetime = 2 * DNS_TIMEOUT_SECONDS
            resolver.timeout = DNS_TIMEOUT_SECONDS / _QUERY_ATTEMPTS
            if port is None:
                return await _resolve_srv(resolver, name)
            addresses = await _search(resolver, name, _resolve_addresses)
            return {format_endpoint(address, port): (name.removesuffix("."),) for address in addresses}
    except TimeoutError:
        raise SeedError(f"no response from the name server within {DNS_TIMEOUT_SECONDS:g} s") from None
    except (DNSException, OSError) as error:
        raise SeedError(_describe_error(error)) from None


async def _search[T](resolver: Resolver, name: str, query: Callable[[Resolver, dns.name.Name], Awaitable[T]]) -> T:
    """Return the first answer for a name in the search list. As in the system's resolver, no error ends the search."""
    errors: list[Exception] = []
    for candidate in _list_candidates(resolver, dns.name.from_text(name, None)):
        try:
            return await query(resolver, candidate)
        except (DNSException, SeedError) as error:
            errors.append(error)
    raise min(errors, key=lambda error: isinstance(error, NXDOMAIN))


def _list_candidates(resolver: Resolver, name: dns.name.Name) -> list[dns.name.Name]:
    """Return the absolute names to try, in the order of ``resolv.conf``."""
    if name.is_absolute():
        return [name]
    itself, domains = name + dns.name.root, resolver.search or [resolver.domain]
    others = [name + domain for domain in domains if domain != dns.name.root]
    return [itself, *others] if len(name) > (1 if resolver.ndots is None else resolver.ndots) else [*others, itself]


async def _resolve_addresses(resolver: Resolver, name: dns.name.Name) -> list[str]:
    """Return the sorted addresses of an absolute name, or raise the reason why it has none."""

    async def query(kind: str) -> list[str] | DNSException:
        try:
            return [record.address for record in await resolver.resolve(name, kind, raise_on_no_answer=False)]
        except DNSException as error:
            return error

    results = [await query("A")]
    if not isinstance(results[0], NXDOMAIN):
        with suppress(TimeoutError):  # Some servers reject or ignore every AAAA query (RFC 4074).
            async with asyncio.timeout(_IPV6_ATTEMPTS * resolver.timeout):
                results.append(await query("AAAA"))
    addresses = {ipaddress.ip_address(text) for result in results if isinstance(result, list) for text in result}
    if not addresses:
        errors = (result for result in results if isinstance(result, DNSException))
        raise next(errors, SeedError("the name has neither A nor AAAA records"))
    return [str(address) for address in sorted(addresses, key=lambda a: (a.version, int(a)))]


async def _resolve_srv(resolver: Resolver, name: str) -> dict[str, tuple[str, ...]]:
    """Return the endpoints in the SRV records of ``name``, ordered by priority and then by weight."""
    answer = await _search(resolver, name, lambda _, candidate: resolver.resolve(candidate, "SRV"))
    records = sorted(answer, key=lambda record: (record.priority, -record.weight, record.target, record.port))
    targets: list[dns.name.Name] = list(dict.fromkeys(record.target for record in records))
    if len(targets) > SRV_TARGETS_MAX:
        raise SeedError(f"the SRV records have {len(targets)} targets, but at most {SRV_TARGETS_MAX} are allowed")
    if dns.name.root in targets:
        raise SeedError("the SRV record marks the service as unavailable (target '.')")
    if any(record.port == 0 for record in records):
        raise SeedError("an SRV target has port 0; expected a port from 1 to 65535")
    semaphore = asyncio.Semaphore(_CONCURRENT_LOOKUPS_MAX)

    async def resolve_target(target: dns.name.Name) -> list[str] | SeedError:
        async with semaphore:
            try:
                return await _resolve_addresses(resolver, target)
            except (DNSException, OSError, SeedError) as error:
                return SeedError(f"target {target}: {_describe_error(error)}")

    endpoints: dict[str, tuple[str, ...]] = {}
    domain = name.split(".", 2)[2].removesuffix(".")
    answers = dict(zip(targets, await asyncio.gather(*map(resolve_target, targets)), strict=True))
    for record in records:
        result = answers[record.target]
        if isinstance(result, SeedError):
            raise result
        for address in result:
            endpoint = format_endpoint(address, record.port)
            endpoints[endpoint] = (*endpoints.get(endpoint, (domain,)), record.target.to_text(omit_final_dot=True))
    return endpoints


def _describe_error(error: Exception) -> str:
    """Return a short, single-line description of a DNS error."""
    if isinstance(error, LifetimeTimeout):
        return "the query timed out"
    if isinstance(error, NXDOMAIN):
        return "the name does not exist (NXDOMAIN)"
    if isinstance(error, NoAnswer):
        return "the name has no SRV record"
    return " ".join(str(error).split()) or type(error).__name__
