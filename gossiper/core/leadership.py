"""Leadership: at most one claim per role prevails, and its term is a fencing token.

A member is a candidate for a role if it publishes that role under the key "role", or has registered a job for it. A
leader publishes a claim, which is its role and a term, under the key LEADERSHIP. All transitions of the local claims
are made in this module, and these invariants hold:

1. The leader of a role is the running claimant with the highest term. A member that has not claimed is never named.
2. A term is constant for its whole tenure, and is higher than every term that its claimant has seen for the role. A
   store that keeps the highest term therefore never returns to a tenure after it has accepted a higher one.
3. A member claims only while it knows of no running claimant, so a member that joins displaces nobody.
4. A member holds a claim only while it is eligible (see ``_is_eligible``) and no running claimant has a higher term.

This is fencing, not mutual exclusion: each side of a partition has a leader unless ``min_members`` prevents it.

Sources: Kleppmann, "How to do distributed locking" (2016) for fencing tokens, and rendezvous hashing (Thaler and
Ravishankar, 1998) for the order in which candidates claim.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Final

from xxhash import xxh3_64_intdigest

from gossiper.core.application_states import ApplicationState, Status
from gossiper.core.contact import Contact
from gossiper.core.effects import CandidacyRequested, Count, Effect, HigherTokenReported, JobCompleted, Warn
from gossiper.core.events import (
    EndpointReplaced,
    EndpointView,
    Event,
    Leader,
    LeaderChanged,
    StateChanged,
)
from gossiper.core.identity.local import LocalEndpoint
from gossiper.core.lifecycle import Lifecycle, Phase
from gossiper.core.member import Member
from gossiper.core.roles import ROLE_KEY, format_role_numbers, is_valid_role, parse_role_numbers
from gossiper.core.state import ClusterState
from gossiper.core.versions import TIMER_TOLERANCE_SECONDS
from gossiper.limits import ROLES_PER_MEMBER_MAX, TOKEN_MAX

#: The largest random step that is added to a term. Without it, both sides of a partition would choose the same term
#: whenever the highest known term is ahead of their clocks.
TERM_STEP_MAX: Final = 2**20
#: The delay per rank before a candidate claims, so that a candidate that never claims blocks nobody.
RANK_DELAY_INTERVALS: Final = 2
#: The further delay of the first claim for a role, in which members that start together learn of each other.
FIRST_CLAIM_DELAY_INTERVALS: Final = 1
#: The longest delay before an outbid leader claims again. The delay doubles, because two leaders on the two sides of a
#: partition would otherwise outbid each other constantly. It is reset after a tenure of twice this length.
RECLAIM_DELAY_INTERVALS_MAX: Final = 64
#: How far ahead of the local clock a published run of a job may be. A later one comes from a wrong clock.
RUN_AHEAD_MS_MAX: Final = 60_000
_CLAIM_KEYS: Final = frozenset({ApplicationState.LEADERSHIP, ApplicationState.JOB_RUNS})
#: The keys whose changes can affect who leads.
_RELEVANT_KEYS: Final = _CLAIM_KEYS | {ROLE_KEY, ApplicationState.STATUS, ApplicationState.HEALTH}


@dataclass(slots=True)
class _Candidacy:
    """The local node's state for one role."""

    term: int = 0
    """The term of the local claim, or 0 if there is none."""
    highest_term: int = 0
    """The highest term that was seen in a claim or reported by the application."""
    vacant_since: float = math.inf
    """The time since which this node has been eligible and has known of no running claimant."""
    claimed_at: float = -math.inf
    reclaim_at: float = math.inf
    """The time at which this node claims again, because ``highest_term`` is above its own."""
    reclaim_delay_intervals: int = 1


