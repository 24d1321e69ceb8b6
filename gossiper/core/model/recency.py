"""Bounds a dictionary by evicting the entry that was stored least recently."""


def store_latest[K, V](entries: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Make ``key`` the last of ``entries``, and evict the first if there are then more than ``size_max``."""
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > size_max:
        del entries[next(iter(entries))]
