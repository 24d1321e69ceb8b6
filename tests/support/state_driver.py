"""A `ClusterState` driver with a manual clock, for testing individual state rules."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from gossiper.core.events import EndpointView
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.messages import EndpointState, VersionedValue
from gossiper.core.state import ClusterState
from gossiper.core.versions import Now

START = Now(monotonic=1000.0, wall=1_800_000_000.0)
#: A node of this generation with an interval of 1 s reaches `HEARTBEAT` at `START`.
HEARTBEAT = 100
GENERATION = int(START.wall) - HEARTBEAT
LOCAL, A, B, C, D = (f"127.0.0.{host}:7000" for host in range(1, 6))


def build_delta(
    endpoint: str = A, values: dict[str, str | VersionedValue] | None = None, version: int = 10, **fields: Any
) -> EndpointState:
    """Return a state that is complete up to `version`. Plain strings in `values` are assigned that version."""
    pairs = tuple(
        (key, VersionedValue(version, value) if isinstance(value, str) else value)
        for key, value in (values or {}).items()
    )
    return replace(EndpointState(endpoint, GENERATION, 1000, HEARTBEAT, 0, version, pairs), **fields)


def build_tombstone(version: int) -> VersionedValue:
    return VersionedValue(version, "", deleted=True)


class StateDriver:
    """A wrapper around the cluster state of node `LOCAL`, running in generation `GENERATION`."""

    def __init__(self, **options: Any) -> None:
        windows = ArrivalWindows(size=100, first_interval_seconds=1.0, interval_seconds_max=2.0)
        detector = PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)
        self.state = ClusterState(detector, endpoint=LOCAL, cluster_name="shop", now=START, **options)
        self.table = self.state.table
        self.state.start_generation(GENERATION, 1000)

    def advance(self, seconds: float) -> None:
        self.state.now = Now(self.state.now.monotonic + seconds, self.state.now.wall + seconds)

    def apply(
        self, endpoint: str = A, values: dict[str, str | VersionedValue] | None = None, version: int = 10, **fields: Any
    ) -> int:
        """Apply a delta as if it came directly from the endpoint that it describes."""
        return self.state.apply([build_delta(endpoint, values, version, **fields)], endpoint)

    def add_member(self, endpoint: str = A, *, generation: int = GENERATION, **values: str) -> int:
        """Add a NORMAL member that has replied to a probe, discard the events, and return its slot."""
        self.apply(endpoint, {"STATUS": "NORMAL", **values}, generation=generation)
        slot = self.slot(endpoint)
        self.state.handle_probe_reply(slot, generation, HEARTBEAT)
        self.state.drain_events()
        return slot

    def slot(self, endpoint: str = A) -> int:
        slot = self.table.find_slot(endpoint)
        assert slot is not None, endpoint
        return slot

    def view(self, endpoint: str = A) -> EndpointView:
        return self.state.get_view(self.slot(endpoint))

    def export(self, endpoint: str = A) -> EndpointState:
        """Return the full state that this node would send to a peer, including tombstones."""
        return self.table.build_state(self.slot(endpoint), 0)

    def drain_event_types(self) -> list[type]:
        return [type(event) for event in self.state.drain_events()]
