"""Coordinates a repair: opens a session for each range, validates the replicas and streams the rows that differ."""
