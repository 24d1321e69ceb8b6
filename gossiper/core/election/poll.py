"""Asks the recent members whether this node may lead, so that the larger side of a partition keeps a role.

The local view cannot answer that. A node that is cut off takes several seconds to mark its peers down, does not know
which of them have merely exited, and learns of them again in any order. These invariants hold:

1. The voters are the members that are alive, or were so less than ``GRACE_INTERVALS`` ago. A member that has stopped,
   or whose host refuses connections, is no voter.
2. Every claim of a vacant role needs replies from half of the voters. If the last leader is silent, they must say that
   it is not alive. Otherwise they must be alive themselves.
3. A leader stays while half of the voters are alive or reply.
4. A poll waits for replies for ``GRACE_INTERVALS``. Members that only a relay reaches stay alive but never reply, and
   must not keep a role vacant for ever.

Sources: Raft's pre-vote (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 9.6), and the keep-majority
strategy of Akka's split brain resolver.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from gossiper.core.dissemination.rumours import ABSENT_REASONS
from gossiper.core.effects import Effect, ReplyReceived, Send, SendFailed
from gossiper.core.election.contact import MEMBER_STATUSES
from gossiper.core.member import NEVER, Member
from gossiper.core.messages import Liveness, ViewReply, ViewRequest
from gossiper.core.state import ClusterState
from gossiper.core.timer import Timer
from gossiper.core.versions import to_wait_seconds

#: How long a silent member remains a voter. After the loss of most hosts, the survivors elect a leader this much later.
GRACE_INTERVALS: Final = 60
#: The maximum number of requests in flight.
REQUESTS_IN_FLIGHT_MAX: Final = 16
#: The first delay before a voter is asked again. It may only have received the conviction after the request.
REPEAT_INTERVALS_MIN: Final = 0.05
#: The longest such delay.
REPEAT_INTERVALS_MAX: Final = 2.0


class _Answer(Enum):
    NONE = auto()
    EXITED = auto()
    SUBJECT_IS_ALIVE = auto()
    SUBJECT_IS_DOWN = auto()


class Tally(NamedTuple):
    """The state of a poll. Both counts include this node."""

    supporters: int
    voters: int
    age_seconds: float = 0.0

    @property
    def is_won(self) -> bool:
        """Whether at least half of the voters are supporters. With more than half, two hosts would not fail over."""
        return 2 * self.supporters >= self.voters


@dataclass(slots=True)
class _Poll:
    started_at: float
    answers: dict[Member, _Answer] = field(default_factory=dict)
    ask_at: dict[Member, float] = field(default_factory=dict)


class Polls:
    """The polls in progress. A poll lasts for as long as :meth:`tally` is called before each :meth:`send`."""

    def __init__(self, state: ClusterState, timer: Timer) -> None:
        self._state, self._timer = state, timer
        self._interval_seconds = state.table.local.interval_seconds
        self._grace_seconds = to_wait_seconds(GRACE_INTERVALS, self._interval_seconds)
        self._polls: dict[str, _Poll] = {}
        """The polls by the endpoint of their subject."""
        self._needed_subjects: set[str] = set()
        self._in_flight: dict[tuple[str, str], tuple[_Poll, Member]] = {}
        """The poll and the voter of each request, by the endpoints of the subject and the voter."""

    def tally(self, subject: Member, *, is_leader: bool) -> Tally:
        """Return the state of the poll about a silent leader or about this node, and keep that poll running."""
        now, is_local = self._state.now.monotonic, subject is self._state.table.local
        members = self._list_recent_members()
        alive_count = sum(member.is_alive for member in members)
        # A healthy leader sends nothing.
        if is_leader and (tally := Tally(1 + alive_count, 1 + len(members))).is_won:
            return tally
        self._needed_subjects.add(subject.endpoint)
        poll = self._polls.setdefault(subject.endpoint, _Poll(now))
        voters = [member for member in members if self._is_voter(member, poll, is_local=is_local)]
        supporters = [
            member for member in voters if self._supports(member, poll, is_local=is_local, is_leader=is_leader)
        ]
        return Tally(1 + len(supporters), 1 + len(voters), now - poll.started_at)

    def count_side(self, subject: Member) -> int:
        """Return the number of members that are alive and have not failed to answer about ``subject``."""
        answers = self._polls[subject.endpoint].answers if subject.endpoint in self._polls else {}
        members = [member for member in self._list_recent_members() if member.is_alive]
        return 1 + sum(answers.get(member) not in (_Answer.NONE, _Answer.EXITED) for member in members)

    def _list_recent_members(self) -> list[Member]:
        """Return the peers that are or recently were alive, starting with the former."""
        peers, since = self._state.peers, self._state.now.monotonic - self._grace_seconds
        silent_members = [member for member in peers.absent if member.was_alive and member.down_at > since]
        members = dict.fromkeys((*peers.live, *peers.investigations, *silent_members))
        return [member for member in members if member.status in MEMBER_STATUSES]

    def _is_voter(self, member: Member, poll: _Poll, *, is_local: bool) -> bool:
        answer = poll.answers.get(member, _Answer.NONE)
        if answer is _Answer.NONE and not is_local:
            return not self._is_overdue(poll)
        return answer is not _Answer.EXITED

    def _supports(self, member: Member, poll: _Poll, *, is_local: bool, is_leader: bool) -> bool:
        answer = poll.answers.get(member, _Answer.NONE)
        if not is_local:
            return answer is _Answer.SUBJECT_IS_DOWN
        has_replied = answer is not _Answer.NONE
        if is_leader:
            # A member on probation replies although it is down. It must not cost the leader its majority.
            return member.is_alive or has_replied
        # A candidate that has not yet noticed a partition must not take the role that a leader on its side gave up.
        return member.is_alive and (has_replied or self._is_overdue(poll))

    def _is_overdue(self, poll: _Poll) -> bool:
        return self._state.now.monotonic - poll.started_at >= self._grace_seconds

    def record_outcome(self, event: ReplyReceived | SendFailed, subject: str) -> None:
        """Record the reply to a request about ``subject``, or its failure."""
        if (subject, event.peer) not in self._in_flight:
            return
        poll, member = self._in_flight.pop((subject, event.peer))
        poll.answers[member] = _read_answer(event, member)
        now = self._state.now.monotonic
        intervals = (now - poll.started_at) / self._interval_seconds
        intervals = min(max(intervals, REPEAT_INTERVALS_MIN), REPEAT_INTERVALS_MAX)
        poll.ask_at[member] = now + intervals * self._interval_seconds

    def send(self) -> list[Effect]:
        """End the polls that were not tallied since the last call, and return the requests that are due."""
        self._polls = {subject: poll for subject, poll in self._polls.items() if subject in self._needed_subjects}
        self._needed_subjects = set()
        effects: list[Effect] = []
        for subject, poll in self._polls.items():
            effects += self._send_requests(subject, poll)
        return effects

    def _send_requests(self, subject: str, poll: _Poll) -> list[Effect]:
        members = [
            member for member in self._list_recent_members() if (subject, member.endpoint) not in self._in_flight
        ]
        effects: list[Effect] = []
        # Every voter is asked once before any is asked again.
        for member in sorted(members, key=lambda member: poll.ask_at.get(member, NEVER)):
            if self._timer.has_come(poll.ask_at.get(member, NEVER)) and len(self._in_flight) < REQUESTS_IN_FLIGHT_MAX:
                self._in_flight[subject, member.endpoint] = poll, member
                effects.append(Send(member.endpoint, ViewRequest(self._state.sender, subject)))
        return effects


def _read_answer(event: ReplyReceived | SendFailed, member: Member) -> _Answer:
    if isinstance(event, SendFailed):
        return _Answer.EXITED if event.reason in ABSENT_REASONS else _Answer.NONE
    reply = event.reply
    if not isinstance(reply, ViewReply) or reply.opinion is None:
        return _Answer.NONE
    if (reply.sender.endpoint, reply.sender.generation) != (member.endpoint, member.generation):
        return _Answer.EXITED
    is_alive = reply.opinion.liveness in (Liveness.ALIVE, Liveness.SUSPECT)
    return _Answer.SUBJECT_IS_ALIVE if is_alive else _Answer.SUBJECT_IS_DOWN
