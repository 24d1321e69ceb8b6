"""Benchmarks of the digest exchange, and of how states spread."""
