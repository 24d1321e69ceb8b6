"""LocalEndpoint: what this node publishes about itself, and in which generation.

Versions: all values of one call have the same version. A tick has sixteen versions; further calls wait for the next
tick and are published together.

The last word: LEFT and shutdown are the last version of their generation. What waits is published before, and nothing
afterwards.

Generation: only this node decides what it is. Peers may know something of it that it never said: a greater generation
or heartbeat, after its disk was set back; that it has stopped or was removed, while it was cut off; or a lie. Then it
takes the next generation, as soon as that is on disk, and is back within seconds. It stops when another node has its
host id or its address, and answers there. Sources: CASSANDRA-3654; Cassandra's host id collisions; SWIM's refutation.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from gossiper.core.application_states import (
    MANAGED_KEYS,
    ApplicationState,
    Status,
    is_key,
    may_follow,
    status_of,
)
from gossiper.core.effects import (
    Count,
    Effect,
    GenerationNotPersisted,
    Notify,
    PersistGeneration,
    Publish,
    Published,
    Stop,
    Warn,
)
from gossiper.core.events import LocalStopped
from gossiper.core.messages import EndpointState
from gossiper.core.state import ClusterState
from gossiper.core.versions import COUNTERS_PER_TICK, GENERATION_STEP, tick_of, version_of
from gossiper.errors import LifecycleError, PublishError
from gossiper.limits import (
    ENDPOINT_STATES_BYTES_MAX,
    GENERATION_AHEAD_SECONDS_MAX,
    KEY_BYTES_MAX,
    MANAGED_STATES_BYTES_MAX,
    STATES_PER_ENDPOINT_MAX,
    VALUE_BYTES_MAX,
)

#: Deletions are dropped after a day of ticks. Peers that were away for longer get the whole state.
TOMBSTONE_TICKS: Final = 86_400
#: A generation that could not be written is tried again after so many intervals.
PERSIST_RETRY_INTERVALS: Final = 5
#: At most one new generation in so many seconds. It is greater by as much, so that generations never run ahead of the
#: clock, whatever peers say.
TAKE_GREATER_SECONDS: Final = float(GENERATION_STEP)
#: In one of these a node can go on in a greater generation.
_RESUMABLE: Final = frozenset(
    {Status.NONE, Status.BOOT, Status.BOOT_REPLACE, Status.NORMAL, Status.LEAVING, Status.HIBERNATE}
)


class LocalEndpoint:
    """The only writer of this node's row in ``state``."""

    def __init__(self, state: ClusterState, interval_ms: int) -> None:
        self.interval_ms = interval_ms
        self.stopped = False
        """This node neither ticks nor answers any more."""
        self._state = state
        self._waiting: list[Publish] = []
        self._began = 0.0
        """The monotonic time from which ticks are counted."""
        self._wanted_generation = 0
        """The generation that is to be written; 0: none."""
        self._persist_again_at = math.inf
        self._took_greater_at = -math.inf
        self._called_in = 0
        """The generation in which a peer has last reached this node at its endpoint."""

    @property
    def generation(self) -> int:
        """The generation of this node."""
        return int(self._state.table.generation[self._state.local_row])

    @property
    def heartbeat(self) -> int:
        """The newest tick of this node."""
        return int(self._state.table.heartbeat[self._state.local_row])

    def heartbeat_age_ms(self) -> int:
        """For how long the newest tick has been due."""
        return max(0, round((self._state.now.monotonic - self._began) * 1000) - self.heartbeat * self.interval_ms)

    @property
    def states_version(self) -> int:
        """The newest version of this node."""
        return int(self._state.table.states_version[self._state.local_row])

    @property
    def status(self) -> str:
        """The status of this node."""
        return self._state.view(self._state.local_row).status

    def values(self) -> dict[str, str | None]:
        """The published values, without those that were deleted or have expired."""
        view = self._state.view(self._state.local_row)
        return {key: value.value for key, value in view.states.items()}

    # -- generations -------------------------------------------------------------------------------------------------

    def begin(
        self,
        generation: int,
        values: Mapping[str, str | None],
        expiries_ms: Mapping[str, int] = MappingProxyType({}),
    ) -> None:
        """Begin a generation that is on disk, and publish ``values``.

        Raises:
            PublishError: a value is not acceptable.
        """
        check_values(values, {}, managed=True)
        self._state.begin_generation(generation, self.interval_ms)
        # Ticks count from the epoch second that is the generation, so that others can predict them.
        self._began = self._state.now.monotonic - min(1.0, max(0.0, self._state.now.wall - generation))
        self._state.publish(values, version_of(1, 0), expiries_ms)

    def resume(self, generation: int, changes: Mapping[str, str | None]) -> None:
        """Begin a generation that is on disk with the present values and ``changes``."""
        states = self._state.view(self._state.local_row).states
        expiries_ms = {key: value.expires_at_ms for key, value in states.items()}
        self.begin(generation, {**self.values(), **changes}, expiries_ms)

    def generation_persisted(self, generation: int) -> None:
        """Go on in a greater generation that is on disk now."""
        if generation > self.generation and self._can_resume():
            self.resume(generation, {})

    def generation_not_persisted(self, event: GenerationNotPersisted) -> list[Effect]:
        """Try again later: without that generation peers ignore this node."""
        if event.generation != self._wanted_generation or not self._can_resume():
            return []
        wait_seconds = PERSIST_RETRY_INTERVALS * self.interval_ms / 1000
        self._persist_again_at = self._state.now.monotonic + wait_seconds
        text = (
            f"cannot write generation {event.generation}: {event.reason}. Peers ignore this node until it is written; "
            f"next try in {wait_seconds:g} s"
        )
        return [Count("gossiper_generations_not_persisted_total"), Warn("generation", text)]

    def persist_again(self) -> list[Effect]:
        """Try again to write the generation, when it is time."""
        if self._state.now.monotonic < self._persist_again_at:
            return []
        self._persist_again_at = math.inf
        if self._wanted_generation <= self.generation or not self._can_resume():
            return []
        self._took_greater_at = self._state.now.monotonic
        return [PersistGeneration(self._wanted_generation)]

    def _can_resume(self) -> bool:
        return not self.stopped and self.status in _RESUMABLE

    def _take_greater(self, seen: int, why: str) -> list[Effect]:
        self._wanted_generation = seen + GENERATION_STEP
        self._persist_again_at = self._took_greater_at + TAKE_GREATER_SECONDS
        text = f"{why}; this node goes on in generation {self._wanted_generation}"
        return [Warn("own_generation", text), *self.persist_again()]

    # -- what peers say of this node ---------------------------------------------------------------------------------

    def called(self, generation: int) -> None:
        """A peer has reached this node at its endpoint, and asks for a sign of life in a generation."""
        if generation == self.generation:
            self._called_in = generation

    def answer_claims(self) -> list[Effect]:
        """React to what peers said of this node: take a greater generation, or stop."""
        state = self._state
        claims, state.claims = state.claims, []
        outdone, state.outdone = state.outdone, False
        if self.stopped:
            return []
        if state.host_id_winner is not None:
            return self._stop(
                f"{state.host_id_winner} has the same host id and a greater generation, so it stays. Was a data "
                "directory copied? Give each node its own"
            )
        effects: list[Effect] = []
        for claim in claims:
            if claim.generation >= self.generation:
                effects += self._answer_claim(claim)
            if self.stopped:
                return effects
        if outdone and self._wanted_generation <= self.generation:
            # For example after the machine was set back to a snapshot.
            effects += self._take_greater(
                self.generation, "peers know something of this node that it has not said, or refuse its generation"
            )
        return effects

    def _answer_claim(self, claim: EndpointState) -> list[Effect]:
        """``claim`` is a state of this node in its present generation or a greater one."""
        own_host_id = self._state.view(self._state.local_row).host_id or ""
        host_id, removed_by = claim.get(ApplicationState.HOST_ID), claim.get(ApplicationState.REMOVED_BY)
        if host_id not in {None, own_host_id} and self._called_in != self.generation:
            # Two nodes advertise one address, and peers do not reach this one there.
            if claim.generation == self.generation and own_host_id > str(host_id):
                return self._stop(f"the node with host id {host_id} uses the same endpoint")
            return [Warn("double", f"the node with host id {host_id} uses the endpoint of this node, too")]
        if removed_by is not None:
            why = (
                f"an operator removed this node, on the node with host id {removed_by}, but it lives. To take it out "
                "for good, run `nodetool decommission` on it"
            )
            return self.outrun(claim.generation, why)
        return self.outrun(claim.generation)

    def outrun(self, seen: int, why: str = "") -> list[Effect]:
        """Take a greater generation than ``seen``, which peers know of this node."""
        if seen <= max(self.generation, self._wanted_generation - GENERATION_STEP):
            return []
        if seen > self._state.latest_wall + GENERATION_AHEAD_SECONDS_MAX:
            return [Count("gossiper_refused_entries_total", "invalid_generation")]
        return self._take_greater(seen, why or f"peers know generation {seen} of this node")

    def _stop(self, reason: str) -> list[Effect]:
        self.stopped = True
        return [Notify(LocalStopped(self._state.endpoint, reason)), Stop(reason)]

    # -- publishing --------------------------------------------------------------------------------------------------

    def beat(self) -> None:
        """A new heartbeat, for somebody who doubts that this node is alive."""
        self._state.tick(self._state.now.monotonic - self._began)

    def tick(self) -> list[Published]:
        """A new heartbeat. Publish what waited for it, delete what has expired, drop old deletions."""
        self.beat()
        if self._has_stopped():
            return []
        published = self._publish_waiting()
        states = self._state.table.states[self._state.local_row]
        expired = [key for key, value in states.items() if 0 < value.expires_at_ms <= self._state.now.wall_ms]
        version = self.next_version()
        if (expired or self._state.has_new_certificate()) and version is not None:
            self._state.publish(dict.fromkeys(sorted(expired)), version, {})
        self._state.drop_deletions(version_of(max(0, self.heartbeat - TOMBSTONE_TICKS), 0))
        return published

    def publish(self, event: Publish) -> list[Published]:
        """Publish now, or with the next tick when this one has no version left.

        Raises:
            PublishError: a value is not acceptable; nothing was published.
            LifecycleError: this generation has ended.
        """
        self._refuse_after_last_words()
        check_values(event.values, self._present(), managed=False)
        self._waiting.append(event)
        return self._publish_waiting()

    def change_status(self, value: str, more: Mapping[str, str | None]) -> list[Published]:
        """Take another STATUS, and ``more`` values of this library, after everything that waits.

        Raises:
            LifecycleError: the status may not follow the present one.
        """
        wanted = status_of(value)
        if not may_follow(self.status, wanted):
            raise LifecycleError(f"a node that is {self.status or 'not yet a member'} cannot become {wanted}")
        if self._waiting and self.next_version() is None:
            self._state.tick(0.0)
        published = self._publish_waiting()
        self.publish_managed({ApplicationState.STATUS: value, **more})
        return published

    def publish_managed(self, values: Mapping[str, str | None]) -> None:
        """Publish values of this library at once, if need be in a new tick.

        Raises:
            PublishError: a value is not acceptable; nothing was published.
            LifecycleError: this generation has ended.
        """
        self._refuse_after_last_words()
        check_values(values, self._present(), managed=True)
        version = self.next_version()
        if version is None:
            self._state.tick(0.0)
            version = version_of(self.heartbeat, 0)
        self._state.publish(values, version, {})

    def next_version(self) -> int | None:
        """The next version of the present tick; None when it has no more."""
        last = self.states_version
        if tick_of(last) < self.heartbeat:
            return version_of(self.heartbeat, 0)
        return last + 1 if (last + 1) % COUNTERS_PER_TICK else None

    def _publish_waiting(self) -> list[Published]:
        version = self.next_version()
        if not self._waiting or version is None:
            return []
        values: dict[str, str | None] = {}
        expiries_ms: dict[str, int] = {}
        for event in self._waiting:
            values.update(event.values)
            expiries_ms.update(dict.fromkeys(event.values, event.expires_at_ms))
        self._state.publish(values, version, expiries_ms)
        waiting, self._waiting = self._waiting, []
        return [Published(event.ticket, version) for event in waiting]

    def _present(self) -> dict[str, str | None]:
        """All values that count in the limits: also deletions, and those that wait."""
        states = self._state.table.states[self._state.local_row]
        present: dict[str, str | None] = {key: None if v.deleted else v.value for key, v in states.items()}
        for waiting in self._waiting:
            present.update(waiting.values)
        return present

    def _has_stopped(self) -> bool:
        return bool(self._state.table.stopped[self._state.local_row])

    def _refuse_after_last_words(self) -> None:
        if self._has_stopped():
            raise LifecycleError(f"this node is {self.status} and publishes nothing more; publish before it leaves")


