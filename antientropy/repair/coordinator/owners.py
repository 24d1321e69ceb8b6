"""The steps of a repair in which only the owners of a range have its rows, so that they can purge tombstones."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

from antientropy import limits
from antientropy.core.modes import RepairMode
from antientropy.repair.coordinator.comparison import Comparison
from antientropy.repair.coordinator.context import RepairContext, list_local_ranges
from antientropy.repair.coordinator.parts import delegate_part, run_parts
from antientropy.repair.coordinator.replica_steps import ReplicaSteps
from antientropy.repair.models import SelectedRange
from antientropy.repair.outcome import Outcome


class OwnerSteps:
    """The ``MembershipSteps`` that confirm each synced range on its replicas."""

    def __init__(self, context: RepairContext, replica: ReplicaSteps) -> None:
        self._context, self._replica = context, replica
        holds_all = len(list_local_ranges(context.ranges, context.local_endpoint)) == len(context.ranges)
        self._compares_here = holds_all or context.options.mode is RepairMode.PULL
        self.required: Collection[str] = [context.local_endpoint] if self._compares_here else ()
        self._comparisons: list[Comparison] = []

    async def find_members(self) -> set[str]:
        """Return no node."""
        return set()

    async def compare_all(self) -> None:
        """Compare all ranges here, unless only other nodes hold some of them."""
        context = self._context
        if self._compares_here:
            await self.compare(context.ranges)
            return
        delegate = partial(delegate_part, context, turn=self._replica.turn, silence_seconds=limits.REPAIR_SECONDS_MAX)
        await run_parts(context, context.nodes, self.compare, delegate)

    async def compare(self, ranges: Sequence[SelectedRange]) -> None:
        """Run one comparison, and confirm its ranges as they are synced."""
        await (comparison := Comparison(self._context, ranges, self._confirm)).run()
        self._comparisons.append(comparison)

    async def finish(self) -> None:
        """Confirm the ranges that had to wait for the check of their replicas."""
        for comparison in self._comparisons:
            await self._confirm(comparison)

    async def _confirm(self, comparison: Comparison) -> None:
        """Record the ranges that are synced so far on their replicas and in the history, unless a check is due."""
        if not self._replica.is_checked:
            return
        context, synced = self._context, comparison.take_synced()
        results = [result for result in synced if result.is_confirmable and context.check_owners(result.selection)]
        await comparison.batch_client.confirm(results)
        for result in results:
            context.record_repaired(result.selection.token_range, result.selection.replicas, result.differences.rows)
        ranges = [replace(result.selection, peers=tuple(sorted(result.peers))) for result in synced]
        if confirmed := [part for part in ranges if not context.describe_change(part)]:
            context.record(Outcome(confirmed=confirmed))
            context.progress.set_fraction_done()  # This publishes an update, whose reader may wait for the ranges.
