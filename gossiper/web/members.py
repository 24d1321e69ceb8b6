"""The list of members on the status page."""

import json
from collections.abc import Sequence

from gossiper.core.model.application_states import GONE_STATUSES
from gossiper.core.model.events import EndpointView
from gossiper.core.model.messages import Liveness
from gossiper.web.history import INTERNAL_PREFIX, PUBLIC_KEYS


class MemberList:
    """The members that one visitor sees. An update describes only those that have changed since the previous one.

    Args:
        cluster_name: The name of the cluster.
        observer: The endpoint of the local node.
        is_private: Whether the visitor may see the values of applications.
    """

    def __init__(self, cluster_name: str, observer: str, *, is_private: bool) -> None:
        self._header = {"cluster": cluster_name, "observer": observer, "has_values": is_private}
        self._is_private = is_private
        self._sources: list[tuple[object, ...]] | None = None
        self._entries: dict[str, tuple[tuple[object, ...], dict[str, object] | None]] = {}
        """The source and the description of each endpoint. A member that is gone has no description."""
        self.count = 0
        """The number of listed members."""
        self.json = ""
        """The list as JSON."""

    def update(self, views: Sequence[EndpointView]) -> None:
        """Replace the list with ``views``. Of a member that has left or was removed, only the status is kept."""
        # Comparing whole views would be of no use, because they include the heartbeat.
        sources: list[tuple[object, ...]] = [
            (view.endpoint, view.generation, view.liveness, view.confirmed, view.metadata) for view in views
        ]
        if sources == self._sources:
            return
        entries = {}
        for view, source in zip(views, sources, strict=True):
            entry = self._entries.get(view.endpoint)
            entries[view.endpoint] = entry if entry and entry[0] == source else (source, self._describe(view))
        members = [description for _, description in entries.values() if description is not None]
        departures = {view.endpoint: view.status for view in views if entries[view.endpoint][1] is None}
        self._sources, self._entries = sources, entries
        self.count, self.json = len(members), json.dumps({**self._header, "members": members, "departures": departures})

    def _describe(self, view: EndpointView) -> dict[str, object] | None:
        """Return what the page shows of a member. It must depend only on the fields that :meth:`update` compares."""
        if (status := view.status) in GONE_STATUSES:
            return None
        return {
            "endpoint": view.endpoint,
            "liveness": view.liveness if view.confirmed else Liveness.UNKNOWN,
            "status": status,
            "serving": view.serving,
            "reason": view.health_reason,
            "generation": view.generation,
            "values": {
                key: value
                for key, value in sorted(view.metadata.items())
                if key in PUBLIC_KEYS or (self._is_private and not key.startswith(INTERNAL_PREFIX))
            },
        }
