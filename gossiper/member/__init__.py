"""The runtime of a cluster member: the public API, startup, persistence and the protocol thread."""
