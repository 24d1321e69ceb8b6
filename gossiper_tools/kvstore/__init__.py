"""A key-value store: a sharded, replicated cluster with a client protocol and a command line.

The public names are imported lazily, so that ``kvstore --help`` does not have to import gRPC.
"""

from __future__ import annotations

from peerkit.imports import import_lazily

TYPE_CHECKING = False  # Avoids importing typing, which takes longer to import than this package.
if TYPE_CHECKING:
    from gossiper_tools.kvstore.client import AsyncKeyValueClient, Consistency, KeyValue, KeyValueClient, Mutation
    from gossiper_tools.kvstore.config import KvStoreConfig
    from gossiper_tools.kvstore.errors import KvStoreError
    from gossiper_tools.kvstore.node import KvStoreNode

__all__ = [
    "AsyncKeyValueClient",
    "Consistency",
    "KeyValue",
    "KeyValueClient",
    "KvStoreConfig",
    "KvStoreError",
    "KvStoreNode",
    "Mutation",
]

_MODULES_BY_NAME = {
    "AsyncKeyValueClient": "client",
    "Consistency": "client",
    "KeyValue": "client",
    "KeyValueClient": "client",
    "KvStoreConfig": "config",
    "KvStoreError": "errors",
    "KvStoreNode": "node",
    "Mutation": "client",
}


def __getattr__(name: str) -> object:
    """Import a public name on first use (PEP 562)."""
    if name not in _MODULES_BY_NAME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_lazily(f"{__name__}.{_MODULES_BY_NAME[name]}"), name)
