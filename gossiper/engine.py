"""The state machine of a node, which makes all of its decisions in ``handle(event, now) -> effects``.

This module only connects the two layers, ``gossiper.core`` and ``gossiper.coordination``. ``gossiper.member`` feeds it
events, and executes the returned effects in order.
"""

from collections.abc import Mapping
from random import Random
from types import MappingProxyType

from gossiper.coordination.events import Event
from gossiper.coordination.jobs.effects import JobEffect, JobEvent
from gossiper.coordination.jobs.records import RunRecord
from gossiper.coordination.layer import Coordination
from gossiper.core.engine import EngineConfig, MembershipEngine
from gossiper.core.interface import CoreInterface
from gossiper.core.model.effects import Effect, EngineEvent, Notify, TimerDue
from gossiper.core.model.versions import Now

NodeEvent = EngineEvent | JobEvent
"""An input of either layer."""
NodeEffect = Effect | JobEffect | Notify[Event]
"""An output of either layer."""


class GossipEngine(MembershipEngine):
    """A membership engine with a ``Coordination`` on top. It overrides no step, so the core never calls upward."""

    def __init__(
        self,
        config: EngineConfig,
        *,
        rng: Random,
        now: Now,
        min_members: int = 1,
        saved_runs: Mapping[str, RunRecord] = MappingProxyType({}),
    ) -> None:
        super().__init__(config, rng=rng, now=now)
        self.schedule.needs_replies = min_members > 1
        self._coordination = Coordination(CoreInterface(self), rng, min_members=min_members, saved_runs=saved_runs)
        self.leadership = self._coordination.leadership
        self.scheduler = self._coordination.scheduler
        self.owners = self._coordination.owners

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
        job_effects = self._coordination.prepare(event)
        if self.lifecycle.is_starting:
            changes, core_effects = self.handle_while_starting(core_event)
            self._coordination.observe(changes)
            return [*job_effects, *core_effects]

        changes, core_effects = self.apply(core_event)
        leader_changes, layer_effects = self._coordination.step(core_event, changes)
        published_changes, final_effects = self.spread(core_event, changes, wake_at=self._coordination.due)
        self.owners.handle_events(published_changes)  # A filter may name a key that the layer has just published.

        # Notify first, because a Send rejected as busy re-enters handle() before the rest of this list is executed.
        events: list[Event] = [*changes, *published_changes, *leader_changes]
        return [*map(Notify, events), *job_effects, *core_effects, *layer_effects, *final_effects]
