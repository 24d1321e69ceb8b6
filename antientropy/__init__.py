"""Makes replicas of a key range equal again: compares hash trees, finds exactly the rows that differ, moves those.

Give a :class:`RepairService` your stores and who the replicas are, register it on the server of your peers, and ask it
to :meth:`~RepairService.repair`. Stores: :class:`MemoryRowStore` here, ``antientropy.stores.lmdb.LmdbRowStore`` (which
imports lmdb), or your own that keeps :class:`RowStore`.

The names below are loaded on first use: a command that only asks a node should not wait for numpy.
"""

from __future__ import annotations

from importlib import import_module

TYPE_CHECKING = False  # as in typing, which takes longer to import than this package
if TYPE_CHECKING:
    from antientropy.admin import RepairAdmin
    from antientropy.config import RepairConfig
    from antientropy.core.hashing import row_digest, token_of
    from antientropy.core.merkle import HashTree, Root
    from antientropy.core.modes import RepairMode, Strategy
    from antientropy.core.rows import Changes, Row, RowDigests
    from antientropy.core.schedule import SchedulerSettings
    from antientropy.core.tokens import TokenRange
    from antientropy.errors import (
        AntiEntropyError,
        ConfigError,
        PeerError,
        RepairError,
        RepairRequestError,
        RepairRunningError,
        RowRefusedError,
        ServiceStoppedError,
        StoreClosedError,
        StoreCorruptError,
        StoreError,
        StoreFullError,
        StoreInUseError,
        StoreReadOnlyError,
        UnknownKeyspaceError,
    )
    from antientropy.membership import FixedMembership, Membership, ReplicatedRange
    from antientropy.metrics import RepairMetrics
    from antientropy.models import (
        FlowPreview,
        RangeSummary,
        RepairInfo,
        RepairOptions,
        RepairState,
        RepairStatistics,
        RepairUpdate,
        ReplicaDescription,
    )
    from antientropy.replica.indexed import Replica, ReplicaSnapshot
    from antientropy.rpc.throttle import Throttle
    from antientropy.scheduler import RepairScheduler
    from antientropy.service import RepairService
    from antientropy.stores.base import RowReader, RowStore
    from antientropy.stores.lmdb import LmdbRowStore
    from antientropy.stores.memory import MemoryRowStore
    from peerkit.rpc.channels import new_server

__all__ = [
    "AntiEntropyError",
    "Changes",
    "ConfigError",
    "FixedMembership",
    "FlowPreview",
    "HashTree",
    "LmdbRowStore",
    "Membership",
    "MemoryRowStore",
    "PeerError",
    "RangeSummary",
    "RepairAdmin",
    "RepairConfig",
    "RepairError",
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
    "ReplicaSnapshot",
    "ReplicatedRange",
    "Root",
    "Row",
    "RowDigests",
    "RowReader",
    "RowRefusedError",
    "RowStore",
    "SchedulerSettings",
    "ServiceStoppedError",
    "StoreClosedError",
    "StoreCorruptError",
    "StoreError",
    "StoreFullError",
    "StoreInUseError",
    "StoreReadOnlyError",
    "Strategy",
    "Throttle",
    "TokenRange",
    "UnknownKeyspaceError",
    "new_server",
    "row_digest",
    "token_of",
]

#: By module; all others are errors.
_NAMES = {
    ".admin": "RepairAdmin",
    ".models": "FlowPreview RangeSummary RepairOptions RepairStatistics RepairUpdate ReplicaDescription "
    "RepairInfo RepairState",
    ".config": "RepairConfig",
    ".core.hashing": "row_digest token_of",
    ".core.merkle": "HashTree Root",
    ".core.modes": "RepairMode Strategy",
    ".core.rows": "Changes Row RowDigests",
    ".core.schedule": "SchedulerSettings",
    ".core.tokens": "TokenRange",
    ".membership": "FixedMembership Membership ReplicatedRange",
    ".metrics": "RepairMetrics",
    ".replica.indexed": "Replica ReplicaSnapshot",
    ".scheduler": "RepairScheduler",
    ".service": "RepairService",
    ".stores.base": "RowReader RowStore",
    ".stores.lmdb": "LmdbRowStore",
    ".stores.memory": "MemoryRowStore",
    ".rpc.throttle": "Throttle",
    "peerkit.rpc.channels": "new_server",
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names.split()}


def __getattr__(name: str) -> object:
    """Load a public name on first use (PEP 562)."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = import_module(_MODULES.get(name, ".errors"), __name__)
    return globals().setdefault(name, getattr(module, name))


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
