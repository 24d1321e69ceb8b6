"""Benchmarks of the key-value store."""
