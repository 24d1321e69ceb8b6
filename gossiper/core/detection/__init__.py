"""Failure detection: phi, and the two methods that turn observations into triggers for ``state.liveness``."""