def check_values(values: Mapping[str, str | None], present: Mapping[str, str | None], *, managed: bool) -> None:
    """Check that ``values`` may be published beside ``present``.

    Raises:
        PublishError: a key or a size is not acceptable.
    """
    if not values:
        raise PublishError("nothing to publish")
    for key, value in values.items():
        if not is_key(key) or len(key.encode()) > KEY_BYTES_MAX:
            raise PublishError(
                f"{key!r} is no key: begin with a lower-case letter; then letters, digits and ._/- may follow, "
                f"{KEY_BYTES_MAX} bytes in all"
            )
        if key in MANAGED_KEYS and not managed:
            raise PublishError(f"{key} is published by the gossiper itself")
        if value is not None and not isinstance(value, str):
            raise PublishError(f"the value of {key} must be text, not {type(value).__name__}")
        if value is not None and len(value.encode()) > VALUE_BYTES_MAX:
            raise PublishError(
                f"the value of {key} has {len(value.encode())} bytes; at most {VALUE_BYTES_MAX} are allowed"
            )
    together = {**present, **values}
    # Counted apart, so that a node can always say that it is draining or leaves.
    managed_values = {key: value for key, value in together.items() if key in MANAGED_KEYS}
    others = {key: value for key, value in together.items() if key not in MANAGED_KEYS}
    states_max = STATES_PER_ENDPOINT_MAX - len(MANAGED_KEYS)
    if len(others) > states_max:
        raise PublishError(
            f"{len(others)} application states; at most {states_max} are allowed, and deleted ones count for "
            f"{TOMBSTONE_TICKS} gossip intervals"
        )
    _check_size(others, ENDPOINT_STATES_BYTES_MAX - MANAGED_STATES_BYTES_MAX, "all application states together")
    _check_size(managed_values, MANAGED_STATES_BYTES_MAX, "what the gossiper itself publishes")


def _check_size(values: Mapping[str, str | None], bytes_max: int, what: str) -> None:
    total_bytes = sum(len(key.encode()) + len((value or "").encode()) for key, value in values.items())
    if total_bytes > bytes_max:
        raise PublishError(f"{total_bytes} bytes for {what}; at most {bytes_max} are allowed")
