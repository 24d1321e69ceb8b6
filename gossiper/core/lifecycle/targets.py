"""The addresses that a starting node calls, the outcome of each call, and when the next one is due.

If each of n workers that start together called all ports of their range, startup would open n * n connections, and the
replies would come too late. A worker therefore *scans* a large range on its own host: it calls a few ports at a time,
from the lowest. When it finds a worker with a lower endpoint that is also starting, it waits for that one, which either
finds the cluster or starts it.
"""

import math
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from gossiper.core.model.effects import SendFailed
from gossiper.core.model.versions import TIMER_TOLERANCE_SECONDS
from gossiper.core.state.cluster import ClusterState
from gossiper.errors import CONNECTION_REFUSED

#: The number of intervals after which a target is called again, unless there is a reason to hurry.
RETRY_INTERVALS: Final = 5
#: The number of first attempts that are only one interval apart, because the seed may be starting at the same time.
QUICK_ATTEMPTS: Final = 5
#: The number of seeds on the local machine up to which all of them are called at once.
SEEDS_WITHOUT_SCAN_MAX: Final = 8
#: The maximum number of ports that are scanned at a time, not counting those that take longer than an interval.
SCANS_IN_FLIGHT_MAX: Final = 2
#: The maximum number of consecutive calls to a seed that route back to this node. Each retry is immediate and uses a
#: new connection, because the seed may be a service name or a load balancer with other nodes behind it.
SELF_CONTACTS_MAX: Final = 8


class Outcome(NamedTuple):
    """Why the last call to a target has not found a member."""

    reason: str
    detail: str
    is_permanent: bool = False


_STARTING: Final = Outcome("starting", "it is also starting")


