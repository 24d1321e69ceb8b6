"""Runs elections, jobs and owners in the right order. ``gossiper.engine`` calls this for every event.

* ``election`` decides which member leads a role, and ``jobs`` decides when a leader runs its job.
* ``owners`` decides which member owns a key.
"""

from collections.abc import Mapping, Sequence
from random import Random

from gossiper.coordination.election.leadership import Leadership
from gossiper.coordination.events import LeaderChanged
from gossiper.coordination.jobs.effects import JobEffect, JobEvent
from gossiper.coordination.jobs.records import RunRecord
from gossiper.coordination.jobs.scheduler import Scheduler
from gossiper.coordination.owners import Owners
from gossiper.coordination.roles import check_published_role
from gossiper.core.interface import CoreInterface
from gossiper.core.model.effects import (
    Effect,
    EngineEvent,
    LeaveRequested,
    Publish,
    ReplyReceived,
    RoundDue,
    SendFailed,
    ShutdownRequested,
)
from gossiper.core.model.events import MembershipEvent


class Coordination:
    """The coordination layer of one node.

    Args:
        core: The node's membership.
        rng: The source of the random part of fencing tokens.
        min_members: The number of members, including this one, with which a leader must be in contact.
        saved_runs: The record of each job that an earlier run has saved on disk.
    """

    def __init__(
        self, core: CoreInterface, rng: Random, *, min_members: int, saved_runs: Mapping[str, RunRecord]
    ) -> None:
        self._core = core
        self.owners = Owners(core)
        self.leadership = Leadership(core, rng, min_members=min_members)
        self.scheduler = Scheduler(core, self.leadership, saved_runs)

    @property
    def due(self) -> float:
        """The monotonic time at which :meth:`step` must be called, even if nothing else happens."""
        return min(self.leadership.timer.due, self.scheduler.timer.due)

    def prepare(self, event: EngineEvent | JobEvent) -> list[JobEffect]:
        """Handle an event before the core applies it.

        Returns:
            The effects on the local jobs.

        Raises:
            PublishError: If the event would publish an invalid role. No state has changed.
        """
        if isinstance(event, JobEvent):
            return self.scheduler.handle(event)
        if isinstance(event, Publish):
            check_published_role(event.values)
        # Nothing can be published after a final status, so a successor would take the interrupted runs for crashes.
        if isinstance(event, (LeaveRequested, ShutdownRequested)) and not self._core.is_stopped:
            return self.scheduler.prepare_shutdown()
        return []

    def observe(self, changes: Sequence[MembershipEvent]) -> None:
        """Learn of changes to the view, without acting on them."""
        self.leadership.handle_events(changes)
        self.scheduler.handle_events(changes)
        self.owners.handle_events(changes)

    def step(
        self, event: EngineEvent, changes: Sequence[MembershipEvent]
    ) -> tuple[list[LeaderChanged], list[Effect | JobEffect]]:
        """Act on an event that the core has applied, and return the changes of leaders and the other effects."""
        effects: list[Effect | JobEffect] = []
        match event:
            case RoundDue() if not self._core.is_stopped:
                effects += self.leadership.start_round()
                self.scheduler.start_round()
                self.owners.review_unjudged()
            case ReplyReceived():
                self.leadership.record_outcome(event)
            case SendFailed():
                self.leadership.record_outcome(event)
                self.owners.review_unjudged()
        self.observe(changes)
        # The local claims come first, because the jobs follow from them.
        leader_changes, election_effects = self.leadership.step()
        effects += election_effects
        effects += self.scheduler.step(have_leaders_changed=bool(leader_changes))
        return leader_changes, effects
