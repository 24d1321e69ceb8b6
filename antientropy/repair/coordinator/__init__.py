"""Coordinates a repair: validates the replicas, opens sessions and streams the rows that differ."""
