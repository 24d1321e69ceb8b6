"""Finds the rows that differ between two replicas, using sketches or the Merkle tree."""
