"""The transport over gRPC (``grpc.aio``): one listener, one long-lived channel per peer.

Bytes go through unchanged, so that whatever a peer sends is checked and counted in one place. A process never forks
after it has used gRPC (a limit of grpcio).
"""

from __future__ import annotations

import asyncio
import errno
import functools
import os
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio

from gossiper import limits
from gossiper.core.endpoints import endpoints_of
from gossiper.core.messages import GossipDigestAck2Reply, Reply, Request
from gossiper.errors import CONNECTION_REFUSED, LocalStateError, PeerProtocolError, TransportError
from gossiper.metrics import GossipMetrics
from gossiper.transport.base import PASSING_REASONS, Handler, MessageCoder
from gossiper.v1 import gossip_pb2
from peerkit.rpc.admission import host_of
from peerkit.rpc.channels import (
    CONNECTION_AGE,
    ListenError,
    PortInUseError,
    listen,
    new_server,
    open_channel,
    stop_server,
)
from peerkit.tls.credentials import NODE, Tls, identity_of

#: Smaller messages gain less than 200 bytes by gzip. gRPC sends one as it is when gzip makes it longer.
COMPRESSED_BYTES_MIN: Final = 512
#: gRPC puts the details of a status into HTTP/2 trailers, which are limited to 8 KiB.
_DETAIL_CHARACTERS_MAX: Final = 300

_SERVICE: Final = gossip_pb2.DESCRIPTOR.services_by_name["GossipService"].full_name
#: Method name of each kind of request.
_METHODS: Final = {
    "syn": "Exchange",
    "ack2": "Deliver",
    "echo_request": "Echo",
    "indirect_echo_request": "IndirectEcho",
}

#: Idle connections are closed after two minutes. At the default interval, one of 32 partners has not been met for that
#: long with a probability of 2 %, for one minute with 15 %.
CONNECTION_IDLE_MS: Final = 120_000
_SERVER_OPTIONS: Final = {
    "max_connection_idle_ms": CONNECTION_IDLE_MS,
    **CONNECTION_AGE,
    # Not below 100: a first burst arrives before the peer knows the setting. The number of calls is what sheds load.
    "max_concurrent_streams": 256,
}

#: While this node is cut off, calls look so often whether it still is.
_CUT_OFF_SECONDS: Final = 0.25

#: The status of a refusal; every other reason is INVALID_ARGUMENT.
_STATUS_OF_REASON: Final = {
    "cluster_mismatch": grpc.StatusCode.FAILED_PRECONDITION,
    "protocol_version": grpc.StatusCode.FAILED_PRECONDITION,
    "not_running": grpc.StatusCode.FAILED_PRECONDITION,
    "wrong_receiver": grpc.StatusCode.FAILED_PRECONDITION,
    "wrong_sender": grpc.StatusCode.PERMISSION_DENIED,
    "too_large": grpc.StatusCode.RESOURCE_EXHAUSTED,
}
#: The same message would be refused again; after any other status it may be sent again.
_REFUSALS: Final = {
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.OUT_OF_RANGE,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.ALREADY_EXISTS,
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.UNAUTHENTICATED,
}


if TYPE_CHECKING:  # generic in the stubs only
    _Context = grpc.aio.ServicerContext[bytes, bytes]
    _Call = grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]


@dataclass(slots=True)
class _Peer:
    credentials: grpc.ChannelCredentials | None
    channel: grpc.aio.Channel
    calls: dict[str, _Call]
    under_way: int = 0
    watch: asyncio.Task[None] | None = None
    """Waits for the end of the connection."""


