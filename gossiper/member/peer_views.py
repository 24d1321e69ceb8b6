"""Asks each live peer directly how it sees other members, for explanations and for the status page.

Every result has an entry for each live peer. A peer that fails, or has not replied by the deadline, gets an empty one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from gossiper.core.detection.opinions import find_non_live_members
from gossiper.core.messages import Liveness, Opinion, ViewReply, ViewRequest
from gossiper.errors import TransportError
from gossiper.limits import VIEW_REQUESTS_IN_FLIGHT_MAX
from gossiper.member.runner import ProtocolRunner


async def collect_opinions(runner: ProtocolRunner, endpoint: str, timeout_seconds: float) -> tuple[Opinion, ...]:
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
                reply = await runner.calls.call(peer, request, timeout_seconds)
                # The address may lead to another node by now, whose view must not be shown as this peer's.
                if isinstance(reply, ViewReply) and reply.sender.endpoint == peer:
                    replies[peer] = reply

    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds), asyncio.TaskGroup() as tasks:
            for _ in range(min(len(peers), VIEW_REQUESTS_IN_FLIGHT_MAX)):
                tasks.create_task(ask_remaining_peers(), name="ask peers for their views")
    return replies
