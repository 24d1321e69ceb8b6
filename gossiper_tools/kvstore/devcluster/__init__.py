"""Runs a development cluster of child processes on loopback, for ``kvstore cluster`` and ``kvstore demo``."""
