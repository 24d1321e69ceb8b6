"""Tools for testing services that use a gossiper: in-process clusters, fault injection and virtual time.

``MemoryCluster`` starts gossipers on an in-memory network. ``run`` runs a coroutine on a virtual-time event loop, where
waiting takes no real time, and ``VirtualClock`` is the clock of one node on such a loop. ``BlockingCluster`` does the
same as ``MemoryCluster`` for synchronous programs, in real time. ``isolated`` keeps an application's own members away
from all others. ``gossiper.testing.plugin`` does that for every test of pytest, and provides fixtures. See
``docs/testing.md``.
"""

from collections.abc import Callable
from typing import Any

from gossiper.testing.blocking import BlockingCluster
from gossiper.testing.cluster import MemoryCluster
from gossiper.testing.isolation import isolated
from gossiper.testing.virtual_loop import (
    VirtualClock,
    VirtualDeadlockError,
    VirtualLimitError,
    run,
)
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind, MemoryNetwork

RunVirtual = Callable[..., Any]
"""The type of the ``run_virtual`` fixture, for use in annotations."""

__all__ = [
    "BlockingCluster",
    "Crossing",
    "Fault",
    "FaultKind",
    "MemoryCluster",
    "MemoryNetwork",
    "RunVirtual",
    "VirtualClock",
    "VirtualDeadlockError",
    "VirtualLimitError",
    "isolated",
    "run",
]
