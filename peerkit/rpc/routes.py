"""Decides where a channel connects, and when a failed call is repeated on a new one. Both kinds of channel use it."""

import asyncio
import math
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc

from peerkit.host_addresses import is_ip_endpoint, join_endpoint, split_endpoint
from peerkit.rpc.failures import Cause, classify_failure, is_from_stopping_server
from peerkit.tls.credentials import Tls
from peerkit.tls.preflight import ATTEMPTS_MAX, Pin, find_addresses, verify_server

#: The time after which a host name is resolved again, although its addresses still work.
_ADDRESS_SECONDS_MAX: Final = 3_000.0
#: The number of connections on which a call looks for a server that is not stopping. A load balancer may repeat one.
_STOPPING_ATTEMPTS_MAX: Final = 4


@dataclass(slots=True)
class Route:
    """The addresses and the credentials of one channel."""

    endpoint: str
    """The ``host:port`` that the caller has named."""
    addresses: Sequence[str]
    """The ``ip:port`` of the servers. gRPC stays with the first that connects."""
    pin: Pin | None = None
    """The credentials, or None for plaintext."""
    expires_at: float = math.inf
    """The monotonic time until which the addresses of a host name are used."""
    has_connected: bool = False
    """Whether a server has replied on this route."""

    @property
    def certificates(self) -> tuple[bytes, ...]:
        """The pinned certificates, if there are any."""
        return self.pin.certificates if self.pin else ()

    @property
    def first_ip(self) -> str:
        """The IP address that gRPC tries first. It does not report the one with which it has stayed."""
        return split_endpoint(self.addresses[0])[0]

    @property
    def can_change(self) -> bool:
        """Whether a new route may have other addresses or certificates."""
        return self.expires_at < math.inf or bool(self.certificates)

    def is_current(self, tls: Tls | None) -> bool:
        """Return False if the addresses are old, or the credentials of either side are out of date."""
        if time.monotonic() > self.expires_at:
            return False
        return tls is None or self.pin is None or self.pin.is_current(tls)

    def open_channel(self, api: Any, options: Sequence[tuple[str, Any]]) -> Any:
        """Return a new channel of ``api``, which is the module ``grpc`` or ``grpc.aio``."""
        target = _format_target(self.addresses)
        if self.pin is None:  # A proxy may route by the host name.
            return api.insecure_channel(target, [*options, ("grpc.default_authority", self.endpoint)])
        credentials, pin_options = self.pin.make_credentials()
        return api.secure_channel(target, credentials, [*options, *pin_options])


def get_direct_route(tls: Tls | None, endpoint: str) -> Route | None:
    """Return the route for a first attempt to connect, or None if it needs :func:`find_route`."""
    if not is_ip_endpoint(endpoint) or (tls is not None and tls.checks_identities):
        return None
    return Route(endpoint, [endpoint], None if tls is None else Pin(tls.material, endpoint))


async def find_route(
    tls: Tls | None,
    endpoint: str,
    handshake_seconds: float,
    failed: Route | None = None,
    *,
    avoided_ip: str = "",
    aliases: Sequence[str] = (),
    accepted: asyncio.Event | None = None,
) -> Route:
    """Resolve ``endpoint``, and make a pre-flight if certificates need one or a failure needs an explanation.

    Args:
        tls: The credentials, or None for plaintext.
        endpoint: The ``host:port`` of the server.
        handshake_seconds: The deadline of the pre-flight. The lookup takes as long as the system needs.
        failed: The route on which the call has failed.
        avoided_ip: The address to try last. Successive routes thus start with each address in turn.
        aliases: Other host names that the certificate may have.
        accepted: An event that is set when the server has accepted the connection of the pre-flight.

    Returns:
        The route for a new channel.

    Raises:
        PreflightError: If the host cannot be resolved, or the pre-flight fails.
    """
    ips = await find_addresses(endpoint)
    if avoided_ip in ips:
        ips = sorted(ips, key=lambda ip: (ip <= avoided_ip, ip))  # A name server may shuffle them.
    expires_at = math.inf if is_ip_endpoint(endpoint) else time.monotonic() + _ADDRESS_SECONDS_MAX
    if tls is None or (failed is None and not tls.checks_identities):
        addresses = [join_endpoint(ip, split_endpoint(endpoint)[1]) for ip in ips]
        return Route(endpoint, addresses, None if tls is None else Pin(tls.material, endpoint), expires_at)
    failed_pin = None if failed is None or failed.has_connected else failed.pin
    pin = await verify_server(
        tls, endpoint, handshake_seconds, addresses=ips, aliases=aliases, failed_pin=failed_pin, accepted=accepted
    )
    return Route(endpoint, [pin.address], pin, expires_at)


def should_retry(route: Route, error: grpc.RpcError, attempt: int) -> bool:
    """Return True if a call may be repeated, and a new route may help. ``attempt`` counts from 0."""
    if is_from_stopping_server(error):
        return attempt + 1 < _STOPPING_ATTEMPTS_MAX
    failure = classify_failure(error.code(), error.details())
    if not failure.is_unsent:
        return False
    # With a secret, a pre-flight explains every failure but a refusal, which needs no explanation.
    if not route.can_change and (route.pin is None or failure.cause is Cause.REFUSED):
        return False
    return attempt == 0 or (attempt + 1 < ATTEMPTS_MAX and failure.cause is Cause.UNTRUSTED_CERTIFICATE)


def should_forget(error: grpc.RpcError, statuses: Collection[grpc.StatusCode]) -> bool:
    """Return True if a call has failed with one of ``statuses``. A keepalive timeout also counts as a deadline."""
    is_interrupted = classify_failure(error.code(), error.details()).cause is Cause.INTERRUPTED
    return error.code() in statuses or (is_interrupted and grpc.StatusCode.DEADLINE_EXCEEDED in statuses)


def _format_target(addresses: Sequence[str]) -> str:
    """Return the gRPC target URI for IP endpoints. It has one family, so IPv4 addresses may need an IPv6 form."""
    if not any(address.startswith("[") for address in addresses):
        return f"ipv4:{','.join(addresses)}"
    pairs = map(split_endpoint, addresses)
    mapped = [join_endpoint(ip if ":" in ip else f"::ffff:{ip}", port) for ip, port in pairs]
    return f"ipv6:{','.join(mapped)}".replace("%", "%25")
