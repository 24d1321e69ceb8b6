"""A driver with a manual clock for one `ClusterState`, for testing individual rules."""

from dataclasses import replace
from typing import Any

from gossiper.core.model.events import EndpointView
from gossiper.core.model.member import Member
from gossiper.core.model.messages import (
    PROTOCOL_VERSION,
    EndpointState,
    Sender,
    VersionedValue,
)
from gossiper.core.model.versions import Now
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.liveness import Trigger
from gossiper.core.state.quarantine import SavedPeer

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

    def __init__(self, *, failure_detection: str = "monitors", **options: Any) -> None:
        sender = Sender("shop", PROTOCOL_VERSION, LOCAL, 0, failure_detection=failure_detection)
        self.state = ClusterState(
            sender, 1000, START, neighbor_count=4, has_verdicts=failure_detection == "monitors", **options
        )
        self.table = self.state.table
        self.state.start_generation(GENERATION)

    def advance(self, seconds: float) -> None:
        self.table.now = Now(self.state.now.monotonic + seconds, self.state.now.wall + seconds)

    def apply(
        self, endpoint: str = A, values: dict[str, str | VersionedValue] | None = None, version: int = 10, **fields: Any
    ) -> int:
        """Apply a delta as if it came directly from the endpoint that it describes."""
        return self.state.apply([build_delta(endpoint, values, version, **fields)], endpoint)

    def add_member(self, endpoint: str = A, *, generation: int = GENERATION, **values: str) -> Member:
        """Add and return a NORMAL member that has replied to a probe, and discard the events."""
        self.apply(endpoint, {"STATUS": "NORMAL", **values}, generation=generation)
        self.reply(endpoint)
        self.table.drain_events()
        return self.member(endpoint)

    def restore_address(self, endpoint: str = A, host_id: str = "") -> None:
        """Add an endpoint of an earlier run whose generation was not saved."""
        self.state.restore_peers([SavedPeer(endpoint, host_id, "", "", 0)])

    def reply(self, endpoint: str = A) -> None:
        """Record a probe reply from the current generation of `endpoint`."""
        self.state.peers.record_probe_reply(self.member(endpoint), 0)

    def mark_down(self, endpoint: str = A) -> None:
        """Mark `endpoint` down, as the failure detection in use would."""
        self.state.peers.apply(
            self.member(endpoint), Trigger.CONVICTION if self.table.has_verdicts else Trigger.TIMEOUT
        )

    def member(self, endpoint: str = A) -> Member:
        member = self.table.get(endpoint)
        assert member is not None, endpoint
        return member

    def view(self, endpoint: str = A) -> EndpointView:
        return self.member(endpoint).build_view()

    def export(self, endpoint: str = A) -> EndpointState:
        """Return the full state that this node would send to a peer, including tombstones."""
        return self.member(endpoint).build_state()

    def drain_event_types(self) -> list[type]:
        return [type(event) for event in self.table.drain_events()]
