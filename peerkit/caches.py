"""Lists the caches that grow with each new peer, so that a member can empty them without importing their modules."""

from typing import Any, Final

#: Functions with ``functools.lru_cache``. A member empties their caches when it has forgotten other members.
PEER_CACHES: Final[list[Any]] = []
