"""Troubles: what is wrong between this node and others although both run. Each is said once, with what to do.

=============================================  ============================================
this node reaches others, and nobody calls it  its advertised address is wrong, or blocked
a node calls this one and cannot be reached    the same, seen from here
a node answers, but no exchange succeeds       large packets are lost on the way
a stranger has the address of a dead member    two clusters have one name
somebody joins who has run for long            two clusters have met through a seed
the generation of this node lies in the future  its clock was set back after the start
=============================================  ============================================
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from gossiper.core.application_states import GONE_STATUSES
from gossiper.core.effects import Effect, Warn
from gossiper.core.events import EndpointJoined, EndpointView, Event
from gossiper.core.messages import EchoRequest, GossipDigestAck2, GossipDigestSyn, Request
from gossiper.core.state import ClusterState
from gossiper.core.table import NO_PEER, LivenessCode
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX

#: An address is called wrong after so many intervals, and so many seconds, without one call that came through.
UNREACHED_INTERVALS: Final = 10
UNREACHED_SECONDS: Final = 30.0
#: Exchanges with a node that answers fail for so long.
NO_EXCHANGE_SECONDS: Final = 50.0
#: Clusters that begin at the same time may meet; later it is an accident, or the end of a long partition.
SETTLED_SECONDS: Final = 60
SETTLED_INTERVALS: Final = 60


class Diagnostics:
    """Told of every call, and asked once per round."""

    def __init__(self, state: ClusterState, interval_seconds: float) -> None:
        self.called = False
        """A member has asked this node for a sign of life, at the address that it advertises."""
        self._state = state
        self._patience_seconds = max(UNREACHED_SECONDS, UNREACHED_INTERVALS * interval_seconds)
        self._reaches_since = math.inf
        """Since when this node reaches others."""
        self._failing: dict[tuple[str, type[Request] | str], float] = {}
        """Since when all requests of a kind to an endpoint have failed, or a stranger has had the address of a host id;
        inf: it was said."""
        self._said_clock = False

    def look(self) -> list[Effect]:
        """What is wrong with this node."""
        state, table, now = self._state, self._state.table, self._state.now
        self._failing = {key: since for key, since in self._failing.items() if key[0] in table}
        effects: list[Effect] = []
        ahead_seconds = int(table.generation[state.local_row]) - now.wall
        if ahead_seconds > GENERATION_AHEAD_SECONDS_MAX and not self._said_clock:
            self._said_clock = True
            text = (
                f"the clock was set back by {ahead_seconds / 86_400:.1f} days after the start of this node. Running "
                "nodes go on, but nodes that start now refuse it. Stop all nodes, run `gossiper generation reset` on "
                "their data directories, and start them again"
            )
            effects.append(Warn("clock_set_back", text))
        live = len(state.live_rows())
        if self.called or not live or table.dead_status[state.local_row]:
            self._reaches_since = math.inf
        elif self._reaches_since == math.inf:
            self._reaches_since = now.monotonic
        elif now.monotonic - self._reaches_since > self._patience_seconds:
            self.called = True  # said once
            text = (
                f"nobody has reached this node at {state.endpoint}, the address that it advertises, although it "
                f"reaches {live} others: they hold it dead. Check `advertise`, published ports and firewalls"
            )
            effects.append(Warn("never_called", text))
        return effects

    def answered(self, peer: str, request: Request) -> None:
        """``peer`` has answered a request."""
        self._failing.pop((peer, type(request)), None)

    def changed(self, events: Iterable[Event]) -> list[Effect]:
        """Warn when somebody joins who has run for long, as this node has: two clusters have met."""
        joined = [event.new for event in events if isinstance(event, EndpointJoined)]
        old = [view for view in joined if _is_settled(view) and view.status not in GONE_STATUSES]
        if not old or not _is_settled(self._state.view(self._state.local_row)):
            return []
        text = (
            f"{old[0].endpoint} has run for {_age_seconds(old[0]):.0f} s and joins only now: two clusters named "
            f"{self._state.cluster_name!r} have met, and are one. If they are to be two, stop the nodes of one, and "
            "start them with another `cluster_name` and their own `seeds`"
        )
        return [Warn("clusters met", text)]

    def failed(self, peer: str, request: Request, reason: str) -> list[Effect]:
        """``peer`` has not answered a request."""
        table, now = self._state.table, self._state.now.monotonic
        row = table.row(peer)
        if row is None or reason == "busy":
            return []
        kind: type[Request] | str = type(request)
        if reason == "wrong_receiver" and isinstance(request, GossipDigestSyn | GossipDigestAck2):
            kind = request.receiver  # who starts again without its files joins soon, with another host id
        failing_seconds = now - self._failing.setdefault((peer, kind), now)
        if isinstance(kind, str):
            if failing_seconds <= self._patience_seconds:
                return []
            text = (
                f"at {peer}, the address of a dead member, there is now a node that does not belong to this cluster: "
                "nothing is exchanged with it. If it should belong, start it with a seed of this cluster; if there are "
                f"two clusters named {self._state.cluster_name!r}, give one another `cluster_name`"
            )
        elif isinstance(request, EchoRequest):
            calls = table.heard_from[row] == NO_PEER and now - table.heard_at[row] < self._patience_seconds
            if not calls or failing_seconds <= self._patience_seconds:
                return []
            text = (
                f"{peer} calls this node, but cannot be reached at that address ({reason}): check its `advertise`, "
                "published ports and firewalls"
            )
        else:
            answers = table.liveness[row] == LivenessCode.ALIVE and now - table.answered_at[row] < NO_EXCHANGE_SECONDS
            if not answers:
                del self._failing[peer, kind]  # it is down: the time begins when it is back
            if not answers or failing_seconds <= NO_EXCHANGE_SECONDS:
                return []
            text = (
                f"{peer} answers, but every exchange with it has failed for {failing_seconds:.0f} s ({reason}): are "
                "large packets lost on the way? Check the MTU"
            )
        self._failing[peer, kind] = math.inf
        return [Warn(f"trouble {peer}", text)]


def _is_settled(view: EndpointView) -> bool:
    return view.heartbeat >= SETTLED_INTERVALS and _age_seconds(view) >= SETTLED_SECONDS


def _age_seconds(view: EndpointView) -> float:
    """For how long an endpoint has run, by its own clock."""
    return view.heartbeat * view.interval_ms / 1000
