"""This node's replies when an operator, or a poll before an election, queries its view of liveness."""

import zlib
from typing import Final

from gossiper.core.detection.base import FailureDetection
from gossiper.core.model.member import NEVER, Member
from gossiper.core.model.messages import Liveness, Opinion, ViewReply, ViewRequest
from gossiper.core.state.cluster import ClusterState
from gossiper.limits import MEMBER_HASH_BYTES

#: The number of suspicion timeouts for which a member is listed as unresponsive after this node's last failed probe.
UNRESPONSIVE_TIMEOUTS: Final = 2
#: The number of suspicion timeouts for which monitors may keep a silent member up, because it seems to be slow.
OUTDATED_TIMEOUTS: Final = 7


def build_view_reply(state: ClusterState, detection: FailureDetection, request: ViewRequest) -> ViewReply:
    """Return the reply to ``request``."""
    if request.endpoint:
        return ViewReply(state.sender, opinion=build_opinion(state, detection, request.endpoint))
    not_alive = tuple(find_non_live_members(state, detection).items())
    return ViewReply(state.sender, not_alive=not_alive, member_hashes=b"".join(hash_members(state)))


def hash_members(state: ClusterState) -> dict[bytes, str]:
    """Return the endpoints that this node knows, by the hashes that stand for them in a view."""
    return {zlib.crc32(member.endpoint.encode()).to_bytes(MEMBER_HASH_BYTES): member.endpoint for member in state.table}


def is_outdated(state: ClusterState, detection: FailureDetection, member: Member, seen_at: float) -> bool:
    """Return True if the monitors of a peer still reached it long after this node saw it at the time ``seen_at``.

    Only its watcher receives the heartbeats of an admitted member. Elsewhere, their age must not pass for a silence.
    """
    if not member.verdict or member.is_stopped or member is state.table.local:
        return False
    if member.is_alive:
        alive_until = state.now.monotonic
    elif member.was_alive:
        alive_until = member.down_at
    else:
        alive_until = state.now.monotonic - (state.now.wall - member.convicted_seconds)
    return alive_until - seen_at > OUTDATED_TIMEOUTS * detection.base_timeout_seconds


def build_opinion(state: ClusterState, detection: FailureDetection, endpoint: str) -> Opinion:
    """Return this node's opinion of ``endpoint``."""
    member, now = state.table.get(endpoint), state.now.monotonic
    if member is None:
        rejected_generation = state.quarantine.last_rejected_generation(endpoint, now)
        return Opinion(state.endpoint, Liveness.UNKNOWN, generation=rejected_generation or 0)

    def measure_age(time: float) -> float | None:
        if member is state.table.local:
            return 0.0
        return None if time == NEVER else max(0.0, now - time)

    is_age_unknown = is_outdated(state, detection, member, member.running_at)
    return Opinion(
        state.endpoint,
        member.liveness,
        generation=member.generation,
        heartbeat=member.heartbeat,
        silence_seconds=None if is_age_unknown else measure_age(member.running_at),
        direct_silence_seconds=measure_age(member.replied_at),
        monitoring=member.is_alive and state.endpoint in detection.get_ballot(member).monitors,
        suspecting=member.liveness is Liveness.SUSPECT,
    )


def find_non_live_members(state: ClusterState, detection: FailureDetection) -> dict[str, Liveness]:
    """Return the liveness, by endpoint, of each peer that is down, unknown or not replying to this node's probes."""
    recently = state.now.monotonic - UNRESPONSIVE_TIMEOUTS * detection.base_timeout_seconds
    result: dict[str, Liveness] = {}
    for member in state.table:
        if member.liveness is not Liveness.ALIVE:
            result[member.endpoint] = member.liveness
        elif member.probe_failed_at > max(member.replied_at, recently):
            result[member.endpoint] = Liveness.SUSPECT
    return result
