"""Implements the gossip transport over an in-memory network. It uses the same codec as the gRPC transport."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from gossiper.core.endpoints import format_endpoint, parse_endpoint
from gossiper.core.messages import Reply, Request
from gossiper.errors import CONNECTION_REFUSED, LocalStateError, PeerProtocolError, TransportError
from gossiper.metrics import GossipMetrics
from gossiper.transport.base import PRESERVED_REASONS, TRANSIENT_REASONS, Handler, MessageCoder
from peerkit.rpc.fake_network import MemoryNetwork

#: The service name of gossip on the network. The method name is the kind of request, such as ``syn``.
SERVICE: Final = "gossip"
#: The first port to try when port 0 is requested.
FIRST_PORT: Final = 7000


class MemoryTransport:
    """A :class:`~gossiper.transport.base.Transport` over a ``MemoryNetwork``. It can be started only once."""

    def __init__(self, network: MemoryNetwork, endpoint: str, *, metrics: GossipMetrics | None = None) -> None:
        self._network = network
        self._endpoint = endpoint
        self._coder = MessageCoder(GossipMetrics() if metrics is None else metrics)
        self._started = False
        self._running = False

    async def start(self, handler: Handler) -> str:
        """Start serving, and return the endpoint. Port 0 picks the first free port from 7000 upward."""
        if self._started:
            raise LocalStateError("this transport has already been started; create a new one")
        host, port = parse_endpoint(self._endpoint)
        endpoint = format_endpoint(host, port or FIRST_PORT)
        while self._network.is_serving(endpoint, SERVICE):
            if port:
                raise LocalStateError(f"cannot listen on {endpoint}: the address is in use; choose another port")
            endpoint = format_endpoint(host, parse_endpoint(endpoint)[1] + 1)
        self._network.serve(endpoint, SERVICE, partial(self._coder.handle_request, handler))
        self._endpoint = endpoint
        self._started = self._running = True
        return endpoint

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        """Send ``request`` to ``peer`` and return the reply."""

        async def transmit(kind: str, data: bytes) -> bytes:
            if not self._running:
                raise TransportError("this node is not running", reason="unavailable", retriable=False)
            try:
                async with asyncio.timeout(timeout_seconds):
                    return await self._network.call(self._endpoint, peer, SERVICE, kind, data)
            except TimeoutError:
                raise TransportError(f"no reply from {peer} within {timeout_seconds:g} s", reason="deadline") from None
            except ConnectionRefusedError as error:
                raise TransportError(str(error), reason=CONNECTION_REFUSED) from None
            except ConnectionError as error:
                raise TransportError(str(error), reason="unavailable") from None
            except PeerProtocolError as error:
                raise _make_rejection_error(peer, error) from None

        return await self._coder.send(peer, request, transmit)

    async def disconnect(self, peer: str) -> None:
        """Do nothing, because the in-memory network has no connections."""

    async def stop(self, grace_seconds: float) -> None:  # noqa: ARG002 - required by the Transport protocol
        """Stop serving, and reset calls in progress immediately instead of waiting for them."""
        if self._running:
            self._running = False
            self._network.kill(self._endpoint)


def _make_rejection_error(peer: str, error: PeerProtocolError) -> TransportError:
    """Return the error that the sender sees for a rejection. Transient rejections are retriable."""
    reason = error.reason if error.reason in PRESERVED_REASONS else "refused"
    detail = f"{peer} rejected the request: {error.reason}: {error.detail}"
    return TransportError(detail, reason=reason, retriable=error.reason in TRANSIENT_REASONS)
