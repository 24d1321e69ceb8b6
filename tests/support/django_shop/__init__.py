"""A small Django application. It runs in a process of its own, because Django changes global state."""
