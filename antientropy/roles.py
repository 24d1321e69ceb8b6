"""Composes the coordinator, the participant and the maintenance of a node, for its replicas and its membership."""

from collections.abc import Callable

from antientropy.placement import drops, strays
from antientropy.placement.membership import Placement
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.coordinator.coordinator import RepairCoordinator
from antientropy.repair.coordinator.owners import OwnerSteps
from antientropy.repair.coordinator.replica_steps import IndexSteps, ReplicaSteps
from antientropy.repair.coordinator.scans import ScanClient
from antientropy.repair.local import LocalNode
from antientropy.repair.maintenance import Maintenance
from antientropy.repair.participant.handlers import PeerService
from antientropy.scanned.replica import ScannedReplica
from antientropy.scanned.steps import ScanSteps


def create_coordinator(context: RepairContext) -> RepairCoordinator:
    """Return the coordinator of one repair, with the steps of its replica and of its membership."""
    replica, membership = context.replica, context.node.membership
    scans = ScanClient(context, reports_silence=(is_placed := isinstance(membership, Placement)))
    if isinstance(replica, ScannedReplica):
        steps: ReplicaSteps = ScanSteps(context, replica, scans, holds_turns=is_placed)
    else:
        steps = IndexSteps(context, context.node.store_replicas[context.keyspace], scans)
    if isinstance(membership, Placement):
        return RepairCoordinator(context, steps, strays.StraySteps(context, membership, steps))
    return RepairCoordinator(context, steps, OwnerSteps(context, steps))


def create_peer_service(node: LocalNode) -> PeerService:
    """Return the handler of the requests of peers. Any node may own the rows that one with a placement drops."""
    if isinstance(node.membership, Placement):
        return PeerService(node, drops.keep, drops.finish, strays.validate)
    return PeerService(node, drops.keep)


def create_maintenance(node: LocalNode, is_repairing: Callable[[str], bool]) -> Maintenance:
    """Return the background tasks. A placement never purges, even by the watermarks of an earlier membership."""
    return Maintenance(node, is_repairing, () if isinstance(node.membership, Placement) else node.store_replicas)
