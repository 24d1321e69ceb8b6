"""The in-process twin of the gRPC transport: real bytes through the real codec, over an in-memory network."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from gossiper.core.endpoints import format_endpoint, parse_endpoint
from gossiper.core.messages import Reply, Request
from gossiper.errors import CONNECTION_REFUSED, LocalStateError, PeerProtocolError, TransportError
from gossiper.metrics import GossipMetrics
from gossiper.transport.base import PASSING_REASONS, TOLD_REASONS, Handler, MessageCoder
from peerkit.rpc.fake_network import MemoryNetwork

#: The name of gossip on the network; a message's method is its kind, such as ``syn``.
SERVICE: Final = "gossip"
#: The first port given to whoever asks for port 0.
PORT_FIRST: Final = 7000


class MemoryTransport:
    """A :class:`~gossiper.transport.base.Transport` over a :class:`~peerkit.rpc.fake_network.MemoryNetwork`. It starts once."""

    def __init__(self, network: MemoryNetwork, endpoint: str, *, metrics: GossipMetrics | None = None) -> None:
        self._network = network
        self._endpoint = endpoint
        self._coder = MessageCoder(GossipMetrics() if metrics is None else metrics)
        self._started = False
        self._running = False

    async def start(self, handler: Handler) -> str:
        """See ``Transport.start``; port 0 takes the first free one from 7000 on."""
        if self._started:
            raise LocalStateError("a transport starts once; make a new one")
        host, port = parse_endpoint(self._endpoint)
        endpoint = format_endpoint(host, port or PORT_FIRST)
        while self._network.serves(endpoint, SERVICE):
            if port:
                raise LocalStateError(f"cannot listen on {endpoint}: the address is in use; choose another port")
            endpoint = format_endpoint(host, parse_endpoint(endpoint)[1] + 1)
        self._network.serve(endpoint, SERVICE, partial(self._coder.answer, handler))
        self._endpoint = endpoint
        self._started = self._running = True
        return endpoint

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        """See ``Transport.send``."""

        async def carry(kind: str, data: bytes) -> bytes:
            if not self._running:
                raise TransportError("this node is not running", reason="unavailable", retriable=False)
            try:
                async with asyncio.timeout(timeout_seconds):
                    return await self._network.call(self._endpoint, peer, SERVICE, kind, data)
            except TimeoutError:
                raise TransportError(f"{peer}: no answer in {timeout_seconds:g} s", reason="deadline") from None
            except ConnectionRefusedError as error:
                raise TransportError(str(error), reason=CONNECTION_REFUSED) from None
            except ConnectionError as error:
                raise TransportError(str(error), reason="unavailable") from None
            except PeerProtocolError as error:
                raise _refused(peer, error) from None

        return await self._coder.send(peer, request, carry)

    async def disconnect(self, peer: str) -> None:
        """See ``Transport.disconnect``: there are no connections."""

    async def stop(self, grace_seconds: float) -> None:  # noqa: ARG002 - of the Protocol
        """See ``Transport.stop``, but calls under way are reset at once."""
        if self._running:
            self._running = False
            self._network.kill(self._endpoint)


def _refused(peer: str, error: PeerProtocolError) -> TransportError:
    """What a sender is told of a refusal: some pass by themselves."""
    reason = error.reason if error.reason in TOLD_REASONS else "refused"
    return TransportError(
        f"{peer} refused: {error.reason}: {error.detail}", reason=reason, retriable=error.reason in PASSING_REASONS
    )
