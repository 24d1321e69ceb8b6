"""Benchmarks of repair, the replicator and the shared map."""
