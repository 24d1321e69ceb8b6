"""Implements the ``tablediff`` command, which compares and repairs SQL tables."""
