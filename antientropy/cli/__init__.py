"""Implements the ``antientropy`` command, which compares and repairs SQL tables."""
