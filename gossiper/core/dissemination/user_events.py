"""User events, which applications broadcast to the cluster.

They spread as rumours and never appear in digests, so a partitioned node misses them.

These invariants hold:

1. No node accepts a user event twice while it runs (see ``replay``).
2. The Lamport time of a new event is higher than that of every event this node has seen (Lamport, 1978), except
   for times that no clock can have reached by counting.

Source: Serf's user events.
"""

from collections import deque
from dataclasses import replace

from gossiper.core.dissemination.replay import ReplayWindows
from gossiper.core.dissemination.rumours import EVENT_SECONDS_MAX, UNACKNOWLEDGED_EVENTS_MAX, RumourQueue
from gossiper.core.model.effects import Effect, Notify, Warn
from gossiper.core.model.messages import Rumour, UserEvent
from gossiper.core.state.cluster import ClusterState
from gossiper.errors import PublishError
from gossiper.limits import (
    LAMPORT_TIMES_PER_SECOND_MAX,
    USER_EVENT_NAME_BYTES_MAX,
    USER_EVENT_PAYLOAD_BYTES_MAX,
)


class UserEvents:
    """Stamps the local application's events, and accepts each event of a peer once."""

    def __init__(self, state: ClusterState, rumours: RumourQueue) -> None:
        self.lamport_time = 0
        """The highest Lamport time that this node has seen."""
        self._state = state
        self._rumours = rumours
        self.replays = ReplayWindows()
        self._held = deque[tuple[float, UserEvent]]()
        """The local events that wait for this node to join, with the monotonic times at which they expire."""

    def broadcast(self, event: UserEvent) -> list[Effect]:
        """Queue an event of the local application for all members.

        Returns:
            The effects that deliver the event locally.

        Raises:
            PublishError: If peers would reject the name or the payload. Nothing is sent.
        """
        _check_sizes(event)
        self.lamport_time += 1
        event = replace(event, generation=self._state.sender.generation, lamport_time=self.lamport_time)
        if event.generation:
            self._rumours.add_event(event)
            return [Notify(event)]
        self._held.append((self._state.now.monotonic + EVENT_SECONDS_MAX, event))
        return [Notify(event), *self.expire_held()]

    def expire_held(self) -> list[Effect]:
        """Give up the events that are too old or too many, so that the application never waits for the join."""
        held, effects = self._held, list[Effect]()
        while held and (len(held) > UNACKNOWLEDGED_EVENTS_MAX or held[0][0] <= self._state.now.monotonic):
            held.popleft()
            effects.append(Warn("undelivered", "a broadcast reached no other member: this member has not joined"))
        return effects

    def take_held(self) -> list[UserEvent]:
        """Remove and return the events that wait for this node to join."""
        events = [event for _, event in self._held]
        self._held.clear()
        return events

    def release_held(self) -> None:
        """Queue those events for the peers, now that this node has a generation."""
        for event in self.take_held():
            self._rumours.add_event(replace(event, generation=self._state.sender.generation))

    def handle_rumour(self, message: Rumour) -> list[Effect]:
        """Deliver the new user events in ``message``, and queue them for forwarding."""
        state, source = self._state, message.sender.endpoint
        effects: list[Effect] = []
        for event in message.user_events:
            if self._accept(event):
                time_max = int(state.now.wall * LAMPORT_TIMES_PER_SECOND_MAX)
                self.lamport_time = max(self.lamport_time, min(event.lamport_time, time_max))
                self._rumours.add_event(event, source=source, hops=message.hops)
                effects.append(Notify(event))
        return effects

    def _accept(self, event: UserEvent) -> bool:
        """Record a peer's event and return True, unless it is invalid or a duplicate."""
        state = self._state
        generation_max = state.table.generation_max
        if event.lamport_time > generation_max * LAMPORT_TIMES_PER_SECOND_MAX:
            state.rejected["invalid_lamport_time"] += 1
            return False
        if event.generation > generation_max:
            state.rejected["invalid_generation"] += 1
            return False
        if event.endpoint == state.endpoint or not self.replays.is_new(event):
            return False
        self.replays.record(event)
        return True


def _check_sizes(event: UserEvent) -> None:
    name_bytes = len(event.name.encode())
    if not 0 < name_bytes <= USER_EVENT_NAME_BYTES_MAX:
        raise PublishError(f"the name must be 1 to {USER_EVENT_NAME_BYTES_MAX} bytes long, got {name_bytes} bytes")
    if len(event.payload) > USER_EVENT_PAYLOAD_BYTES_MAX:
        raise PublishError(
            f"the payload must be at most {USER_EVENT_PAYLOAD_BYTES_MAX} bytes, got {len(event.payload)} bytes"
        )
