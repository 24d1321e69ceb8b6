"""The local endpoint: the values that this node publishes and the generation in which it publishes them.

All values of one call share a version. A tick has sixteen versions. Further calls wait for the next tick and are then
published together.

LEFT and shutdown are final statuses, and take the last version of their generation. Pending values are published before
them, and nothing is published afterward.

Only this node chooses its generation, but peers may hold state for it that it never published. For example, they may
know a higher generation or heartbeat because this node's disk was rolled back. They may believe that the node stopped
or was removed during a partition, or they may have received forged state. The node refutes such claims within seconds
by persisting and starting a new generation.

Sources: CASSANDRA-3654 and SWIM's refutation.
"""

import math
from collections.abc import Mapping
from typing import Final

from gossiper.core.model.application_states import (
    KEY_SYNTAX,
    MANAGED_KEYS,
    STOPPED_STATUSES,
    ApplicationState,
    can_transition,
    is_valid_key,
    parse_status,
)
from gossiper.core.model.effects import (
    Count,
    Effect,
    GenerationNotPersisted,
    PersistGeneration,
    Publish,
    Published,
    Warn,
)
from gossiper.core.model.messages import EndpointState
from gossiper.core.model.versions import COUNTERS_PER_TICK, GENERATION_STEP, next_tick, tick_of, version_of
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.liveness import RUNNING_INTERVALS
from gossiper.errors import LifecycleError, PublishError
from gossiper.limits import (
    KEY_BYTES_MAX,
    MANAGED_STATES_BYTES_MAX,
    METADATA_BYTES_MAX,
    STATES_PER_ENDPOINT_MAX,
)

#: The number of ticks for which tombstones are kept (a day at 1 s), unless they exceed the limits of a state first.
#: Peers that have missed a purged tombstone receive the full state.
TOMBSTONE_TICKS: Final = 86_400
#: The number of intervals to wait before retrying a failed write of the generation.
PERSIST_RETRY_INTERVALS: Final = 5
#: The minimum time between two new generations. It equals the generation step, so that no claim by a peer can push
#: generations ahead of the clock.
GENERATION_CHANGE_SECONDS_MIN: Final = float(GENERATION_STEP)


