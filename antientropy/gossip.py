"""The helpers for a gossiper that the shared map and the sharded store both need. Repair does not use them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from gossiper import AsyncGossiper, Status

#: The statuses of a former member. The gossiper's own set is internal, and this package uses only its public names.
GONE_STATUSES: Final = frozenset({Status.LEFT, Status.REMOVED})


async def publish_changes(gossiper: AsyncGossiper, values: Mapping[str, str]) -> None:
    """Publish those ``values`` that differ from the member's current ones, so that a periodic call causes no gossip."""
    view = gossiper.member(gossiper.endpoint)
    changes = {key: value for key, value in values.items() if view is None or view.get(key) != value}
    if changes:
        await gossiper.publish(changes)
