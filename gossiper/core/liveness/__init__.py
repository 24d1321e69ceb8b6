"""Failure detection through monitors, probes, suspicions and local health."""