class Leadership:
    """Tracks the claims of all members, and makes and withdraws the local ones.

    Attributes:
        leaders: The current leader of each role that has one.
        job_runs: For each registered role, the Unix time in milliseconds at which its job is known to have last run.
        due: The monotonic time at which :meth:`step` must be called, even if nothing else happens.
    """

    def __init__(
        self, state: ClusterState, local: LocalEndpoint, lifecycle: Lifecycle, rng: Random, *, min_members: int
    ) -> None:
        self._state, self._local, self._lifecycle, self._rng = state, local, lifecycle, rng
        self.contact = Contact(state)
        self._phase = lifecycle.phase
        self._min_members = min_members
        self._interval_seconds = local.interval_ms / 1000
        self.leaders: dict[str, Leader] = {}
        self.job_runs: dict[str, int] = {}
        self.due = math.inf
        self._candidacies: dict[str, _Candidacy] = {}
        self._claims: dict[str, dict[str, int]] = {}
        """The non-zero terms that each peer publishes, by endpoint and role."""
        self._needs_step = True

    @property
    def peer_to_confirm(self) -> str | None:
        """The peer that this node must call now to keep its contact, if ``min_members`` requires any."""
        return self.contact.peer_to_confirm if self._min_members > 1 else None

    @property
    def has_undelivered_resignation(self) -> bool:
        """Whether this node has resigned because no peer replies. No exchange can deliver that, but a push may."""
        if self._min_members == 1 or not self.contact.is_cut_off:
            return False
        return any(not candidacy.term and candidacy.claimed_at > -math.inf for candidacy in self._candidacies.values())

    # -- input -------------------------------------------------------------------------------------------------------

    def handle_command(self, command: CandidacyRequested | HigherTokenReported | JobCompleted) -> None:
        """Apply a request or a report from the application."""
        match command:
            case CandidacyRequested(role):
                self.job_runs[role] = max(self._get_job_runs(member).get(role, 0) for member in self._state.table)
            case HigherTokenReported(role, token):
                self._record_term(role, token)
            case JobCompleted(role, wall_ms):
                self.job_runs[role] = wall_ms  # It is published in the next round, or at the shutdown.
                return
        self._needs_step = True

    def _record_term(self, role: str, term: int) -> None:
        if (candidacy := self._candidacies.get(role)) is not None:
            candidacy.highest_term = max(candidacy.highest_term, term)

    def handle_events(self, events: Iterable[Event]) -> None:
        """Update the known claims from changes to the cluster view."""
        for event in events:
            if isinstance(event, StateChanged) and _RELEVANT_KEYS.isdisjoint(event.keys):
                continue
            endpoints = [getattr(event, "endpoint", self._state.endpoint)]
            endpoints += [event.old.endpoint] if isinstance(event, EndpointReplaced) else []
            for endpoint in endpoints:
                if endpoint != self._state.endpoint:
                    self._read_claims(endpoint)
            self._needs_step = True

    def _read_claims(self, endpoint: str) -> None:
        member = self._state.table.get(endpoint)
        self._claims.pop(endpoint, None)
        if member is None or _CLAIM_KEYS.isdisjoint(member.values):
            return
        terms = parse_role_numbers(member.get(ApplicationState.LEADERSHIP))
        if any(terms.values()):
            self._claims[endpoint] = {role: term for role, term in terms.items() if term}
        for role, term in terms.items():
            self._record_term(role, term)
        for role, wall_ms in self._get_job_runs(member).items():
            if role in self.job_runs:
                self.job_runs[role] = max(self.job_runs[role], wall_ms)

    def _get_job_runs(self, member: Member) -> dict[str, int]:
        """Return the runs that a member publishes. A clock that is ahead must not postpone a job for long."""
        runs = parse_role_numbers(member.get(ApplicationState.JOB_RUNS))
        return {
            role: wall_ms for role, wall_ms in runs.items() if wall_ms <= self._state.now.wall_ms + RUN_AHEAD_MS_MAX
        }

    # -- decisions ---------------------------------------------------------------------------------------------------

    def start_round(self) -> None:
        """Publish the runs of the jobs that this node leads, and schedule a check of what depends on time."""
        self._needs_step |= bool(self._candidacies or self._claims)
        if self.job_runs and not self._state.table.local.is_stopped:
            self.publish_job_runs()

    def publish_job_runs(self) -> None:
        """Publish the runs that a successor must know of, together with those that this node has inherited."""
        runs = {
            role: wall_ms
            for role, wall_ms in self.job_runs.items()
            if wall_ms and role in self._candidacies and self._candidacies[role].claimed_at > -math.inf
        }
        if not runs:
            return
        published = parse_role_numbers(self._state.table.local.get(ApplicationState.JOB_RUNS))
        inherited = [(role, wall_ms) for role, wall_ms in published.items() if role not in runs]
        runs |= inherited[: ROLES_PER_MEMBER_MAX - len(runs)]
        if runs != published:
            self._local.publish_managed({ApplicationState.JOB_RUNS: format_role_numbers(runs)})

    def step(self) -> tuple[list[LeaderChanged], list[Effect]]:
        """Make or withdraw the local claims that are due, and return the changes of leaders and other effects."""
        state = self._state
        if not self._is_step_due():
            return [], []
        self._needs_step, self._phase, self.due = False, self._lifecycle.phase, math.inf
        local_view = state.table.get_view(state.table.local)
        self._update_candidacies(local_view)
        if not (self._candidacies or self._claims or self.leaders or local_view.get(ApplicationState.LEADERSHIP)):
            return [], []
        rivals = self._find_best_peer_claims()
        is_eligible = bool(self._candidacies) and self._is_eligible(local_view)
        effects = [] if is_eligible else self._report_missing_members()
        for role, candidacy in self._candidacies.items():
            effects += self._decide(role, candidacy, rivals.get(role), is_eligible=is_eligible)
        return self._name_leaders(rivals | self._publish_claims()), effects

    def _publish_claims(self) -> dict[str, tuple[int, str]]:
        """Publish the local terms if they have changed, and return the ``(term, endpoint)`` of each claim."""
        local = self._state.table.local
        terms = {
            role: candidacy.term
            for role, candidacy in self._candidacies.items()
            if candidacy.term or role in self.job_runs
        }
        value = format_role_numbers(terms)
        if value != local.get(ApplicationState.LEADERSHIP) and not (self._local.stopped or local.is_stopped):
            self._local.publish_managed({ApplicationState.LEADERSHIP: value})
        return {role: (term, local.endpoint) for role, term in terms.items() if term}

    def _is_step_due(self) -> bool:
        is_stopping = self._local.stopped and bool(self.leaders)
        is_time = self.due <= self._state.now.monotonic + TIMER_TOLERANCE_SECONDS
        return self._needs_step or is_stopping or is_time or self._phase is not self._lifecycle.phase

    def _update_candidacies(self, local_view: EndpointView) -> None:
        published_role = local_view.get(ROLE_KEY) or ""
        roles = sorted({*self.job_runs, *([published_role] if is_valid_role(published_role) else [])})
        self._candidacies = {
            role: self._candidacies.get(role)
            or _Candidacy(highest_term=max((terms.get(role, 0) for terms in self._claims.values()), default=0))
            for role in roles
        }

    def _is_eligible(self, local_view: EndpointView) -> bool:
        """Return True if this node may lead: it is a serving member that takes part in a large enough cluster."""
        if self._local.stopped or local_view.status != Status.NORMAL or not local_view.serving:
            return False
        if self._lifecycle.phase is not Phase.MEMBER:
            return False
        return self._min_members == 1 or self.contact.count_members() >= self._min_members

    def _report_missing_members(self) -> list[Effect]:
        """Return a warning if this node is about to resign because of ``min_members``."""
        roles = ", ".join(repr(role) for role, candidacy in self._candidacies.items() if candidacy.term)
        if not roles or self._local.stopped or self._min_members == 1:
            return []
        count = self.contact.count_members()
        text = f"resigning from {roles}: in contact with {count} member(s), but min_members is {self._min_members}"
        return [Warn("min_members", text)] if count < self._min_members else []

    def _find_best_peer_claims(self) -> dict[str, tuple[int, str]]:
        """Return the highest ``(term, endpoint)`` among the running peers' claims for each role."""
        best: dict[str, tuple[int, str]] = {}
        for endpoint, terms in self._claims.items() if not self._local.stopped else ():
            if self._holds_claims(endpoint):
                best |= {role: max(best.get(role, (0, "")), (term, endpoint)) for role, term in terms.items()}
        return best

    def _holds_claims(self, endpoint: str) -> bool:
        """Return True if a claimant is alive, or is known to be running although this node cannot reach it.

        A claimant that nobody can reach withdraws its claim by itself. One that only this node cannot reach remains
        the leader, because two members that kept displacing each other would both be useless.
        """
        member = self._state.table.get(endpoint)
        if member is None or member.is_alive:
            return member is not None
        # The cluster does not convict a member because of one bad link.
        if member.is_convicted or not self._state.peers.is_running(member):
            return False
        self.due = min(self.due, self._state.peers.get_running_until(member))
        return True

    def _decide(
        self, role: str, candidacy: _Candidacy, rival: tuple[int, str] | None, *, is_eligible: bool
    ) -> list[Effect]:
        """Apply the invariants to one role."""
        now = self._state.now.monotonic
        if not is_eligible or (rival is not None and rival > (candidacy.term, self._state.endpoint)):
            candidacy.term, candidacy.vacant_since, candidacy.reclaim_at = 0, math.inf, math.inf
            return []
        if not candidacy.term:
            candidacy.vacant_since = min(candidacy.vacant_since, now)
            delay = RANK_DELAY_INTERVALS * self._find_rank(role) + FIRST_CLAIM_DELAY_INTERVALS * (
                not candidacy.highest_term
            )
            claim_at = candidacy.vacant_since + delay * self._interval_seconds
        elif candidacy.highest_term > candidacy.term:
            # A claimant that is no longer running had a higher term, so a store may be rejecting ours.
            if candidacy.reclaim_at == math.inf:
                if now - candidacy.claimed_at > 2 * RECLAIM_DELAY_INTERVALS_MAX * self._interval_seconds:
                    candidacy.reclaim_delay_intervals = 1
                candidacy.reclaim_at = now + candidacy.reclaim_delay_intervals * self._interval_seconds
                candidacy.reclaim_delay_intervals = min(
                    2 * candidacy.reclaim_delay_intervals, RECLAIM_DELAY_INTERVALS_MAX
                )
            claim_at = candidacy.reclaim_at
        else:
            return []
        if now < claim_at - TIMER_TOLERANCE_SECONDS:
            self.due = min(self.due, claim_at)
            return []
        return self._claim(role, candidacy)

    def _claim(self, role: str, candidacy: _Candidacy) -> list[Effect]:
        now = self._state.now
        term = max(candidacy.highest_term, round(now.wall * 1e6)) + self._rng.randint(1, TERM_STEP_MAX)
        if term > TOKEN_MAX:
            return [
                Warn(f"term {role}", f"cannot lead the role {role!r}: its next token {term} would exceed {TOKEN_MAX}")
            ]
        candidacy.term = candidacy.highest_term = term
        candidacy.claimed_at, candidacy.vacant_since, candidacy.reclaim_at = now.monotonic, math.inf, math.inf
        return [Count("gossiper_leadership_claims_total")]

    def _find_rank(self, role: str) -> int:
        """Return the number of eligible peers that claim ``role`` before this node."""

        def compute_score(endpoint: str) -> int:
            return xxh3_64_intdigest(f"{role} {endpoint}".encode())

        state, local_score = self._state, compute_score(self._state.endpoint)
        members = [member for member in state.peers.live if compute_score(member.endpoint) > local_score]
        return sum(
            view.status == Status.NORMAL
            and view.serving
            and (view.get(ROLE_KEY) == role or role in parse_role_numbers(view.get(ApplicationState.LEADERSHIP)))
            for view in map(state.table.get_view, members)
        )

    def _name_leaders(self, claims: Mapping[str, tuple[int, str]]) -> list[LeaderChanged]:
        """Replace ``leaders`` with the prevailing ``claims``, and return an event for each role that changed."""
        state, changes = self._state, []
        for role in sorted(claims.keys() | self.leaders.keys()):
            old, claim = self.leaders.get(role), claims.get(role)
            if claim == (old and (old.token, old.endpoint)):
                continue
            member = claim and state.table.get(claim[1])
            if claim is None or member is None:
                del self.leaders[role]
            else:
                self.leaders[role] = Leader(state.table.get_view(member), claim[0], member is state.table.local)
            changes.append(LeaderChanged(role, self.leaders.get(role)))
        return changes
