"""A sharded, replicated store that is built on gossip and repair. Start reading in ``node``.

Applications use ``antientropy.ShardedStore``. The names here and in ``errors`` and ``limits`` are for a program that
owns its gossiper, as kvstore does. They are imported lazily, so that a client does not have to load numpy.
"""

lazy from antientropy.sharding.node import ShardedNode
lazy from antientropy.sharding.requests import Requests

__all__ = ["Requests", "ShardedNode"]
