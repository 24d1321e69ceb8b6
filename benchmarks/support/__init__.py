"""Clusters, test data and formatting that the benchmarks share."""