class Targets:
    """The seeds, the peers of an earlier run, and the other ports in this node's range.

    Attributes:
        seeds: The seeds other than this node.
        former_peers: The host ids of the peers of an earlier run, by endpoint.
        siblings: The other endpoints in this node's range of ports.
        caller: The last member that has called this seed in search of its cluster, if any.
        is_seed: Whether this node may start a cluster, because it is in the seed list or the list is empty.
        is_only_seed: Whether the seeds name this node and no other, so that only its peers can make the contact.
        outcomes: The last outcome of each target that has not replied as a member.
        starting: The advertised endpoint of each target that is starting too.
        skipped: The scanned ports that accepted a connection but did not reply.
    """

    def __init__(self, state: ClusterState, former_peers: Mapping[str, str], siblings: tuple[str, ...]) -> None:
        self.seeds: tuple[str, ...] = ()
        self.former_peers = dict(former_peers)
        self.siblings = siblings
        self.caller: str | None = None
        self.is_seed = self.is_only_seed = False
        self.outcomes: dict[str, Outcome] = {}
        self.starting: dict[str, str] = {}
        self.skipped: dict[str, None] = {}
        self._state = state
        self._interval_seconds = state.table.local.interval_seconds
        self._scanned: frozenset[str] = frozenset()
        self._in_flight: dict[str, float] = {}
        self._waiting: dict[str, None] = {}
        self._called: frozenset[str] = frozenset()
        self._called_at = -math.inf
        self._attempt_count = 0
        self._self_contacts: Counter[str] = Counter()

    def set_seeds(self, seeds: tuple[str, ...], *, is_complete: bool) -> None:
        """Replace the seeds. ``is_complete`` is False if a source of seeds could not be read."""
        endpoint = self._state.endpoint
        self.seeds = tuple(seed for seed in seeds if seed != endpoint and self._self_contacts[seed] < SELF_CONTACTS_MAX)
        self.is_seed |= endpoint in seeds or (is_complete and not seeds)
        self.is_only_seed = seeds == (endpoint,)
        # A name may resolve to other pods every day, for as long as the search lasts.
        for peer in self.outcomes.keys() - {*self.seeds, *self.former_peers, *self.siblings}:
            del self.outcomes[peer]
            self.starting.pop(peer, None)
        local_seeds = frozenset(filter(self.is_on_local_host, self.seeds))
        self._scanned = frozenset(self.siblings) - local_seeds
        if self.is_seed and len(local_seeds) > SEEDS_WITHOUT_SCAN_MAX:
            self._scanned |= local_seeds

    def is_on_local_host(self, peer: str) -> bool:
        """Return True if ``peer`` is another port of the host that this node advertises."""
        return peer.rpartition(":")[0] == self._state.endpoint.rpartition(":")[0]

    @property
    def is_scanning(self) -> bool:
        """Whether the seeds include a large range of local ports."""
        return not self._scanned.isdisjoint(self.seeds)

    @property
    def current(self) -> tuple[str, ...]:
        """The endpoints to call. At first these are the seeds, and later also the others (CASSANDRA-13851)."""
        if self._attempt_count < 2 and not all(seed in self.outcomes for seed in self.seeds):
            return self.seeds
        callers = [] if self.caller is None else [self.caller]
        return tuple(dict.fromkeys((*self.seeds, *self.former_peers, *self.siblings, *callers)))

    def is_absent(self, peer: str) -> bool:
        """Return True if ``peer`` cannot be a member."""
        outcome = self.outcomes.get(peer)
        return outcome is not None and (outcome.is_permanent or outcome.reason == CONNECTION_REFUSED)

    def list_unresponsive(self) -> list[str]:
        """Return the targets that have neither replied nor refused the connection."""
        return [peer for peer in self.current if peer not in self.starting and not self.is_absent(peer)]

    # -- calling -----------------------------------------------------------------------------------------------------

    def take_due(self, *, is_urgent: bool) -> list[str]:
        """Return the targets to call now. A call may have been lost, so all are called repeatedly (CASSANDRA-8072)."""
        now = self._state.now.monotonic
        is_urgent |= self._attempt_count < QUICK_ATTEMPTS or not self.starting.keys().isdisjoint(self.seeds)
        wait_seconds = self._interval_seconds * (1 if is_urgent else RETRY_INTERVALS)
        if now - self._called_at >= wait_seconds - TIMER_TOLERANCE_SECONDS or not self._called.issuperset(self.current):
            self._attempt_count += 1
            self._called_at, self._called = now, frozenset(self.current)
            self._waiting |= dict.fromkeys(peer for peer in self.current if peer not in self._in_flight)
        peers = [peer for peer in self._waiting if peer not in self._scanned]
        for peer in peers:
            del self._waiting[peer]
            self._in_flight[peer] = now
        return peers + self._take_scans()

    def _take_scans(self) -> list[str]:
        now, peers = self._state.now.monotonic, list[str]()
        scanner = self._find_scanner()
        scan_times = [sent_at for peer, sent_at in self._in_flight.items() if peer in self._scanned]
        busy_count = sum(now - sent_at < self._interval_seconds for sent_at in scan_times)
        for peer in list(self._waiting):
            if busy_count + len(peers) >= SCANS_IN_FLIGHT_MAX:
                break
            del self._waiting[peer]
            if scanner in (None, peer):
                self._in_flight[peer] = now
                peers.append(peer)
        return peers

    def _find_scanner(self) -> str | None:
        """Return the starting node that scans in place of this one, if any. It has the lowest endpoint."""
        equals = self.seeds if self.is_seed else self.siblings
        nodes = [(endpoint, peer) for peer, endpoint in self.starting.items() if peer in equals]
        return min(nodes)[1] if nodes and min(nodes)[0] < self._state.endpoint else None

    # -- outcomes ----------------------------------------------------------------------------------------------------

    def end_call(self, peer: str) -> None:
        """Record that a call has failed, or that another node has replied to it."""
        self._in_flight.pop(peer, None)
        # Otherwise nodes that wait for each other behind one load balancer would all give it up, and start clusters.
        self._self_contacts.pop(peer, None)

    def record_starting(self, peer: str, endpoint: str) -> None:
        """Record that the node at ``peer``, which advertises ``endpoint``, is starting too."""
        self.starting[peer], self.outcomes[peer] = endpoint, _STARTING

    def record_self_contact(self, peer: str) -> None:
        """Record that a call to ``peer`` has reached this node, and try again or give that address up."""
        self._in_flight.pop(peer, None)
        self.is_seed |= peer in self.seeds
        self._self_contacts[peer] += 1
        if self._self_contacts[peer] < SELF_CONTACTS_MAX:
            self._waiting[peer] = None
        else:
            self.seeds = tuple(seed for seed in self.seeds if seed != peer)
            self.former_peers.pop(peer, None)

    def record_failure(self, failure: SendFailed) -> bool:
        """Record a failed call. Return True if the node starts without that target from now on."""
        peer = failure.peer
        self.end_call(peer)
        self.starting.pop(peer, None)
        # No network lies between the two, so a port that does not reply in this protocol belongs to another program, or
        # to a member that is stalled. The start waits for neither, and the rounds keep calling them.
        is_skipped = (
            peer in self._scanned and not failure.is_permanent and failure.reason in {"deadline", "unavailable"}
        )
        self.outcomes[peer] = Outcome(failure.reason, failure.detail, failure.is_permanent or is_skipped)
        if not is_skipped or peer in self.skipped:
            return False
        self.skipped[peer] = None
        return True
