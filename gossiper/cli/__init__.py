"""The ``gossiper`` command."""