class GrpcTransport:
    """A :class:`~gossiper.transport.base.Transport` over gRPC. It starts once, inside a running event loop.

    Args:
        listen: As in ``GossipConfig``. A host name is bound at all of its addresses.
        metrics: The counters of the node.
        services: Each is called with the server before it starts, to add an application's own services to it.
        tls: For encrypted connections; only nodes of the cluster may call.
        on_ended: Told the peer when a connection to it ends that this node has not closed.
        channels_max: Beyond it, the channels that were not used for longest are closed.
    """

    def __init__(
        self,
        listen: str,
        *,
        metrics: GossipMetrics,
        services: Sequence[Callable[[grpc.aio.Server], None]] = (),
        tls: Tls | None = None,
        on_ended: Callable[[str], None] = lambda _peer: None,
        channels_max: int = limits.CHANNELS_MAX,
    ) -> None:
        self._listen = listen
        self._metrics = metrics
        self._coder = MessageCoder(metrics)
        self._services = tuple(services)
        self._tls = tls
        self._on_ended = on_ended
        self._watches: set[asyncio.Task[None]] = set()
        self._channels_max = channels_max
        self._server: grpc.aio.Server | None = None
        self._peers: OrderedDict[str, _Peer] = OrderedDict()
        self.cut_off = False
        """For demonstrations: nothing goes out and nothing is answered, as if the network were broken."""
        self._running = False
        self._stopping = asyncio.Lock()

    async def start(self, handler: Handler) -> str:
        """See ``Transport.start``."""
        if self._server is not None:
            raise LocalStateError("a transport starts once; make a new one")
        _keep_poller()
        server = self._server = new_server(
            calls_max=limits.INBOUND_RPCS_MAX,
            tls=self._tls,
            roles=(NODE,),
            on_malformed=lambda _method: self._metrics.increment("gossiper_refused_total", reason="malformed"),
            **_SERVER_OPTIONS,
        )
        methods = {method: self._method(handler, kind) for kind, method in _METHODS.items()}
        try:
            server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_SERVICE, methods),))
            for service in self._services:
                service(server)
            bound = await self._bind(server)
            await server.start()
        except ListenError as error:
            await stop_server(server, 0.0)
            raise LocalStateError(str(error)) from None
        except BaseException:
            await stop_server(server, 0.0)
            raise
        self._running = True
        return bound

    async def _bind(self, server: grpc.aio.Server) -> str:
        """Bind the first free endpoint of ``listen``.

        Raises:
            ListenError: there is none.
        """
        for endpoint in endpoints_of(self._listen):
            try:
                return await listen(server, endpoint, self._tls)
            except PortInUseError as error:
                in_use = error
        raise ListenError(f"{in_use}, or for several processes a range of ports, such as 7000-7019")

    async def stop(self, grace_seconds: float) -> None:
        """See ``Transport.stop``. New calls from peers are told UNAVAILABLE from the beginning of the grace on.

        One that arrives in that very moment can get no answer, and end at its caller's deadline (grpcio 1.86, one in
        some hundred).
        """
        self._running = False
        async with self._stopping:
            ends = [entry.channel.close(grace_seconds) for entry in self._peers.values()]
            if self._server is not None:
                ends.append(stop_server(self._server, grace_seconds))
            await asyncio.gather(*ends)
            # A closed channel keeps its connection for as long as anything refers to one of its calls.
            for watch in self._watches:
                watch.cancel()
            await asyncio.gather(*self._watches, return_exceptions=True)
            self._peers.clear()
            self._metrics.set("gossiper_channels", 0)

    # -- sending -----------------------------------------------------------------------------------------------------

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        """As the Protocol says. When another node answers than the one that was meant, its channel is closed."""
        reply = await self._coder.send(peer, request, lambda kind, data: self._call(peer, kind, data, timeout_seconds))
        if not isinstance(reply, GossipDigestAck2Reply) and reply.sender.endpoint != peer:
            await self.disconnect(peer)
        return reply

    async def disconnect(self, peer: str) -> None:
        """Close the channel of a peer when its calls have ended. The next call looks up its name again."""
        entry = self._peers.pop(peer, None)
        self._metrics.set("gossiper_channels", len(self._peers))
        if entry is not None and not entry.under_way:
            await entry.channel.close()

    async def _call(self, peer: str, kind: str, data: bytes, timeout_seconds: float) -> bytes:
        credentials = None if self._tls is None else await self._tls.credentials_for(peer)
        known = self._peers.get(peer)
        if known is not None and known.credentials is not credentials:
            await self.disconnect(peer)
        if not self._running:
            raise TransportError("this node is not running", reason="unavailable", retriable=False)
        if self.cut_off:
            await asyncio.sleep(timeout_seconds)
            raise TransportError(f"{peer}: no answer in time", reason="deadline", retriable=True)
        entry = self._peer(peer, credentials)
        entry.under_way += 1
        try:
            answer = await entry.calls[kind](data, timeout=timeout_seconds, compression=_compression(data))
        except grpc.aio.AioRpcError as error:
            # Not after a deadline: a slow connection may be there for the next call.
            failed = error.code() is grpc.StatusCode.UNAVAILABLE
            if (failed or error.code() in _REFUSALS) and self._peers.get(peer) is entry:
                # Perhaps its address belongs to another node now. And a channel without a connection tries again and
                # again, also when nobody calls that peer any more.
                del self._peers[peer]
                self._metrics.set("gossiper_channels", len(self._peers))
            details = error.details() or ""
            if failed and self._tls is not None:
                details = await asyncio.to_thread(self._tls.explain_failure, peer) or details
            raise _failure(peer, error.code(), details) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if self._running or (task is not None and task.cancelling()):
                raise
            # Nobody cancelled the caller: stop() closed the channel below it.
            raise TransportError(f"{peer}: this node stopped", reason="unavailable", retriable=False) from None
        else:
            if entry.watch is None or entry.watch.done():
                entry.watch = asyncio.create_task(self._watch(peer, entry), name=f"connection to {peer}")
                self._watches.add(entry.watch)
                entry.watch.add_done_callback(self._watches.discard)
            return answer
        finally:
            entry.under_way -= 1
            if not entry.under_way and self._peers.get(peer) is not entry:
                await entry.channel.close()
            await self._close_surplus()

    async def _watch(self, peer: str, entry: _Peer) -> None:
        """Tell when a connection ends."""
        with suppress(grpc.aio.UsageError):  # the channel is closed
            await entry.channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
        if self._running and self._peers.get(peer) is entry:
            self._on_ended(peer)

    def _peer(self, peer: str, credentials: grpc.ChannelCredentials | None) -> _Peer:
        """The channel of a peer, as the one used last."""
        entry = self._peers.get(peer)
        if entry is None:
            channel = open_channel(peer, credentials)
            calls: dict[str, _Call] = {
                kind: channel.unary_unary(f"/{_SERVICE}/{method}") for kind, method in _METHODS.items()
            }
            entry = self._peers[peer] = _Peer(credentials, channel, calls)
            self._metrics.set("gossiper_channels", len(self._peers))
        self._peers.move_to_end(peer)
        return entry

    async def _close_surplus(self) -> None:
        """Close the channels that were not used for longest and carry no call."""
        surplus = len(self._peers) - self._channels_max
        if surplus <= 0:
            return
        idle = [peer for peer, entry in self._peers.items() if not entry.under_way][:surplus]
        closing = [self._peers.pop(peer).channel for peer in idle]
        self._metrics.set("gossiper_channels", len(self._peers))
        for channel in closing:
            await channel.close()

    # -- receiving ---------------------------------------------------------------------------------------------------

    def _method(self, handler: Handler, kind: str) -> grpc.RpcMethodHandler[bytes, bytes]:
        """The handler of one method."""

        async def serve(data: bytes, context: _Context) -> bytes:
            while self.cut_off:  # noqa: ASYNC110 - the caller gives up long before an event would come
                await asyncio.sleep(_CUT_OFF_SECONDS)
            caller = identity_of(context)
            peer = host_of(context.peer()) if caller is None else f"{host_of(context.peer())} ({caller.name})"
            try:
                answer = self._coder.answer(handler, kind, data, peer, caller)
            except PeerProtocolError as error:
                await context.abort(*_status_of(error))
            except TransportError as error:
                status = grpc.StatusCode.RESOURCE_EXHAUSTED if error.reason == "too_large" else grpc.StatusCode.INTERNAL
                await context.abort(status, f"{error.reason}: {error}")
            compression = _compression(answer)
            if compression is not grpc.Compression.NoCompression:
                context.set_compression(compression)
                # It takes effect with metadata that are sent by hand only, https://github.com/grpc/grpc/issues/34690.
                await context.send_initial_metadata(())
            return answer

        method: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(serve)
        return method