class LocalEndpoint:
    """Manages this node's generation and published values. It is the only writer of the local values."""

    def __init__(self, state: ClusterState, interval_ms: int) -> None:
        self.interval_ms = interval_ms
        self.stopped = False
        """Whether this node has stopped generating heartbeats and handling requests."""
        self._state = state
        self._pending_requests: list[Publish] = []
        self._started_at = state.now.monotonic
        """The monotonic time from which ticks are counted."""
        self._pending_generation = 0
        """The generation that is waiting to be persisted, or 0 if there is none."""
        self._next_persist_at = math.inf
        self._last_persist_at = -math.inf
        self._probed_generation = 0
        """The generation in which a peer last reached this node at its advertised endpoint."""
        self._rival_heartbeat = (0, 0)
        """The latest generation and heartbeat of another node that advertises the same endpoint."""
        self._rival_heartbeat_at = -math.inf

    @property
    def generation(self) -> int:
        """The current generation of this node."""
        return self._state.table.local.generation

    @property
    def heartbeat(self) -> int:
        """The latest heartbeat of this node."""
        return self._state.table.local.heartbeat

    @property
    def states_version(self) -> int:
        """The latest version that this node has published."""
        return self._state.table.local.states_version

    @property
    def status(self) -> str:
        """The current status of this node."""
        return self._state.table.local.status

    @property
    def can_publish(self) -> bool:
        """Whether gossip is running, and this generation has not published a final status such as LEFT."""
        return not (self.stopped or self._state.table.local.is_stopped)

    # -- generations -------------------------------------------------------------------------------------------------

    def start(self, generation: int) -> None:
        """Start a generation that is already persisted, and publish the current values in it."""
        values = self._state.table.local.build_view().metadata
        self._state.start_generation(generation)
        # The generation is a Unix timestamp. Count ticks from that second, so that peers can predict them.
        self._started_at = self._state.now.monotonic - min(1.0, max(0.0, self._state.now.wall - generation))
        self._state.publish(values, version_of(1, 0))

    def handle_generation_persisted(self, generation: int) -> None:
        """Switch to ``generation`` now that it has been written to disk."""
        if generation > self.generation and self.can_publish:
            self.start(generation)

    def handle_persist_failure(self, event: GenerationNotPersisted) -> list[Effect]:
        """Schedule a retry of the failed write. Peers ignore this node until it starts the new generation."""
        if event.generation != self._pending_generation or not self.can_publish:
            return []
        wait_seconds = PERSIST_RETRY_INTERVALS * self.interval_ms / 1000
        self._next_persist_at = self._state.now.monotonic + wait_seconds
        text = (
            f"cannot write generation {event.generation}: {event.reason}. Peers ignore this node until it is written; "
            f"retrying in {wait_seconds:g} s"
        )
        return [Count("gossiper_generations_not_persisted_total"), Warn("generation", text)]

    def persist_if_due(self) -> list[Effect]:
        """Return a ``PersistGeneration`` effect if the pending generation is due to be written."""
        if self._state.now.monotonic < self._next_persist_at:
            return []
        self._next_persist_at = math.inf
        if self._pending_generation <= self.generation or not self.can_publish:
            return []
        self._last_persist_at = self._state.now.monotonic
        return [PersistGeneration(self._pending_generation)]

    def _request_new_generation(self, seen_generation: int, reason: str) -> list[Effect]:
        self._pending_generation = seen_generation + GENERATION_STEP
        self._next_persist_at = self._last_persist_at + GENERATION_CHANGE_SECONDS_MIN
        text = f"{reason}; switching to generation {self._pending_generation}"
        return [Warn("own_generation", text), *self.persist_if_due()]

    # -- claims about this node --------------------------------------------------------------------------------------

    def record_probe(self, generation: int) -> None:
        """Record that a peer's probe for ``generation`` has reached this node at its advertised endpoint."""
        if generation == self.generation:
            self._probed_generation = generation

    @property
    def was_probed(self) -> bool:
        """Whether a probe has reached the current generation. That one reached an earlier generation proves nothing."""
        return self._probed_generation == self.generation

    def handle_claims(self) -> list[Effect]:
        """Resolve peers' conflicting claims about this node by starting a higher generation."""
        state = self._state
        if not (state.claims or state.needs_new_generation):
            return []
        claims, state.claims = state.claims, []
        needs_new_generation, state.needs_new_generation = state.needs_new_generation, False
        if self.stopped:
            return []
        effects = [*self._handle_claim(claim) for claim in claims if claim.generation >= self.generation]
        # This happens, for example, after the machine is restored from a snapshot.
        if needs_new_generation and self._pending_generation <= self.generation:
            reason = "peers reject this node's generation or hold state that it never published"
            effects += self._request_new_generation(self.generation, reason)
        return effects

    def _handle_claim(self, claim: EndpointState) -> list[Effect]:
        """Handle a peer's claim about this endpoint in the current generation or a later one."""
        local_host_id = self._state.table.local.host_id or ""
        host_id, removed_by = claim.get(ApplicationState.HOST_ID), claim.get(ApplicationState.REMOVED_BY)
        if host_id not in {None, local_host_id} and not self.was_probed and self._is_rival_running(claim):
            # Two nodes advertise the same address, and peers do not reach this one there. It must not outbid the other.
            return [Warn("double", f"the node with host id {host_id} advertises the same endpoint as this node")]
        if claim.generation <= max(self.generation, self._pending_generation - GENERATION_STEP):
            return []  # The current or the pending generation answers the claim.
        reason = f"peers have recorded generation {claim.generation} for this node"
        if removed_by is not None:
            reason = (
                f"this node is still running, but an operator removed it via the node with host id {removed_by}. To "
                "remove it, run `nodetool decommission` on it"
            )
        return self._request_new_generation(claim.generation, reason)

    def _is_rival_running(self, claim: EndpointState) -> bool:
        """Return False if the other node at this address has ended. Peers would never probe this one in its place."""
        now, heartbeat = self._state.now.monotonic, (claim.generation, claim.heartbeat)
        if heartbeat > self._rival_heartbeat:
            self._rival_heartbeat, self._rival_heartbeat_at = heartbeat, now
        if parse_status(claim.get(ApplicationState.STATUS)) in STOPPED_STATUSES:
            return False
        return claim.is_admitted or now - self._rival_heartbeat_at < RUNNING_INTERVALS * claim.interval_ms / 1000

    # -- publishing --------------------------------------------------------------------------------------------------

    def _advance_heartbeat(self, elapsed_seconds: float = 0.0) -> None:
        """Advance the heartbeat by at least one, and to where it should be ``elapsed_seconds`` into the generation."""
        table = self._state.table
        table.set_heartbeat(table.local, next_tick(self.heartbeat, elapsed_seconds, self.interval_ms / 1000))

    def tick(self) -> list[Published]:
        """Advance the heartbeat, publish pending values and purge old tombstones."""
        self._advance_heartbeat(self._state.now.monotonic - self._started_at)
        if self._state.table.local.is_stopped:
            return []
        published_effects = self._publish_pending()
        self._state.purge_tombstones(version_of(max(0, self.heartbeat - TOMBSTONE_TICKS), 0))
        return published_effects

    def publish(self, event: Publish) -> list[Published]:
        """Publish values immediately, or in the next tick if the current tick has no versions left.

        Returns:
            One ``Published`` effect for each request that was published immediately.

        Raises:
            PublishError: If a key or value is invalid. Nothing is published.
            LifecycleError: If this generation has published its final status.
        """
        self._check_not_final()
        check_values(event.values, self._collect_counted_values(), managed=False)
        self._pending_requests.append(event)
        return self._publish_pending()

    def change_status(self, value: str) -> list[Published]:
        """Publish all pending values, and then a new STATUS.

        Returns:
            One ``Published`` effect for each pending request.

        Raises:
            LifecycleError: If the transition from the current status is not allowed.
        """
        new_status = parse_status(value)
        if not can_transition(self.status, new_status):
            raise LifecycleError(f"cannot change status from {self.status or '(none)'} to {new_status}")
        if self._pending_requests and self.next_version() is None:
            self._advance_heartbeat()
        published_effects = self._publish_pending()
        self.publish_managed({ApplicationState.STATUS: value})
        return published_effects

    def publish_managed(self, values: Mapping[str, str | None]) -> None:
        """Publish managed values immediately, starting a new tick if necessary.

        Raises:
            PublishError: If a key or value is invalid. Nothing is published.
            LifecycleError: If this generation has published its final status.
        """
        self._check_not_final()
        check_values(values, self._collect_counted_values(), managed=True)
        version = self.next_version()
        if version is None:
            self._advance_heartbeat()
            version = version_of(self.heartbeat, 0)
        self._state.publish(values, version)

    def next_version(self) -> int | None:
        """Return the next version in the current tick, or None if the tick has no versions left."""
        last_version = self.states_version
        if tick_of(last_version) < self.heartbeat:
            return version_of(self.heartbeat, 0)
        return last_version + 1 if (last_version + 1) % COUNTERS_PER_TICK else None

    def _publish_pending(self) -> list[Published]:
        version = self.next_version()
        if not self._pending_requests or version is None:
            return []
        self._state.publish({**event.values for event in self._pending_requests}, version)
        pending_requests, self._pending_requests = self._pending_requests, []
        return [Published(event.ticket, version) for event in pending_requests]

    def _collect_counted_values(self) -> dict[str, str | None]:
        """Return all values that count toward the limits, including pending ones. None marks a deleted key."""
        states = self._state.table.local.values
        published_values = {key: None if value.deleted else value.value for key, value in states.items()}
        return published_values | {**event.values for event in self._pending_requests}

    def _check_not_final(self) -> None:
        if self._state.table.local.is_stopped:
            raise LifecycleError(f"cannot publish in the final status {self.status}; publish before the node leaves")


