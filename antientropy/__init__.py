"""Replica repair: compare hash trees, find exactly the rows that differ, and stream only those rows.

For a sharded store, give a gossiper and a store to a :class:`ShardedNode`.

Without gossip, create a :class:`RepairService` from your stores and a :class:`Membership`, register it on the gRPC
server that peers connect to (see :func:`new_server`), and call :meth:`~RepairService.repair`. A store is a
:class:`MemoryRowStore`, an :class:`LmdbRowStore` (which requires lmdb), or your own implementation of
:class:`RowStore`.

The exported names are imported lazily, so that a command that only queries a node does not have to load numpy.
"""

from __future__ import annotations

from importlib import import_module

TYPE_CHECKING = False  # Avoids importing typing, which takes longer to load than this package.
if TYPE_CHECKING:
    from antientropy.cluster.handoff import HandoffStatus
    from antientropy.cluster.node import ReplicaNode
    from antientropy.cluster.sharded import ShardedNode
    from antientropy.config import RepairConfig
    from antientropy.core.hashing import row_digest, token_of
    from antientropy.core.merkle import HashTree, Root
    from antientropy.core.modes import RepairMode
    from antientropy.core.placement import partition_of
    from antientropy.core.rows import Changes, Row, RowDigests
    from antientropy.core.schedule import SchedulerSettings
    from antientropy.core.tokens import TokenRange
    from antientropy.errors import (
        AntiEntropyError,
        ClusterError,
        ConfigError,
        PeerError,
        ReadRejectedError,
        RepairError,
        RepairRequestError,
        RepairRunningError,
        RowRejectedError,
        ServiceStoppedError,
        StoreClosedError,
        StoreCorruptError,
        StoreError,
        StoreFullError,
        StoreInUseError,
        StoreReadOnlyError,
        UnknownKeyspaceError,
        WriteRejectedError,
    )
    from antientropy.limits import DIGESTS_PER_CHUNK_MAX, ROWS_PER_READ_MAX, VALUE_BYTES_MAX
    from antientropy.repair.admin import RepairAdmin
    from antientropy.repair.membership import FixedMembership, Membership, ReplicatedRange, SelectedRange
    from antientropy.repair.metrics import RepairMetrics
    from antientropy.repair.models import (
        FlowPreview,
        RangeSummary,
        RepairFault,
        RepairInfo,
        RepairOptions,
        RepairState,
        RepairStatistics,
        RepairUpdate,
        ReplicaDescription,
    )
    from antientropy.repair.rpc.throttle import Throttle
    from antientropy.repair.scheduler import RepairScheduler
    from antientropy.repair.service import RepairService
    from antientropy.replica.indexed import Replica, ReplicaSnapshot
    from antientropy.stores.base import (
        CLOSED_BUCKETS_KEY,
        ChangeListener,
        EnforcedWatermarks,
        RowReader,
        RowStore,
        ScrubResult,
        check_metadata,
        check_row,
    )
    from antientropy.stores.lmdb import LmdbRowStore
    from antientropy.stores.memory import MemoryRowStore
    from antientropy.stores.template import BaseRowReader, BaseRowStore, RowHeader, StoreTransaction
    from peerkit.rpc.channels import Channels, listen, new_server

__all__ = [
    "CLOSED_BUCKETS_KEY",
    "DIGESTS_PER_CHUNK_MAX",
    "ROWS_PER_READ_MAX",
    "VALUE_BYTES_MAX",
    "AntiEntropyError",
    "BaseRowReader",
    "BaseRowStore",
    "ChangeListener",
    "Changes",
    "Channels",
    "ClusterError",
    "ConfigError",
    "EnforcedWatermarks",
    "FixedMembership",
    "FlowPreview",
    "HandoffStatus",
    "HashTree",
    "LmdbRowStore",
    "Membership",
    "MemoryRowStore",
    "PeerError",
    "RangeSummary",
    "ReadRejectedError",
    "RepairAdmin",
    "RepairConfig",
    "RepairError",
    "RepairFault",
    "RepairInfo",
    "RepairMetrics",
    "RepairMode",
    "RepairOptions",
    "RepairRequestError",
    "RepairRunningError",
    "RepairScheduler",
    "RepairService",
    "RepairState",
    "RepairStatistics",
    "RepairUpdate",
    "Replica",
    "ReplicaDescription",
    "ReplicaNode",
    "ReplicaSnapshot",
    "ReplicatedRange",
    "Root",
    "Row",
    "RowDigests",
    "RowHeader",
    "RowReader",
    "RowRejectedError",
    "RowStore",
    "SchedulerSettings",
    "ScrubResult",
    "SelectedRange",
    "ServiceStoppedError",
    "ShardedNode",
    "StoreClosedError",
    "StoreCorruptError",
    "StoreError",
    "StoreFullError",
    "StoreInUseError",
    "StoreReadOnlyError",
    "StoreTransaction",
    "Throttle",
    "TokenRange",
    "UnknownKeyspaceError",
    "WriteRejectedError",
    "check_metadata",
    "check_row",
    "listen",
    "new_server",
    "partition_of",
    "row_digest",
    "token_of",
]

#: The exported names by module. Any name that is not listed here is an exception in ``antientropy.errors``.
_NAMES_BY_MODULE = {
    ".repair.admin": "RepairAdmin",
    ".repair.models": "FlowPreview RangeSummary RepairFault RepairOptions RepairStatistics RepairUpdate "
    "ReplicaDescription RepairInfo RepairState",
    ".cluster.handoff": "HandoffStatus",
    ".cluster.node": "ReplicaNode",
    ".cluster.sharded": "ShardedNode",
    ".config": "RepairConfig",
    ".core.placement": "partition_of",
    ".core.hashing": "row_digest token_of",
    ".core.merkle": "HashTree Root",
    ".core.modes": "RepairMode",
    ".core.rows": "Changes Row RowDigests",
    ".core.schedule": "SchedulerSettings",
    ".core.tokens": "TokenRange",
    ".repair.membership": "FixedMembership Membership ReplicatedRange SelectedRange",
    ".repair.metrics": "RepairMetrics",
    ".replica.indexed": "Replica ReplicaSnapshot",
    ".repair.scheduler": "RepairScheduler",
    ".repair.service": "RepairService",
    ".stores.base": "CLOSED_BUCKETS_KEY EnforcedWatermarks ChangeListener ScrubResult RowReader RowStore "
    "check_metadata check_row",
    ".limits": "DIGESTS_PER_CHUNK_MAX ROWS_PER_READ_MAX VALUE_BYTES_MAX",
    ".stores.lmdb": "LmdbRowStore",
    ".stores.memory": "MemoryRowStore",
    ".stores.template": "BaseRowReader BaseRowStore RowHeader StoreTransaction",
    ".repair.rpc.throttle": "Throttle",
    "peerkit.rpc.channels": "Channels listen new_server",
}
_MODULES_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names.split()}


def __getattr__(name: str) -> object:
    """Import a public name on first use (PEP 562)."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = import_module(_MODULES_BY_NAME.get(name, ".errors"), __name__)
    return globals().setdefault(name, getattr(module, name))


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
