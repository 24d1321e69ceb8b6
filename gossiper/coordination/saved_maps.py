"""The cluster's record of the shared maps that exist in files.

A file outlives the gossip state of its process, which is lost when another process takes the port or the member is
forgotten. A newcomer would then start with an empty map. Every member therefore publishes the ``SAVED_MAP_`` keys that
it has seen on any peer. They form a grow-only set, which lasts as long as some member is running.
"""

from __future__ import annotations

from collections.abc import Iterable

from gossiper.core.interface import CoreInterface
from gossiper.core.model.effects import Effect, Warn
from gossiper.core.model.events import MembershipEvent
from gossiper.errors import PublishError
from peerkit.maps import SAVED_KEY_PREFIX, SAVED_MAPS_MAX


class SavedMaps:
    """Copies the keys of saved maps from the states of peers to the local one."""

    def __init__(self, core: CoreInterface) -> None:
        self._core = core
        self._names: dict[str, str] = {}
        """The name of each saved map, by its key."""

    def handle_events(self, events: Iterable[MembershipEvent]) -> None:
        """Read the keys of the members that have changed."""
        for event in events:
            member = self._core.get_member(getattr(event, "endpoint", ""))
            if member is None:
                continue
            for key, value in member.values.items():
                if key.startswith(SAVED_KEY_PREFIX) and not value.deleted and len(self._names) < SAVED_MAPS_MAX:
                    self._names.setdefault(key, value.value)

    def publish(self) -> list[Effect]:
        """Publish the keys that the local state lacks."""
        local = self._core.local
        missing = {key: name for key, name in self._names.items() if local.get(key) is None}
        try:
            self._core.publish(missing)
        except PublishError as error:
            return [Warn("saved_maps", f"this member cannot pass on the record of saved maps: {error}")]
        return []
