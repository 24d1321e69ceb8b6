"""Test a service that uses a gossiper: whole clusters in one process, with faults at will, in virtual time.

``MemoryCluster`` starts gossipers on an in-memory network. ``run`` runs a coroutine on a loop of virtual time, where a
minute takes about as long as its computations; ``VirtualClock`` is the clock of one node there. For pytest there are
fixtures in ``gossiper.testing.plugin``. See ``docs/testing.md``.
"""

from collections.abc import Callable
from typing import Any

from gossiper.testing.cluster import MemoryCluster
from gossiper.testing.virtual_loop import (
    VirtualClock,
    VirtualDeadlockError,
    VirtualEventLoop,
    VirtualLimitError,
    VirtualRunner,
    VirtualTimeError,
    run,
)
from gossiper.transport.memory import MemoryTransport
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind, MemoryNetwork

RunVirtual = Callable[..., Any]
"""The type of the fixture ``run_virtual``, for annotations."""

__all__ = [
    "Crossing",
    "Fault",
    "FaultKind",
    "MemoryCluster",
    "MemoryNetwork",
    "MemoryTransport",
    "RunVirtual",
    "VirtualClock",
    "VirtualDeadlockError",
    "VirtualEventLoop",
    "VirtualLimitError",
    "VirtualRunner",
    "VirtualTimeError",
    "run",
]
