"""Defines the transport protocol for gossip, and the message handling that all transports share.

A transport carries only bytes. :class:`MessageCoder` encodes and decodes them, enforces the size limits, counts all
messages and rejects invalid ones. A misconfigured peer repeats its message every second, so each kind of rejection is
logged only once a minute.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, Protocol

from gossiper import limits
from gossiper.core.endpoints import parse_endpoint
from gossiper.core.messages import Reply, Request
from gossiper.errors import NotRunningError, PeerProtocolError, TransportError
from gossiper.metrics import GossipMetrics
from gossiper.wire import codec
from peerkit.logs import LogLimiter, get_logger

if TYPE_CHECKING:  # The in-memory transport must not import gRPC.
    from peerkit.tls.credentials import Identity

logger = get_logger(__name__)

#: The log level for each transient rejection reason. These occur when the node is starting or stopping, a host name
#: resolves to the sender itself, or the message was meant for the previous node at this address.
TRANSIENT_REASONS: Final = MappingProxyType(
    {"not_running": logging.INFO, "came_back": logging.DEBUG, "wrong_receiver": logging.INFO}
)
#: The rejection reasons that the sender's ``TransportError`` preserves. All others become "refused".
PRESERVED_REASONS: Final = frozenset({"too_large", "wrong_receiver"})


class Handler(Protocol):
    """A callback that handles requests from peers."""

    def __call__(self, request: Request) -> Reply:
        """Return the reply to one request, without blocking.

        Raises:
            PeerProtocolError: If the request is rejected, in which case none of it was applied. The transport sends
                the reason to the peer.
        """
        ...


class Transport(Protocol):
    """The interface for receiving requests from peers and sending requests to them."""

    async def start(self, handler: Handler) -> str:
        """Start listening, and pass each incoming request to ``handler``.

        Returns:
            The canonical endpoint that was bound. It contains the actual port if port 0 was requested.

        Raises:
            LocalStateError: If the transport cannot listen, for example because the port is in use.
        """
        ...

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        """Send ``request`` to the endpoint ``peer``.

        Returns:
            The peer's reply.

        Raises:
            TransportError: If the request fails or times out. Its ``reason`` is ``deadline``, ``unavailable``,
                ``connection_refused``, ``refused`` (the peer rejected the request), ``wrong_receiver``, ``malformed``
                or ``too_large``.
        """
        ...

    async def disconnect(self, peer: str) -> None:
        """Drop the connection to ``peer``, so that the next request reconnects."""
        ...

    async def stop(self, grace_seconds: float) -> None:
        """Stop listening, give calls in progress ``grace_seconds`` to finish, and close all channels. Idempotent."""
        ...


class MessageCoder:
    """The layer that encodes, decodes and counts the incoming and outgoing messages of one node."""

    def __init__(self, metrics: GossipMetrics) -> None:
        self._metrics = metrics
        self._log_limiter = LogLimiter(_get_loop_time)

    async def send(self, peer: str, request: Request, transmit: Callable[[str, bytes], Awaitable[bytes]]) -> Reply:
        """Encode ``request``, send it by calling ``transmit(kind, data)``, and decode the reply.

        Returns:
            The peer's reply.

        Raises:
            TransportError: In the same cases as :meth:`Transport.send`. The failure is counted in the metrics.
        """
        try:
            return await self._send(peer, request, transmit)
        except TransportError as error:
            self._metrics.increment("gossiper_send_failures_total", reason=error.reason)
            raise

    async def _send(self, peer: str, request: Request, transmit: Callable[[str, bytes], Awaitable[bytes]]) -> Reply:
        data = codec.encode(request)
        if len(data) > limits.MESSAGE_BYTES_MAX:
            detail = f"the message to {peer} has {len(data)} bytes, but the limit is {limits.MESSAGE_BYTES_MAX}"
            raise TransportError(detail, reason="too_large", retriable=False)
        kind = codec.KINDS[type(request)]
        self._metrics.count_message(kind, codec.get_form_label(request), "sent", len(data))
        reply_data = await transmit(kind, data)
        try:
            reply = codec.decode_reply_to(request, reply_data)
        except PeerProtocolError as error:
            self._metrics.increment("gossiper_refused_total", reason=error.reason)
            raise TransportError(f"invalid reply from {peer}: {error}", reason="malformed", retriable=False) from error
        self._metrics.count_message(codec.KINDS[type(reply)], codec.get_form_label(reply), "received", len(reply_data))
        return reply

    def handle_request(
        self, handler: Handler, kind: str, data: bytes, peer: str, caller: Identity | None = None
    ) -> bytes:
        """Decode a request, pass it to ``handler``, and encode the reply.

        Args:
            handler: The node's request handler.
            kind: The kind of request, such as ``syn``.
            data: The serialized request.
            peer: A description of the sender, for log messages.
            caller: The identity in the sender's certificate, or None without TLS.

        Returns:
            The serialized reply.

        Raises:
            PeerProtocolError: If the request is rejected. The transport sends the reason to the peer.
            TransportError: If the reply is too large or the handler failed.
        """
        try:
            request = self._decode(kind, data)
            reply = handler(request if caller is None else _authenticate_sender(request, caller))
        except PeerProtocolError as error:
            self.record_rejection(kind, peer, error)
            raise
        except NotRunningError as error:
            rejection = PeerProtocolError("not_running", str(error) or "this node is not running")
            self.record_rejection(kind, peer, rejection)
            raise rejection from error
        except Exception as error:
            # This is a bug in this node, not an error of the peer. Only the current call fails.
            self._metrics.increment("gossiper_internal_errors_total")
            logger.exception("internal_error kind=%s peer=%s", kind, peer)
            raise TransportError("internal error", reason="unavailable") from error
        reply_data = codec.encode(reply)
        if len(reply_data) > limits.MESSAGE_BYTES_MAX:
            self._metrics.increment("gossiper_send_failures_total", reason="too_large")
            detail = f"the reply has {len(reply_data)} bytes, but the limit is {limits.MESSAGE_BYTES_MAX}"
            self._log(logging.ERROR, kind, peer, "answer_too_large", detail)
            raise TransportError(detail, reason="too_large", retriable=False)
        self._metrics.count_message(codec.KINDS[type(reply)], codec.get_form_label(reply), "sent", len(reply_data))
        return reply_data

    def _decode(self, kind: str, data: bytes) -> Request:
        form = "unknown"
        try:
            request = codec.DECODERS[kind](data)
            form = codec.get_form_label(request)
        finally:
            self._metrics.count_message(kind, form, "received", len(data))
        return request

    def record_rejection(self, kind: str, peer: str, error: PeerProtocolError) -> None:
        """Count and log a rejected message."""
        self._metrics.increment("gossiper_refused_total", reason=error.reason)
        level = TRANSIENT_REASONS.get(error.reason, logging.WARNING)
        self._log(level, kind, peer, error.reason, error.detail)

    def _log(self, level: int, kind: str, peer: str, reason: str, detail: str) -> None:
        message = "message rejected peer=%s kind=%s reason=%s detail=%s"
        self._log_limiter.log(logger, level, (peer, reason), message, peer, kind, reason, detail)


def _authenticate_sender(request: Request, caller: Identity) -> Request:
    """Return ``request`` with the sender's host id taken from its certificate.

    Raises:
        PeerProtocolError: If the certificate is not valid for the endpoint that the sender claims.
    """
    sender = request.sender
    if parse_endpoint(sender.endpoint)[0] not in caller.hosts:
        raise PeerProtocolError(
            "wrong_sender",
            f"the certificate of node {caller.name} is valid for {', '.join(caller.hosts) or 'no host'}, "
            f"not for {sender.endpoint}",
        )
    return replace(request, sender=replace(sender, host_id=caller.name))


def _get_loop_time() -> float:
    return asyncio.get_running_loop().time()
