"""The transport of gossip, as a Protocol, and the part that all transports share.

A transport carries bytes. :class:`MessageCoder` makes them of messages and back, within the limits. All messages are
counted, wrong ones refused. A peer with a wrong setting repeats itself every second, so refusals are logged once a
minute.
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

if TYPE_CHECKING:  # in-memory users need no gRPC
    from peerkit.tls.credentials import Identity

logger = get_logger(__name__)

#: Refusals that are nobody's fault, and how they are logged: the peer starts or stops; a name led a message back to its
#: sender; a message was for the node that had this address before.
PASSING_REASONS: Final = MappingProxyType(
    {"not_running": logging.INFO, "came_back": logging.DEBUG, "wrong_receiver": logging.INFO}
)
#: Refusals that a sender is told by their own reason; all others are "refused".
TOLD_REASONS: Final = frozenset({"too_large", "wrong_receiver"})


class Handler(Protocol):
    """Answers the requests of peers; the node has one."""

    def __call__(self, request: Request) -> Reply:
        """Answer one request. Never blocks.

        Raises:
            PeerProtocolError: the request is refused; nothing was applied. The transport tells the peer the reason.
        """
        ...


class Transport(Protocol):
    """Listens, and sends requests to peers."""

    async def start(self, handler: Handler) -> str:
        """Listen, and return the canonical endpoint listened on (the port filled in when 0 was asked for).

        Raises:
            LocalStateError: cannot listen, for example because the port is in use.
        """
        ...

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        """Deliver ``request`` to the endpoint ``peer`` and return its answer.

        Raises:
            TransportError: no answer within ``timeout_seconds``, or none is possible now. ``reason`` is one of
                deadline, unavailable, connection_refused, refused (by the peer itself), wrong_receiver, malformed,
                too_large.
        """
        ...

    async def disconnect(self, peer: str) -> None:
        """Connect anew for the next request to ``peer``."""
        ...

    async def stop(self, grace_seconds: float) -> None:
        """Stop listening, let calls under way finish for ``grace_seconds``, close all channels. Idempotent."""
        ...


class MessageCoder:
    """The messages of one node, in both directions."""

    def __init__(self, metrics: GossipMetrics) -> None:
        self._metrics = metrics
        self._limiter = LogLimiter(_now)

    async def send(self, peer: str, request: Request, carry: Callable[[str, bytes], Awaitable[bytes]]) -> Reply:
        """Have ``carry`` bring a request to ``peer``, by its kind and bytes, and return the answer.

        Raises:
            TransportError: as ``Transport.send`` says; it is counted.
        """
        try:
            return await self._send(peer, request, carry)
        except TransportError as error:
            self._metrics.increment("gossiper_send_failures_total", reason=error.reason)
            raise

    async def _send(self, peer: str, request: Request, carry: Callable[[str, bytes], Awaitable[bytes]]) -> Reply:
        data = codec.encode(request)
        if len(data) > limits.MESSAGE_BYTES_MAX:
            detail = f"{peer}: a message of {len(data)} bytes, the limit is {limits.MESSAGE_BYTES_MAX}"
            raise TransportError(detail, reason="too_large", retriable=False)
        kind = codec.KINDS[type(request)]
        self._metrics.count_message(kind, codec.form_of(request), "sent", len(data))
        answer = await carry(kind, data)
        try:
            reply = codec.decode_reply_to(request, answer)
        except PeerProtocolError as error:
            self._metrics.increment("gossiper_refused_total", reason=error.reason)
            raise TransportError(f"{peer} answered: {error}", reason="malformed", retriable=False) from error
        self._metrics.count_message(codec.KINDS[type(reply)], codec.form_of(reply), "received", len(answer))
        return reply

    def answer(self, handler: Handler, kind: str, data: bytes, peer: str, caller: Identity | None = None) -> bytes:
        """Have ``handler`` answer a request.

        Args:
            handler: Of the node.
            kind: Of the request.
            data: Its bytes.
            peer: Names the sender in the log.
            caller: For whom the certificate of the sender is; None without TLS.

        Raises:
            PeerProtocolError: it is refused; the transport tells the peer why.
            TransportError: the answer is too large, or the handler failed.
        """
        try:
            request = self._decode(kind, data)
            reply = handler(request if caller is None else _proven(request, caller))
        except PeerProtocolError as error:
            self.refuse(kind, peer, error)
            raise
        except NotRunningError as error:
            refusal = PeerProtocolError("not_running", str(error) or "this node is not running")
            self.refuse(kind, peer, refusal)
            raise refusal from error
        except Exception as error:
            # A defect of this node, not of the peer: it costs this one call.
            self._metrics.increment("gossiper_internal_errors_total")
            logger.exception("internal_error kind=%s peer=%s", kind, peer)
            raise TransportError("internal error", reason="unavailable") from error
        answer = codec.encode(reply)
        if len(answer) > limits.MESSAGE_BYTES_MAX:
            self._metrics.increment("gossiper_send_failures_total", reason="too_large")
            detail = f"the answer has {len(answer)} bytes, the limit is {limits.MESSAGE_BYTES_MAX}"
            self._log(logging.ERROR, kind, peer, "answer_too_large", detail)
            raise TransportError(detail, reason="too_large", retriable=False)
        self._metrics.count_message(codec.KINDS[type(reply)], codec.form_of(reply), "sent", len(answer))
        return answer

    def _decode(self, kind: str, data: bytes) -> Request:
        form = "unknown"
        try:
            request = codec.DECODERS[kind](data)
            form = codec.form_of(request)
        finally:
            self._metrics.count_message(kind, form, "received", len(data))
        return request

    def refuse(self, kind: str, peer: str, error: PeerProtocolError) -> None:
        """Count and log a refusal."""
        self._metrics.increment("gossiper_refused_total", reason=error.reason)
        level = PASSING_REASONS.get(error.reason, logging.WARNING)
        self._log(level, kind, peer, error.reason, error.detail)

    def _log(self, level: int, kind: str, peer: str, reason: str, detail: str) -> None:
        message = "message refused peer=%s kind=%s reason=%s detail=%s"
        self._limiter.log(logger, level, (peer, reason), message, peer, kind, reason, detail)


def _proven(request: Request, caller: Identity) -> Request:
    """The request with the host id that the certificate proves.

    Raises:
        PeerProtocolError: it comes from a node of another host than it says.
    """
    sender = request.sender
    if parse_endpoint(sender.endpoint)[0] not in caller.hosts:
        raise PeerProtocolError(
            "wrong_sender",
            f"node {caller.name} is at {', '.join(caller.hosts) or 'no host'}, not {sender.endpoint}",
        )
    return replace(request, sender=replace(sender, host_id=caller.name))


def _now() -> float:
    return asyncio.get_running_loop().time()