def check_values(values: Mapping[str, str | None], existing: Mapping[str, str | None], *, managed: bool) -> None:
    """Check that ``values`` can be published in addition to ``existing``.

    Keys in ``MANAGED_KEYS`` are only allowed if ``managed`` is True.

    Raises:
        PublishError: If a key or value is invalid, or a limit would be exceeded.
    """
    if not values:
        raise PublishError("nothing to publish: expected at least one key")
    for key, value in values.items():
        _check_value(key, value, managed=managed)
    _check_limits({key: value for key, value in {**existing, **values}.items() if value is not None})


def _check_value(key: str, value: str | None, *, managed: bool) -> None:
    if not is_valid_key(key) or len(key.encode()) > KEY_BYTES_MAX:
        raise PublishError(f"invalid key {key!r}: expected {KEY_SYNTAX}")
    if key in MANAGED_KEYS and not managed:
        raise PublishError(f"cannot publish {key}: the key is reserved for the gossiper")
    if value is not None and not isinstance(value, str):
        raise PublishError(f"the value of {key} must be a string, got {type(value).__name__}")


def _check_limits(all_values: Mapping[str, str]) -> None:
    # Managed keys have their own limits, so that a node can always announce that it is draining or leaving.
    managed_values = {key: value for key, value in all_values.items() if key in MANAGED_KEYS}
    application_values = {key: value for key, value in all_values.items() if key not in MANAGED_KEYS}
    states_max = STATES_PER_ENDPOINT_MAX - len(MANAGED_KEYS)
    if len(application_values) > states_max:
        raise PublishError(
            f"too many application states: expected at most {states_max}, got {len(application_values)}; "
            "delete keys that are no longer needed"
        )
    if (size_bytes := _measure_values(application_values)) > METADATA_BYTES_MAX:
        raise PublishError(
            f"the metadata is too large: expected at most {METADATA_BYTES_MAX} bytes of keys and values in total, got "
            f"{size_bytes}; delete keys that are no longer needed, or publish a reference to the data instead"
        )
    if (size_bytes := _measure_values(managed_values)) > MANAGED_STATES_BYTES_MAX:
        raise PublishError(
            f"the states managed by the gossiper are too large: expected at most {MANAGED_STATES_BYTES_MAX} bytes in "
            f"total, got {size_bytes}"
        )


def _measure_values(values: Mapping[str, str]) -> int:
    return sum(len(key.encode()) + len(value.encode()) for key, value in values.items())
