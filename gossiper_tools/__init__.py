"""The ``kvstore`` and ``nodetool`` programs, which are built on the gossip and repair libraries."""
