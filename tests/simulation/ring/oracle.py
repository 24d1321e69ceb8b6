"""Checks a simulated ring by reading its stores directly. These are the invariants:

====================  ==============================================================================================
``lost_row``          After each ``drop``, some store still has each of its rows, or a newer version.
``early_drop``        ``drop`` gets only rows that its node did not own, and that all owners had during that repair.
``unowned_merge``     ``merge`` gets only written rows that its node owned, in its own view, during that repair.
``forbidden_change``  A preview changes no store, and a pull only merges into that of its initiator.
``false_completion``  If a repair with all peers completes, this holds for every partition, or for those that it
                      names. The participants agreed on the owners, the initiator still named them when the drops
                      started, and those owners got the rows that the participants had at the start or for their
                      scan. Each running member that the initiator saw alive is a participant.
``stray_left``        After such a repair, no other participant still has one of those rows, unless it is
                      leaving and the result counts them.
``no_convergence``    After the faults, the first completed repair from a random node leaves the newest version of
                      each row, tombstones included, on exactly its owners. If there are schedulers, they start it.
``scan_rate``         After the faults, the schedulers scan each node in every period, and only as often as one
                      scheduler would.
====================  ==============================================================================================

A key whose newest version has been lost with a disk must converge on the newest version that is left.
"""

from antientropy import RepairMode, RepairUpdate
from tests.simulation.ring.records import PARTITIONS, Node, Repair, Row
from tests.simulation.ring.world import World
from tests.simulation.violation import Violation


class Oracle:
    """Reports the violations of the invariants to the world. ``simulation`` checks the rate of the scans."""

    def __init__(self, world: World) -> None:
        self._world = world

    def check_merge(self, node: Node, rows: list[Row], causes: list[Repair]) -> None:
        """Check the start of a call of ``merge``, which one of the repairs in ``causes`` has made."""
        world = self._world
        starts = [repair.started_at for repair in causes if repair.may_merge_into(node)]
        if not starts:
            world.report("forbidden_change", f"no repair may merge {rows} into {node.endpoint}")
        for row in rows:
            owner_sets = self._list_owner_sets(node, PARTITIONS[row[0]], min(starts, default=0))
            if row not in world.written or not any(node.endpoint in owners for owners in owner_sets):
                world.report("unowned_merge", f"{node.endpoint} got {row}")

    def check_drop(self, node: Node, rows: list[Row], repair: Repair) -> None:
        """Check the start of a call of ``drop``."""
        since = repair.started_at
        if repair.options.mode is not RepairMode.REPAIR:
            self._world.report("forbidden_change", f"a {repair.options.mode.name} drops {rows} from {node.endpoint}")
        for row in rows:
            owner_sets = self._list_owner_sets(node, PARTITIONS[row[0]], since)
            if not any(node.endpoint not in owners and self._have_had(owners, [row], since) for owners in owner_sets):
                self._world.report("early_drop", f"{node.endpoint} may drop {row}")

    def check_dropped_row(self, node: Node, row: Row, repair: Repair) -> None:
        # No check can notice a disk that is lost just before a call, or during it.
        checked_at = repair.dropped_at.get(node, repair.started_at)
        if not any(other.has(row) or other.has_lost(row, checked_at) for other in self._world.machines.values()):
            self._world.report("lost_row", f"{node.endpoint} has dropped the last copy of {row}")

    def check_completed(self, repair: Repair, result: RepairUpdate) -> None:
        world = self._world
        node, options, since = repair.initiator, repair.options, repair.started_at
        if options.is_restricted or options.peers or options.primary_only:
            return

        participants = {*repair.members, *(world.machines[endpoint] for endpoint in result.compared_endpoints)}

        def is_repaired(partition: int, owners: set[str]) -> bool:
            nodes = participants.union(world.machines[endpoint] for endpoint in owners)
            rows = [row for other in nodes for row in repair.list_due_rows(other, partition)]
            is_agreed = all(owners in self._list_owner_sets(other, partition, since) for other in nodes)
            return is_agreed and self._have_had(owners, rows, since)

        world.counts["checked completion"] += 1
        for partition in filter(repair.covers, sorted(set(PARTITIONS.values()))):
            candidates = self._list_owner_sets(node, partition, max(since, repair.worked_at))
            if not (repaired := [owners for owners in candidates if is_repaired(partition, owners)]):
                world.report("false_completion", f"{node.endpoint} has not repaired partition {partition}")
                return
            holders = {other.endpoint for other in participants if repair.list_kept_rows(other, partition)}
            holders -= {endpoint for endpoint in result.stray_rows if world.machines[endpoint].leaves_until >= since}
            if not any(holders <= owners for owners in repaired):
                strays = sorted(holders - repaired[-1])
                world.report("stray_left", f"{node.endpoint} has left rows of partition {partition} on {strays}")
                return

    def check_converged(self) -> None:
        if problems := self._list_problems():
            raise Violation("no_convergence", "; ".join(problems[:3]))

    def _list_owner_sets(self, node: Node, partition: int, since: float) -> list[set[str]]:
        return [set(self._world.list_owners(ring, partition)) for ring in node.list_views(since)]

    def _have_had(self, endpoints: set[str], rows: list[Row], since: float) -> bool:
        return all(self._world.machines[endpoint].has_had(row, since) for endpoint in endpoints for row in rows)

    def _list_expected_rows(self) -> dict[str, Row]:
        machines = self._world.machines.values()
        left = {row[0]: row for row in sorted(row for node in machines for row in node.rows.values())}
        newest = {row[0]: row for row in sorted(self._world.written)}
        kept = {key: row for key, row in newest.items() if not any(node.has_lost(row, 0) for node in machines)}
        return left | kept

    def _list_problems(self) -> list[str]:
        world = self._world
        problems = []
        for key, row in self._list_expected_rows().items():
            expected = dict.fromkeys(world.list_owners(world.rings[-1], PARTITIONS[key]), row)
            actual = {endpoint: node.rows[key] for endpoint, node in world.machines.items() if key in node.rows}
            if actual != expected:
                problems.append(f"expected {expected}, found {actual}")
        return problems
