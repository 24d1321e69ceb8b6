"""The LMDB store, the in-memory store, and the temporary copy of an application's store."""
