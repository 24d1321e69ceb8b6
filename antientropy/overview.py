"""Repair at a glance, as plain values for a page or a program: when the copies of each range were last equal."""

from __future__ import annotations

from antientropy.models import RepairInfo
from antientropy.scheduler import RepairScheduler
from antientropy.service import RepairService


async def repair_overview(service: RepairService, scheduler: RepairScheduler) -> dict[str, list[dict[str, object]]]:
    """The ranges that this node holds, and the repairs of this node: those that run, else the last one.

    Asks the other replicas for their records, which takes up to two seconds. Times are in seconds since the epoch.
    """
    ranges: list[dict[str, object]] = []
    waits_for = {(part.keyspace, part.token_range): part.waits_for for part in scheduler.status().ranges}
    for keyspace in service.keyspaces:
        ranges += [
            {
                "keyspace": keyspace,
                "first": f"{part.token_range.first:016x}",
                "repaired_at": part.repaired_at,
                "differences": part.differences_last,
                "due_at": part.due_at,
                "stalled": part.stalled,
                "waits_for": waits_for.get((keyspace, part.token_range), ()),
            }
            for part in scheduler.annotated(await service.summarize(keyspace, ask_peers=True))
        ]
    repairs = await service.active_repairs() or await service.history(1)
    return {"ranges": ranges, "repairs": [_describe_repair(repair) for repair in repairs]}


def _describe_repair(repair: RepairInfo) -> dict[str, object]:
    statistics = repair.statistics
    return {
        "keyspace": repair.keyspace,
        "state": repair.state.value,
        "ended": repair.ended_at is not None,
        "progress": repair.progress,
        "rows_moved": statistics.rows_moved,
        "find_bytes": statistics.find_bytes,
        "move_bytes": statistics.move_bytes,
    }
