"""A key-value store: a sharded, replicated cluster with a client protocol and a command line.

The public names are imported lazily, so that ``kvstore --help`` does not have to import gRPC.
"""

lazy from gossiper_tools.kvstore.client import AsyncKeyValueClient, Consistency, KeyValue, KeyValueClient, Mutation
lazy from gossiper_tools.kvstore.config import KvStoreConfig
lazy from gossiper_tools.kvstore.errors import KvStoreError
lazy from gossiper_tools.kvstore.node import KvStoreNode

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
