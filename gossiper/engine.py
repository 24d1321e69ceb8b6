"""The state machine of a node, which makes all of its decisions in ``handle(event, now) -> effects``.

This module only runs ``gossiper.core`` and the parts of ``gossiper.coordination`` in the right order.
``gossiper.member`` feeds it events, and executes the returned effects in order.
"""

from collections.abc import Mapping, Sequence
from random import Random

from gossiper.coordination.election.leadership import Leadership
from gossiper.coordination.events import Event, LeaderChanged
from gossiper.coordination.jobs.effects import JobEffect, JobEvent
from gossiper.coordination.jobs.records import RunRecord
from gossiper.coordination.jobs.scheduler import Scheduler
from gossiper.coordination.owners import Owners
from gossiper.coordination.roles import check_published_role
from gossiper.core.engine import EngineConfig, MembershipEngine
from gossiper.core.interface import CoreInterface
from gossiper.core.model.effects import (
    Effect,
    EngineEvent,
    LeaveRequested,
    Notify,
    Publish,
    ReplyReceived,
    RoundDue,
    SendFailed,
    ShutdownRequested,
    TimerDue,
)
from gossiper.core.model.events import MembershipEvent
from gossiper.core.model.versions import Now

NodeEvent = EngineEvent | JobEvent
"""An input of either layer."""
NodeEffect = Effect | JobEffect | Notify[Event]
"""An output of either layer."""


class GossipEngine(MembershipEngine):
    """A membership engine with leaders, jobs and owners on top. It overrides no step, so the core never calls upward.

    Args:
        config: The settings of the membership.
        rng: The source of randomness, also for fencing tokens.
        now: The current time.
        min_members: The number of members, including this one, with which a leader must be in contact.
        saved_runs: The record of each job that an earlier run has saved on disk.
    """

    def __init__(
        self,
        config: EngineConfig,
        *,
        rng: Random,
        now: Now,
        min_members: int = 1,
        saved_runs: Mapping[str, RunRecord] = frozendict(),
    ) -> None:
        super().__init__(config, rng=rng, now=now)
        self.schedule.needs_replies = min_members > 1
        core = CoreInterface(self)
        self.owners = Owners(core)
        self.leadership = Leadership(core, rng, min_members=min_members)
        self.scheduler = Scheduler(core, self.leadership, saved_runs)

    def handle(self, event: NodeEvent, now: Now) -> list[NodeEffect]:
        """Process one event. ``now.monotonic`` must never decrease between calls.

        Returns:
            The effects that the caller must execute, in order.

        Raises:
            PeerProtocolError: If a request is rejected. No state has changed.
            PublishError: If a value is invalid. No state has changed.
            LifecycleError: If the current status does not allow the operation. No state has changed.
            NotRunningError: If this node has stopped.
        """
        self.state.table.now = now
        # For the core, the event of a job is only a wakeup. It must still detect a pause before a run starts.
        core_event = TimerDue() if isinstance(event, JobEvent) else event
        job_effects = self._prepare(event)
        if self.lifecycle.is_starting:
            changes, core_effects = self.handle_while_starting(core_event)
            self._observe(changes)
            return [*job_effects, *core_effects]

        changes, core_effects = self.apply(core_event)
        leader_changes, layer_effects = self._coordinate(core_event, changes)
        wake_at = min(self.leadership.timer.due, self.scheduler.timer.due)
        published_changes, final_effects = self.spread(core_event, changes, wake_at=wake_at)
        self.owners.handle_events(published_changes)  # A filter may name a key that the layer has just published.

        # Notify first, because a Send rejected as busy re-enters handle() before the rest of this list is executed.
        events: list[Event] = [*changes, *published_changes, *leader_changes]
        return [*map(Notify, events), *job_effects, *core_effects, *layer_effects, *final_effects]

    def _prepare(self, event: NodeEvent) -> list[JobEffect]:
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
        if isinstance(event, (LeaveRequested, ShutdownRequested)) and not self.stopped:
            return self.scheduler.prepare_shutdown()
        return []

    def _observe(self, changes: Sequence[MembershipEvent]) -> None:
        """Learn of changes to the view, without acting on them."""
        self.leadership.handle_events(changes)
        self.scheduler.handle_events(changes)
        self.owners.handle_events(changes)

    def _coordinate(
        self, event: EngineEvent, changes: Sequence[MembershipEvent]
    ) -> tuple[list[LeaderChanged], list[Effect | JobEffect]]:
        """Act on an event that the core has applied, and return the changes of leaders and the other effects."""
        effects: list[Effect | JobEffect] = []
        match event:
            case RoundDue() if not self.stopped:
                effects += self.leadership.start_round()
                self.scheduler.start_round()
                self.owners.review_unjudged()
            case ReplyReceived():
                self.leadership.record_outcome(event)
            case SendFailed():
                self.leadership.record_outcome(event)
                self.owners.review_unjudged()
        self._observe(changes)
        # The local claims come first, because the jobs follow from them.
        leader_changes, election_effects = self.leadership.step()
        effects += election_effects
        effects += self.scheduler.step(have_leaders_changed=bool(leader_changes))
        return leader_changes, effects
