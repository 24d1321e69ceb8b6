"""The programs ``kvstore`` and ``nodetool``, which use the gossip and repair libraries."""