@functools.cache
def _keep_poller() -> None:
    """Have gRPC keep its poller as long as this process lives.

    It would end it with the last channel, in the thread that frees that, while event loops of other threads still use
    it: the process crashes.
    """
    grpc.aio.init_grpc_aio()


def _compression(data: bytes) -> grpc.Compression:
    return grpc.Compression.Gzip if len(data) >= COMPRESSED_BYTES_MIN else grpc.Compression.NoCompression


def _status_of(error: PeerProtocolError) -> tuple[grpc.StatusCode, str]:
    """The status and its details that tell a peer of a refusal."""
    status = _STATUS_OF_REASON.get(error.reason, grpc.StatusCode.INVALID_ARGUMENT)
    return status, str(error)[:_DETAIL_CHARACTERS_MAX]


def _failure(peer: str, status: grpc.StatusCode, details: str) -> TransportError:
    """The error of a call that ended with ``status``."""
    reason = "deadline" if status is grpc.StatusCode.DEADLINE_EXCEEDED else "unavailable"
    if status is grpc.StatusCode.RESOURCE_EXHAUSTED and (
        details.startswith("too_large:") or "larger than max" in details
    ):
        reason = "too_large"
    elif status in _REFUSALS:
        reason = "wrong_receiver" if details.startswith("wrong_receiver:") else "refused"
    elif status is grpc.StatusCode.UNAVAILABLE and os.strerror(errno.ECONNREFUSED) in details:
        # Never an old error: the channel is closed after it. A host with too much to do lets connections wait instead.
        reason = CONNECTION_REFUSED
    passes = reason in {"deadline", "unavailable", CONNECTION_REFUSED}
    retriable = passes or details.partition(":")[0] in PASSING_REASONS
    return TransportError(
        f"{peer} {'refused' if status in _REFUSALS else status.name}: {details}", reason=reason, retriable=retriable
    )
