"""The data about a sharded node for the sections "ring" and "repairs" of the status page."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

from antientropy.core.tokens import TokenRange, compute_token_ratio
from antientropy.engine import RepairEngine
from antientropy.repair.history import FETCH_TIMEOUT_SECONDS
from antientropy.repair.rpc.reports import encode_report
from antientropy.repair.rpc.transport import ADMIN_SERVICE
from antientropy.scheduler import Scheduler
from antientropy.sharding.admin import classify_partitions, describe_member, list_members
from antientropy.sharding.commands import Commands
from antientropy.sharding.context import NodeContext
from antientropy.sharding.core.roster import Member
from antientropy.sharding.handoff import HandoffStatus
from antientropy.sharding.ring import SYNCED_FORMAT, SYNCED_KEY
from antientropy.sharding.v1 import admin_pb2 as pb
from antientropy.v1 import admin_pb2 as repair_pb

#: The longest time that the status page waits for the data of a section.
_OVERVIEW_TIMEOUT_SECONDS: Final = 30.0
_LIST_REQUESTS: Final = {
    "ListRepairs": repair_pb.ListRepairsRequest(),
    "ListHistory": repair_pb.ListHistoryRequest(limit=1),
}


def build_section(commands: Commands, build: Callable[[], Coroutine[None, None, object]]) -> Callable[[], object]:
    """Return a function for the page's threads that runs ``build`` on this event loop, or returns None after a stop."""
    loop = asyncio.get_running_loop()

    def fetch() -> object:
        if not commands.is_started:  # A page that is still open outlives the node, and possibly its loop.
            return None
        return asyncio.run_coroutine_threadsafe(build(), loop).result(_OVERVIEW_TIMEOUT_SECONDS)

    return fetch


async def build_repair_overview(engine: RepairEngine, scheduler: Scheduler) -> dict[str, Any]:
    """Return JSON-compatible data about the local ranges and repairs for the status page.

    The result lists the running repairs of all nodes, or the most recent one if none is running. Asking the other nodes
    takes up to four seconds. All times are in seconds since the epoch.
    """
    if scheduler.is_running:  # Its periodic check can be 30 s older than the ring.
        summaries = await scheduler.update()
    else:
        summaries = [entry for name in engine.keyspaces for entry in await engine.summarize(name, ask_peers=True)]
    waits_for = {(entry.keyspace, entry.token_range): entry.waits_for for entry in scheduler.status().ranges}
    ranges: list[dict[str, object]] = [
        {
            "not_asked": entry.not_asked,
            "repaired_at": entry.repaired_at,
            "due_at": entry.due_at,
            "stalled": entry.stalled,
            "waits_for": waits_for.get((entry.keyspace, entry.token_range), ()),
        }
        for entry in scheduler.annotate(summaries)
    ]
    repairs = list(map(_describe_repair, await _fetch_repairs(engine)))
    return {"ranges": ranges, "repairs": repairs, "is_paused": engine.pause.is_paused}


async def _fetch_repairs(engine: RepairEngine) -> list[repair_pb.RepairInfo]:
    """Return the running repairs of all live nodes without their parts, or else the one that has ended last."""
    membership, (keyspace,) = engine.membership, engine.keyspaces
    peers = {peer for part in membership.list_known_ranges(keyspace) for peer in part.replicas}
    peers.discard(membership.local_endpoint)
    local = [*await engine.active_repairs(), *await engine.history(1)]
    calls = [
        engine.node.transport.connect(peer, ADMIN_SERVICE).unary(method, request, FETCH_TIMEOUT_SECONDS)
        for peer in filter(membership.is_alive, peers)
        for method, request in _LIST_REQUESTS.items()
    ]
    repairs = [encode_report(repair_pb.RepairInfo(), repair) for repair in local]
    for response in await asyncio.gather(*calls, return_exceptions=True):
        repairs += getattr(response, "repairs", ())
    repairs = sorted(
        (each for each in repairs if not each.parent_id), key=lambda each: (each.ended_at, each.started_at)
    )
    return [each for each in repairs if not each.HasField("ended_at")] or repairs[-1:]


def _describe_repair(repair: repair_pb.RepairInfo) -> dict[str, object]:
    statistics = repair.statistics
    return {
        "keyspace": repair.keyspace,
        "coordinator": repair.coordinator,
        "state": repair_pb.RepairState.Name(repair.state).removeprefix("REPAIR_STATE_").lower(),
        "mode": repair_pb.RepairMode.Name(repair.mode).removeprefix("REPAIR_MODE_").lower(),
        "ended_at": repair.ended_at if repair.HasField("ended_at") else None,
        "progress": repair.progress,
        "token_ratio": compute_token_ratio([TokenRange(part.first, part.last) for part in repair.token_ranges]),
        "restricted": repair.restricted,
        "rows_differing": statistics.rows_differing,
        "rows_moved": statistics.rows_moved,
        "find_bytes": statistics.find_bytes,
        "move_bytes": statistics.move_bytes,
    }


def build_ring_overview(
    node: NodeContext, handoff: HandoffStatus, blocker: str, lagged_at: Mapping[str, float]
) -> dict[str, object]:
    """Return JSON-compatible data about each member's partitions and need for a repair, and ``blocker``."""
    roster, members, live_members = node.ring.roster, [], node.ring.find_live_members()
    for member in list_members(roster):
        description = describe_member(node, member)
        members.append(
            {
                "endpoint": description.endpoint,
                "rack": member.rack,
                "alive": description.alive,
                "state": pb.MemberState.Name(description.state).rpartition("_")[2].lower(),
                "replication_factor": member.replication_factor,
                "partitions": classify_partitions(roster, member),
                "needs_repair": description.alive and _needs_repair(node, member, lagged_at.get(member.host_id, 0)),
            }
        )
    return {
        "created": bool(roster.created_at),
        "replication_factor": roster.replication_factor,
        "members": members,
        "lost": roster.find_lost_partitions(),
        "unavailable": [number for number, view in enumerate(roster.views) if not view.is_available(live_members)],
        "blocker": blocker,
        "rows_streamed": handoff.rows_streamed,
        "rows_dropped": handoff.rows_dropped,
        "rows_per_second": handoff.rows_per_second,
        "remaining_seconds": handoff.remaining_seconds,
    }


def _needs_repair(node: NodeContext, member: Member, lagged_at: float) -> bool:
    """Return True if ``member`` reports a partition that has had no complete repair since ``lagged_at``.

    The repair history cannot answer that, because it is lost with its coordinator and with each change of the replicas.
    """
    view = node.gossiper.member(member.endpoint)
    synced_at = None if view is None else view.get(SYNCED_KEY)
    return synced_at is not None and synced_at < format(lagged_at, SYNCED_FORMAT)
