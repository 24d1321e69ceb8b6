"""Asks each live peer directly how it sees other members, for explanations and for the status page.

Every result has an entry for each live peer. A peer that fails, or has not replied by the deadline, gets an empty one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from gossiper.core.detection.opinions import find_non_live_members
from gossiper.core.model.endpoints import canonical_endpoint
from gossiper.core.model.messages import EchoReply, EchoRequest, Liveness, Opinion, ViewReply, ViewRequest
from gossiper.errors import TransportError
from gossiper.explain.collector import add_remote_results, explain, resolve_endpoint
from gossiper.explain.explanation import GOSSIP_ENDED_REASON, Explanation, ProbeResult
from gossiper.limits import VIEW_REQUESTS_IN_FLIGHT_MAX
from gossiper.member.runner import ProtocolRunner


async def explain_endpoint(runner: ProtocolRunner, name: str, timeout_seconds: float) -> Explanation:
    """Explain the liveness of the endpoint that ``name`` stands for, with a fresh probe and the opinions of peers."""
    name = resolve_endpoint(runner.engine, name, runner.recorder.changes)
    # Take the local snapshot first. The answers describe this moment, even if collecting them takes until the
    # timeout.
    explanation = explain(runner.engine, runner.recorder, name, runner.clock())
    if not runner.running or not _has_port(name):
        return explanation
    probe = asyncio.create_task(_probe(runner, name, timeout_seconds))
    try:
        opinions = await _collect_opinions(runner, name, timeout_seconds)
        probe_result = await probe
    finally:
        probe.cancel()
    return add_remote_results(explanation, probe_result, opinions)


def _has_port(name: str) -> bool:
    """Return True if ``name`` is a full ``host:port``. A host without a port cannot be probed."""
    try:
        canonical_endpoint(name)
    except ValueError:
        return False
    return True


async def _probe(runner: ProtocolRunner, endpoint: str, timeout_seconds: float) -> ProbeResult | None:
    """Probe ``endpoint`` without changing the engine's state. Return None if the endpoint is this node."""
    state = runner.engine.state
    if endpoint == state.endpoint:
        return None
    member = state.table.get(endpoint)
    request = EchoRequest(state.sender, 0 if member is None else member.generation)
    if member is None or not member.is_alive:
        # Only a new connection attempt reports why the endpoint is unreachable.
        await runner.transport.disconnect(endpoint)
    try:
        reply = await runner.outbound.call(endpoint, request, timeout_seconds)
    except TransportError as error:
        if error.reason == "refused" and error.retriable:
            return ProbeResult(succeeded=False, reason=GOSSIP_ENDED_REASON)
        return ProbeResult(succeeded=False, reason=f"{error.reason}: {str(error).rpartition(': ')[2]}")
    if isinstance(reply, EchoReply) and reply.sender.endpoint == endpoint:
        return ProbeResult(succeeded=True)
    return ProbeResult(succeeded=False, reason="mismatch: a different node replied at that address")


async def _collect_opinions(runner: ProtocolRunner, endpoint: str, timeout_seconds: float) -> tuple[Opinion, ...]:
    """Return the opinion that each other live peer has of ``endpoint``, sorted by peer."""
    replies = await _ask_live_peers(runner, endpoint, timeout_seconds)
    return tuple(
        Opinion(peer) if reply is None or reply.opinion is None else reply.opinion for peer, reply in replies.items()
    )


async def collect_views(runner: ProtocolRunner, timeout_seconds: float) -> dict[str, dict[str, Liveness] | None]:
    """Return the members that this node and each live peer do not consider alive, or None if a peer did not reply."""
    engine = runner.engine
    local_view = find_non_live_members(engine.state, engine.detection)
    replies = await _ask_live_peers(runner, "", timeout_seconds)
    views = {peer: None if reply is None else dict(reply.not_alive) for peer, reply in replies.items()}
    return {engine.state.endpoint: local_view, **views}


async def _ask_live_peers(runner: ProtocolRunner, endpoint: str, timeout_seconds: float) -> dict[str, ViewReply | None]:
    """Send a ``ViewRequest`` for ``endpoint`` to every live peer except that one, and return the replies by peer."""
    if not runner.running or runner.engine.stopped:
        return {}  # Without gossip, this node does not know which peers are alive.
    state = runner.engine.state
    request = ViewRequest(state.sender, endpoint)
    peers = sorted({peer.endpoint for peer in state.peers.live} - {endpoint})
    replies: dict[str, ViewReply | None] = dict.fromkeys(peers)
    remaining_peers = iter(peers)

    async def ask_remaining_peers() -> None:
        for peer in remaining_peers:
            with suppress(TransportError):
                reply = await runner.outbound.call(peer, request, timeout_seconds)
                # The address may lead to another node by now, whose view must not be shown as this peer's.
                if isinstance(reply, ViewReply) and reply.sender.endpoint == peer:
                    replies[peer] = reply

    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds), asyncio.TaskGroup() as tasks:
            for _ in range(min(len(peers), VIEW_REQUESTS_IN_FLIGHT_MAX)):
                tasks.create_task(ask_remaining_peers(), name="ask peers for their views")
    return replies
