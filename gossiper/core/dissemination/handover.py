"""Acknowledged delivery of what digest exchanges cannot repair: user events, and the values of a node that stops.

A rumour is pushed once, to live peers. That is not enough if no peer is marked alive yet, if the chosen peers have
crashed or are stopping, or if this node stops before the push. This module watches the pushes and their replies, and
sends an item again until ``FANOUT`` peers have acknowledged it or no peer is left. The current neighbors must be among
them, because a member whose predecessors have all failed is otherwise reached only by chance. In a healthy cluster, it
sends nothing. It keeps working after the shutdown has been announced, until the caller calls ``finish``.

An item of the local application is lost if no peer has acknowledged it although some peer may be running. A peer that
refuses the connection or the message is not running, so a node whose peers have all stopped loses nothing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from gossiper.core.dissemination.recipients import Recipients
from gossiper.core.dissemination.rumours import BATCH_SECONDS, FANOUT, TIMER_TOLERANCE_SECONDS
from gossiper.core.effects import Count, Effect, Send, Warn
from gossiper.core.messages import Farewell, GossipDigestAck2, Rumour, UserEvent
from gossiper.core.state import ClusterState
from gossiper.errors import CONNECTION_REFUSED, UNTRUSTED
from gossiper.limits import HOPS_MAX, USER_EVENTS_PER_MESSAGE_MAX

#: The time after which an item is sent to further peers. It grows with the item's age until the node stops.
RESEND_SECONDS: Final = 0.25
#: The time after which a stopping node repeats the messages that are still in flight, because it cannot wait for their
#: deadlines. It does so only once, so that it does not congest a slow link.
CLOSING_RETRY_SECONDS: Final = 1.0
#: The time after which an event is given up. It is longer than the detection of a failure.
HANDOVER_SECONDS_MAX: Final = 30.0
#: The maximum number of tracked events. Further events are only pushed once.
TRACKED_EVENTS_MAX: Final = 2048
#: The number of local events without any acknowledgment at which the application must wait.
UNACKNOWLEDGED_EVENTS_MAX: Final = 256
#: The reasons of a failed send which show that no member of this cluster is running at the address.
ABSENT_REASONS: Final = frozenset({CONNECTION_REFUSED, UNTRUSTED, "refused", "wrong_receiver"})

_Item = UserEvent | None
"""A user event, or None for the local application states."""
Push = GossipDigestAck2 | Rumour | Farewell
"""The requests that can carry an item."""


@dataclass(slots=True)
class _Progress:
    """The delivery state of one item."""

    added_at: float
    resend_at: float
    hops: int
    newcomers: list[str]
    """The newcomers that have yet to receive the item. No other member may know them."""
    settled_peers: set[str]
    """The peers that have the item or are not running."""
    holders: set[str]
    """The peers that have the item."""
    awaited_peers: set[str] = field(default_factory=set)
    """The peers to which the item is in flight."""
    ack_count: int = 0
    had_recipients: bool = False


class Handover:
    """Sends items again until peers acknowledge them. The caller must call ``step`` at the monotonic time ``due``."""

    def __init__(self, state: ClusterState, recipients: Recipients) -> None:
        self.due = math.inf
        self._state = state
        self._recipients = recipients
        self._items: dict[_Item, _Progress] = {}
        self._unacknowledged: set[_Item] = set()
        """The items of the local application that no peer has acknowledged."""
        self._published_version: tuple[int, int] | None = None
        """The generation and version of the application's last values, until a peer has acknowledged them."""
        self._next_step_at = 0.0
        self._is_closing = False
        self._retry_at = math.inf

    @property
    def has_room(self) -> bool:
        """Whether the local application may add another event."""
        return len(self._unacknowledged) < UNACKNOWLEDGED_EVENTS_MAX

    @property
    def is_idle(self) -> bool:
        """Whether nothing is left to deliver."""
        return not self._items

    def add_event(self, event: UserEvent, *, source: str = "", hops: int = 0) -> None:
        """Track an event that this node has received from ``source``, or has created if ``source`` is empty."""
        if hops >= HOPS_MAX or (source and len(self._items) >= TRACKED_EVENTS_MAX):
            return
        self._add(event, hops + 1, {source, event.endpoint})
        if not source:
            self._unacknowledged.add(event)

    def record_publish(self, version: int) -> None:
        """Record that the application has published values under ``version``."""
        self._published_version = (self._state.sender.generation, version)

    def _add(self, item: _Item, hops: int, settled_peers: set[str]) -> None:
        now = self._state.now.monotonic
        resend_at = now + RESEND_SECONDS if self._state.peers.live else now
        newcomers = [] if item is None else self._recipients.newcomers
        # A rumour is not pushed to a neighbor that is known to have it, which is as good as an acknowledgment.
        ack_count = len(settled_peers.intersection(self._recipients.neighbors))
        self._items[item] = _Progress(
            now, resend_at, hops, newcomers, settled_peers, set(settled_peers), ack_count=ack_count
        )
        self._wake(now if newcomers else resend_at)

    def _wake(self, time: float) -> None:
        self.due = min(self.due, max(time, self._next_step_at))

    # -- observing messages ------------------------------------------------------------------------------------------

    def record_sends(self, effects: Iterable[Effect]) -> None:
        """Record the items that other modules are sending."""
        for effect in effects if self._items else ():
            if isinstance(effect, Send) and isinstance(effect.request, Push):
                for _, progress in self._find_items(effect.request):
                    progress.awaited_peers.add(effect.peer)
                    progress.had_recipients = True

    def handle_reply(self, peer: str, message: Push) -> None:
        """Record that ``peer`` has accepted ``message``."""
        if self._published_version is not None and self._get_local_version(message) >= self._published_version:
            self._published_version = None
        for item, progress in self._find_items(message):
            progress.ack_count += peer not in progress.settled_peers
            progress.holders.add(peer)
            self._unacknowledged.discard(item)
            self._settle(item, progress, peer)

    def handle_send_failure(self, peer: str, message: Push, reason: str) -> None:
        """Record that ``message`` did not reach ``peer``."""
        for item, progress in self._find_items(message):
            progress.awaited_peers.discard(peer)
            if reason in ABSENT_REASONS:
                progress.resend_at = self._state.now.monotonic
                self._settle(item, progress, peer)
                self._wake(progress.resend_at)

    def _settle(self, item: _Item, progress: _Progress, peer: str) -> None:
        progress.awaited_peers.discard(peer)
        progress.settled_peers.add(peer)
        if self._is_delivered(progress):
            del self._items[item]
        elif self._is_closing:
            self._wake(self._state.now.monotonic)

    def _is_delivered(self, progress: _Progress) -> bool:
        return (
            progress.ack_count >= FANOUT
            and progress.settled_peers.issuperset(progress.newcomers)
            and progress.holders.issuperset(self._list_required_neighbors())
        )

    def _list_required_neighbors(self) -> tuple[str, ...]:
        """Return the neighbors that must acknowledge an item. A stopping node leaves them to the other holders."""
        return () if self._is_closing else self._recipients.neighbors[:FANOUT]

    def _find_items(self, message: Push) -> list[tuple[_Item, _Progress]]:
        items: list[_Item] = list(message.user_events) if isinstance(message, Rumour) else []
        if None in self._items and self._get_local_version(message) >= self._get_current_version():
            items.append(None)
        return [(item, self._items[item]) for item in items if item in self._items]

    def _get_local_version(self, message: Push) -> tuple[int, int]:
        states = (message.state,) if isinstance(message, Farewell) else message.states
        local_states = (state for state in states if state.endpoint == self._state.endpoint)
        return max(((state.generation, state.states_version) for state in local_states), default=(0, 0))

    def _get_current_version(self) -> tuple[int, int]:
        return self._state.sender.generation, self._state.table.local.states_version

    # -- sending -----------------------------------------------------------------------------------------------------

    def step(self) -> list[Effect]:
        """Return the messages that are due, and a warning for the events that are given up."""
        now = self._state.now.monotonic
        self.due, self._next_step_at = math.inf, now + BATCH_SECONDS
        recipients = self._recipients.rank() if self._items else []
        if self._is_closing and self._retry_at <= now + TIMER_TOLERANCE_SECONDS:
            self._retry_at = math.inf
            for progress in self._items.values():
                progress.awaited_peers.clear()
        batches: dict[str, list[_Item]] = {}
        dropped_count = 0
        for item, progress in list(self._items.items()):
            if self._is_delivered(progress):  # The neighbor that was missing has been replaced.
                del self._items[item]
                continue
            remaining_peers = (peer for peer in recipients if peer not in progress.settled_peers)
            has_expired = item is not None and now >= progress.added_at + HANDOVER_SECONDS_MAX
            if next(remaining_peers, None) is None or has_expired:
                dropped_count += item is not None and item in self._unacknowledged and progress.had_recipients
                self._unacknowledged.discard(item)
                del self._items[item]
                continue
            progress.had_recipients = True
            for peer in self._choose_peers(progress, recipients):
                progress.awaited_peers.add(peer)
                batches.setdefault(peer, []).append(item)
            self._wake(progress.resend_at)
        effects: list[Effect] = []
        for peer, items in batches.items():
            while batch := items[:USER_EVENTS_PER_MESSAGE_MAX]:
                effects.append(Send(peer, self._build_message(batch)))
                del items[: len(batch)]
        if dropped_count:
            text = f"{dropped_count} broadcast(s) reached no other member: all peers have stopped or are unreachable"
            effects += [Count("gossiper_rumours_dropped_total", "", dropped_count), Warn("undelivered", text)]
        return effects

    def _choose_peers(self, progress: _Progress, recipients: list[str]) -> list[str]:
        now = self._state.now.monotonic
        excluded_peers = progress.settled_peers | progress.awaited_peers
        peers = [peer for peer in progress.newcomers if peer not in excluded_peers]
        if progress.resend_at <= now + TIMER_TOLERANCE_SECONDS:
            age_seconds = 0.0 if self._is_closing else now - progress.added_at
            progress.resend_at = now + max(RESEND_SECONDS, age_seconds / 2)
            peers += [
                peer for peer in self._list_required_neighbors() if peer not in excluded_peers and peer not in peers
            ]
            # The awaited peers do not count, because they may have crashed.
            untried_peers = (peer for peer in recipients if peer not in excluded_peers and peer not in peers)
            peers += list(islice(untried_peers, max(0, FANOUT - progress.ack_count)))
        return peers

    def _build_message(self, items: list[_Item]) -> Rumour:
        state = self._state
        return Rumour(
            state.sender,
            (state.table.local.build_state(),) if None in items else (),
            hops=min(self._items[item].hops for item in items),
            user_events=tuple(item for item in items if item is not None),
        )

    # -- stopping ----------------------------------------------------------------------------------------------------

    def close(self, *, has_left: bool) -> None:
        """Send everything now, because gossip stops. That includes the local state, if no peer is known to have it."""
        self._is_closing, self._next_step_at = True, 0.0
        self._retry_at = self._state.now.monotonic + CLOSING_RETRY_SECONDS
        generation, version = self._get_current_version()
        table = self._state.table
        acked_version = (generation, max(member.acked_local_version for member in table))
        if self._published_version is not None and acked_version < self._published_version:
            self._unacknowledged.add(None)
        if None in self._unacknowledged or (has_left and acked_version < (generation, version)):
            self._add(None, 1, set())
        for progress in self._items.values():
            progress.resend_at = self._state.now.monotonic
            self._wake(progress.resend_at)

    def finish(self) -> list[str]:
        """Give up all items, and return a description of those that are lost."""
        recipients = self._recipients.list_all()
        lost_items = [
            item for item in self._unacknowledged if not self._items[item].settled_peers.issuperset(recipients)
        ]
        event_count = sum(item is not None for item in lost_items)
        self._items.clear()
        self._unacknowledged.clear()
        self.due, self._is_closing, self._published_version = math.inf, False, None
        return [f"{event_count} broadcast(s)"] * bool(event_count) + ["the published values"] * (None in lost_items)
