"""The LMDB store and the in-memory store."""
