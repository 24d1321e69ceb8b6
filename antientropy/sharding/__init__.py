"""A sharded, replicated store that is built on gossip and repair. Start reading in ``node``.

Applications use ``antientropy.ShardedStore``. The names here and in ``errors`` and ``limits`` are for a program that
owns its gossiper, as kvstore does. They are imported lazily, so that a client does not have to load numpy.
"""

from __future__ import annotations

from peerkit.imports import import_lazily

TYPE_CHECKING = False  # Avoids importing typing, which takes longer to load than this package.
if TYPE_CHECKING:
    from antientropy.sharding.node import ShardedNode
    from antientropy.sharding.requests import Requests

__all__ = ["Requests", "ShardedNode"]


def __getattr__(name: str) -> object:
    """Import a public name on first use (PEP 562)."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_lazily(".node" if name == "ShardedNode" else ".requests", __name__), name)
