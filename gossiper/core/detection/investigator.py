"""Advances the investigations of ``detection.monitors``: it probes, asks other nodes, votes and convicts.

These invariants hold:

1. Only a reply to a probe ends an investigation. A call from the member does not, so an unreachable one is convicted.
2. A node votes only after it has itself probed without a reply, also over a new connection, while it was not paused.
3. A node convicts only with its own vote and those of enough others. Its own is enough to confirm an earlier
   conviction, or against a member that a peer does not accept. If the node that has asked it cannot collect enough
   votes, it collects them itself.
4. A node that cannot reach a member asks every relay that has recently succeeded, even if it only probes for others.
   If several members are silent, it searches for such a relay. One member that reaches both sides of a partition thus
   becomes known on both, and keeps all members up.
5. The work is bounded, and every delay grows with the health scores of this node and of the silent member.
"""

from typing import Final

from gossiper.core.detection.probes import Probes
from gossiper.core.detection.relays import Relays
from gossiper.core.detection.timeouts import Timeouts
from gossiper.core.model.effects import Disconnect, Effect, Send
from gossiper.core.model.member import LivenessState, Member
from gossiper.core.model.messages import SilentMember, Suspicion
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.investigation import Investigation
from gossiper.core.state.liveness import Trigger
from gossiper.errors import CONNECTION_REFUSED
from gossiper.limits import OBSERVERS_MAX, SUSPICIONS_PER_MESSAGE_MAX

#: The number of monitors that must agree on a conviction. One broken link then neither causes nor prevents it.
VOTES_REQUIRED: Final = 3
#: The delay before a failed probe is repeated, and the time that a first probe gets before other nodes are asked.
PROBE_RETRY_INTERVALS: Final = 0.25
#: The fraction of the suspicion timeout for which a node must have probed before it votes. The rest of the silence may
#: have been observed by the node that asked. No indirect probe is requested after a shorter silence.
OWN_SILENCE_FRACTION: Final = 1 / 3
#: The fraction of the suspicion timeout after which a probed member counts as silent, and gives way in the overlay. A
#: new connection is then tried, and gets the same time.
SILENT_FRACTION: Final = 1 / 6
#: The number of intervals for which an endpoint must refuse connections before it is suspected. A firewall may refuse
#: connections in one direction only, and a process may restart immediately.
REFUSAL_GRACE_INTERVALS: Final = 0.75
#: The longest silence that a message reports, in suspicion timeouts.
REPORTED_TIMEOUTS_MAX: Final = 10


def count_required_votes(monitor_count: int) -> int:
    """Return the number of votes that a conviction needs, given the number of monitors. Fewer must all agree."""
    return max(1, min(VOTES_REQUIRED, monitor_count))


