"""Benchmarks of failure detection, and of what a running member costs."""