class Investigator:
    """Works through the investigations in ``state.peers``. It sets the time of its next step in ``timeouts``."""

    def __init__(self, state: ClusterState, probes: Probes, timeouts: Timeouts) -> None:
        self.relays = Relays(state, timeouts.memory_seconds)
        self._state, self._probes, self._timeouts = state, probes, timeouts
        self._investigations = state.peers.investigations
        self._interval_seconds = state.table.local.interval_seconds

    def open(self, member: Member, silent_since: float, delay_seconds: float = 0.0) -> Investigation:
        """Return the investigation of a live peer. A new one sends its first probe after ``delay_seconds``."""
        if member not in self._investigations:
            self._state.peers.apply(member, Trigger.DOUBT)
            self._investigations[member].probe_at = self._state.now.monotonic + delay_seconds
            self._timeouts.wake_in(delay_seconds)
        investigation = self._investigations[member]
        # A failed call may have opened the investigation, later than the start of the silence that the watcher saw.
        investigation.silent_since = min(investigation.silent_since, max(silent_since, member.replied_at))
        return investigation

    def coordinate(self, member: Member, silent_since: float) -> None:
        """Investigate a live peer, and collect the votes of other nodes on it."""
        investigation = self.open(member, silent_since)
        if not investigation.is_coordinator:
            investigation.is_coordinator = True
            self._timeouts.wake_in(0.0)

    def record_probe_failure(self, member: Member, reason: str) -> None:
        """Schedule the next probe of a member under investigation, and note whether it refuses connections."""
        now, investigation = self._state.now.monotonic, self._investigations.get(member)
        if investigation is None:
            return
        is_suspect = member.state is LivenessState.SUSPECT
        if reason == CONNECTION_REFUSED:  # Only a new connection can be refused.
            investigation.reconnected_at = min(investigation.reconnected_at, now)
        if is_suspect or reason != CONNECTION_REFUSED:
            intervals = 1.0 if is_suspect else PROBE_RETRY_INTERVALS
            investigation.probe_at = now + intervals * self._interval_seconds * self._timeouts.health.multiplier
            return
        investigation.refused_since = min(investigation.refused_since, now)
        grace_until = investigation.refused_since + REFUSAL_GRACE_INTERVALS * self._interval_seconds
        investigation.has_exited = member.is_convicted or self._timeouts.has_come(grace_until)
        investigation.probe_at = now + self._interval_seconds if investigation.has_exited else grace_until

    def list_voters(self, member: Member) -> tuple[str, ...]:
        """Return the members whose current votes against a member this node holds, starting with its own."""
        if member not in self._investigations:
            return ()
        voters = self._timeouts.list_current(self._investigations[member].votes)
        if member.state is LivenessState.SUSPECT:
            voters.insert(0, self._state.endpoint)
        return tuple(voters)

    def step(self) -> list[Effect]:
        """Advance all investigations, and return the votes, probes and requests that are due."""
        votes = self._vote()
        for member in list(self._investigations):
            self._decide(member, self._investigations[member])
        self._probe_neighbors()
        return [*votes, *self._send_probes(), *self.relays.send(self._describe), *self._search_bridge()]

    # -- voting ------------------------------------------------------------------------------------------------------

    def _vote(self) -> list[Effect]:
        """End the investigations that nobody needs, suspect the members that are due, and return the votes."""
        suspects: dict[str, list[SilentMember]] = {}
        for member, investigation in list(self._investigations.items()):
            is_requested = bool(self._timeouts.list_current(investigation.requesters))
            if not (investigation.is_coordinator or is_requested or member.is_convicted):
                self._state.peers.apply(member, Trigger.WITHDRAWAL)
            elif investigation.has_exited or self._has_timed_out(member, investigation):
                self._state.peers.apply(member, Trigger.SUSPICION)
                for peer in sorted(investigation.unanswered):
                    suspects.setdefault(peer, []).append(self._describe(member))
                investigation.unanswered.clear()
                investigation.is_coordinator |= self._is_vote_stalled(member, investigation)
        return [
            Send(peer, Suspicion(self._state.sender, tuple(members[:SUSPICIONS_PER_MESSAGE_MAX])))
            for peer, members in suspects.items()
        ]

    def _is_vote_stalled(self, member: Member, investigation: Investigation) -> bool:
        # Votes are not relayed. In a partial partition, this node may be the only one that reaches enough voters.
        return self._timeouts.has_lasted(investigation.probing_since, 2 * self._timeouts.get_timeout(member))

    def _has_timed_out(self, member: Member, investigation: Investigation) -> bool:
        timeouts = self._timeouts
        if not investigation.has_reconnected:
            return False
        timeout_seconds = timeouts.get_vote_timeout(member, investigation)
        silence_seconds = max(timeout_seconds, timeouts.get_learned_timeout(member))
        return (
            timeouts.has_lasted(investigation.probing_since, OWN_SILENCE_FRACTION * timeout_seconds)
            and timeouts.has_lasted(investigation.reconnected_at, SILENT_FRACTION * timeout_seconds)
            and timeouts.has_lasted(max(investigation.silent_since, member.replied_at), silence_seconds)
            and timeouts.has_caught_up()
        )

    def _describe(self, member: Member) -> SilentMember:
        silence_seconds = self._timeouts.measure(self._investigations[member].silent_since)
        silence_seconds = min(silence_seconds, REPORTED_TIMEOUTS_MAX * self._timeouts.base_seconds)
        return SilentMember(member.endpoint, member.generation, int(silence_seconds * 1000))

    # -- asking and convicting ---------------------------------------------------------------------------------------

    def _decide(self, member: Member, investigation: Investigation) -> None:
        """Convict a member that has enough votes against it, and otherwise ask for them."""
        if not investigation.has_probed:
            return
        if member.state is LivenessState.SUSPECT and (observers := self._find_quorum(member, investigation)):
            self._state.peers.apply(member, Trigger.CONVICTION, observers)
            return
        if member not in self._state.overlay.silent and self._is_silent(member, investigation):
            self._state.overlay.set_silent(member, is_silent=True)
        if investigation.is_refused or self._is_time_to_ask(member, investigation):
            self._ask(member, investigation)

    def _is_silent(self, member: Member, investigation: Investigation) -> bool:
        seconds = SILENT_FRACTION * self._timeouts.get_timeout(member)
        return investigation.is_refused or self._timeouts.has_lasted(investigation.probing_since, seconds)

    def _is_time_to_ask(self, member: Member, investigation: Investigation) -> bool:
        timeouts = self._timeouts
        if not timeouts.has_lasted(investigation.probing_since, PROBE_RETRY_INTERVALS * self._interval_seconds):
            return False
        return timeouts.has_lasted(investigation.silent_since, OWN_SILENCE_FRACTION * timeouts.get_timeout(member))

    def _find_quorum(self, member: Member, investigation: Investigation) -> tuple[str, ...]:
        """Return the voters with which this node convicts a suspect now, or an empty tuple if it cannot."""
        voters = self.list_voters(member)
        # The suspect itself is not live, and a small cluster has fewer monitors than a conviction normally needs.
        has_enough = len(voters) >= count_required_votes(len(self._state.peers.live) + 1)
        if investigation.is_coordinator and has_enough:
            # Only the watcher knows whether the member is slow or has slack, so wait for it while it is probing.
            watcher = self._state.overlay.find_monitors(member)[0]
            requesters = self._timeouts.list_current(investigation.requesters)
            if watcher in voters or not (investigation.relays.get(watcher) or watcher in requesters):
                return voters[:OBSERVERS_MAX]
        return (self._state.endpoint,) if member.is_convicted or investigation.lacks_voters else ()

    def _ask(self, member: Member, investigation: Investigation) -> None:
        """Queue requests to probe a member: for new helpers immediately, and for all of them once per interval."""
        overlay, timeouts = self._state.overlay, self._timeouts
        are_others_silent = any(other is not member for other in overlay.silent)
        helpers = self.relays.list_bridges()
        if investigation.is_coordinator and are_others_silent and not investigation.is_refused:
            # The neighbors change while silent ones give way, and a new one may be the only one to reach the member.
            helpers += overlay.neighbors
        self.relays.ask(member, [peer for peer in helpers if peer not in investigation.relays])
        if investigation.is_coordinator and timeouts.has_come(investigation.ask_at):
            delay_seconds = self._interval_seconds * timeouts.health.multiplier
            investigation.ask_at = self._state.now.monotonic + delay_seconds
            timeouts.wake_in(delay_seconds)
            voters = self._choose_voters(member, investigation.relays, are_others_silent=are_others_silent)
            self.relays.ask(member, [*voters, *helpers])

    def _choose_voters(self, member: Member, relays: dict[str, bool], *, are_others_silent: bool) -> list[str]:
        """Return the peers that a coordinator asks to probe the member and to vote."""
        # A vote expires, so whoever has started probing is asked again.
        voters = [peer for peer, has_acknowledged in relays.items() if has_acknowledged]
        voters += self._state.overlay.find_monitors(member)
        # After a mass failure, too few monitors are left to vote. In a partial partition, they may all be on this side,
        # while another member still reaches both sides.
        has_other_failures = are_others_silent or not all(relays.values())
        is_doubtful = member.state is LivenessState.SUSPECT or member.conviction_count > 0
        if relays and (has_other_failures or is_doubtful):
            voters += self._state.overlay.neighbors
        return voters

    def _search_bridge(self) -> list[Effect]:
        """Ask all peers about one member if several are silent, which may be a partition that one peer bridges."""
        # That peer is rarely among the monitors and neighbors, and the votes would be in before it became known.
        members = list(filter(self._may_be_cut_off, self._state.overlay.silent))
        if len(members) <= 1 or self._timeouts.health.is_overloaded:
            return []
        return self.relays.search_bridge(members[0], self._describe(members[0]))

    def _may_be_cut_off(self, member: Member) -> bool:
        # Probes from all peers would bury a member that is only slow, so whatever delays the vote delays the search.
        investigation = self._investigations[member]
        seconds = self._get_connect_timeout(member, investigation)
        return not investigation.is_refused and self._timeouts.has_lasted(investigation.probing_since, seconds)

    # -- probing -----------------------------------------------------------------------------------------------------

    def _probe_neighbors(self) -> None:
        """Investigate the neighbors that nobody has reached for this node recently, while one member is silent."""
        state, now = self._state, self._state.now.monotonic
        if not state.overlay.silent or self._timeouts.health.is_overloaded:
            return
        for member in map(state.table.get, state.overlay.neighbors):
            if member is not None and now - self.relays.get_reached_at(member) > self._timeouts.base_seconds:
                self.coordinate(member, now)

    def _send_probes(self) -> list[Effect]:
        effects: list[Effect] = []
        for member, investigation in sorted(self._investigations.items(), key=lambda item: _get_priority(item[1])):
            if self._probes.capacity > 0:
                effects += self._probe(member, investigation)
        return effects

    def _probe(self, member: Member, investigation: Investigation) -> list[Effect]:
        now = self._state.now.monotonic
        if investigation.has_probed and not investigation.has_reconnected:
            # A firewall that has forgotten a connection drops its packets, and the probe waits there in vain.
            seconds = self._get_connect_timeout(member, investigation)
            if self._timeouts.has_lasted(investigation.probing_since, seconds):
                return self._probe_over_new_connection(member, investigation)
        if not self._timeouts.has_come(investigation.probe_at) or self._probes.is_in_flight(member):
            return []
        if investigation.has_probed:
            return [self._probes.send(member)]
        investigation.probing_since = now
        silent_seconds = SILENT_FRACTION * self._timeouts.late_seconds
        self._timeouts.wake_in(min(PROBE_RETRY_INTERVALS * self._interval_seconds, silent_seconds))
        # Most members have no connection worth trying. Two probes for each would double the time after a mass failure.
        if now - member.replied_at > self._timeouts.memory_seconds:
            return self._probe_over_new_connection(member, investigation)
        return [self._probes.send(member)]

    def _probe_over_new_connection(self, member: Member, investigation: Investigation) -> list[Effect]:
        investigation.reconnected_at = self._state.now.monotonic
        self._timeouts.wake_in(self._get_connect_timeout(member, investigation))
        return [Disconnect(member.endpoint), self._probes.send(member)]

    def _get_connect_timeout(self, member: Member, investigation: Investigation) -> float:
        return SILENT_FRACTION * self._timeouts.get_vote_timeout(member, investigation)


def _get_priority(investigation: Investigation) -> tuple[bool, bool, float]:
    """Return a sort key that puts the probes that a vote requires before those that are only repeated."""
    return investigation.has_probed, investigation.has_reconnected, investigation.probe_at
