"""The ground truth for gossip: everything that each endpoint's owner (the node running there) wrote, by generation."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from gossiper.core.model.application_states import ApplicationState
from gossiper.core.model.messages import VersionedValue
from gossiper.core.model.versions import Now, tick_of
from tests.simulation.process import Process, get_current_process
from tests.simulation.violation import Violation

States = Mapping[str, VersionedValue]


@dataclass(slots=True)
class Generation:
    """The heartbeat and value history of one generation of an endpoint."""

    heartbeat: int = 0
    states_version: int = 0
    gc_version: int = 0
    """The version up to which the owner has purged its tombstones."""
    values_by_key: dict[str, list[VersionedValue]] = field(default_factory=dict)
    """Every value written to each key, in version order."""
    removals: list[States] = field(default_factory=list)
    """The states written by the removals that created this generation. Empty if the owner itself started it."""

    heartbeat_times: dict[int, float] = field(default_factory=dict)
    """The monotonic time at which each heartbeat was produced."""
    process: Process | None = field(default_factory=get_current_process)
    """The process that runs this generation."""
    has_ended: bool = False
    """Whether the process has ended gossip or moved on to another generation."""
    holders: set[Process] = field(default_factory=set)
    """The processes of the other nodes that have ever held this generation."""

    voters: set[str] = field(default_factory=set)
    """The members that have voted against this generation."""
    verdicts: set[int] = field(default_factory=lambda: {0})
    """The verdicts for which some member had evidence."""
    conviction_counts: Counter[str] = field(default_factory=Counter)
    """The number of times that each member has convicted this generation on votes."""

    @property
    def is_gossiping(self) -> bool:
        """Whether a process still takes calls for this generation, unless it is paused."""
        return self.process is not None and self.process.alive and not self.has_ended

    def record_heartbeat(self, heartbeat: int, now: Now) -> None:
        """Record the time at which the owner first reached ``heartbeat``."""
        if heartbeat > self.heartbeat:
            self.heartbeat = heartbeat
            self.heartbeat_times[heartbeat] = now.monotonic

    def get_value_at(self, key: str, version: int) -> VersionedValue | None:
        """Return the value of ``key`` as of ``version``."""
        values = self.values_by_key.get(key, [])
        index = bisect_right(values, version, key=lambda value: value.version)
        return values[index - 1] if index else None


class Owners:
    """The history of every generation of every endpoint."""

    def __init__(self) -> None:
        self.generations: dict[str, dict[int, Generation]] = {}

    def get_generation(self, endpoint: str, generation: int) -> Generation | None:
        """Return the history of a generation, or None if it was never started."""
        return self.generations.get(endpoint, {}).get(generation)

    def start_generation(self, endpoint: str, generation: int) -> Generation:
        """Record the start of a generation, which must not have been used before."""
        generations = self.generations.setdefault(endpoint, {})
        if generation in generations:
            raise Violation("generation_reused", f"{endpoint} reused generation {generation}")
        generations[generation] = Generation()
        return generations[generation]

    def record_write(
        self, endpoint: str, generation: int, heartbeat: int, states_version: int, gc_version: int, states: States
    ) -> None:
        """Check and record the contents of an owner's local slot after a change."""
        location = f"{endpoint} generation {generation}"
        history = self.get_generation(endpoint, generation) or self.start_generation(endpoint, generation)
        if heartbeat < history.heartbeat or states_version < history.states_version or gc_version < history.gc_version:
            raise Violation(
                "owner_state_regressed",
                f"{location}: (heartbeat, states_version, gc_version) regressed from "
                f"{history.heartbeat, history.states_version, history.gc_version} to "
                f"{heartbeat, states_version, gc_version}",
            )
        if tick_of(states_version) > heartbeat:
            raise Violation(
                "version_ahead_of_tick", f"{location}: version {states_version} is ahead of heartbeat {heartbeat}"
            )
        for key, value in states.items():
            if value.version > states_version:
                raise Violation(
                    "value_ahead_of_states_version",
                    f"{location}: {key} has version {value.version}, above states_version {states_version}",
                )
            if value.version > history.states_version:
                history.values_by_key.setdefault(key, []).append(value)
            elif history.get_value_at(key, states_version) != value:
                raise Violation(
                    "value_changed_without_version",
                    f"{location}: {key} changed without a new version (got version {value.version})",
                )
        history.states_version, history.gc_version = states_version, gc_version

    def record_removal(self, endpoint: str, generation: int, heartbeat: int, states: States) -> None:
        """Record a removal, which creates its own generation. Concurrent removals of one node may share it."""
        if ApplicationState.REMOVED_BY not in states:
            raise Violation("write_by_non_owner", f"{endpoint} generation {generation} has no REMOVED_BY state")
        history = self.get_generation(endpoint, generation)
        if history is not None and not history.removals:
            raise Violation("generation_reused", f"the removal of {endpoint} reused generation {generation}")
        removals = [*(history.removals if history else ()), states]
        removal_history = self.generations.setdefault(endpoint, {})[generation] = Generation(
            heartbeat, removals=removals
        )
        # The removal with the highest version replaces the full state, so keys that it omits are deleted.
        for removal in sorted(removals, key=lambda removal_states: removal_states[ApplicationState.STATUS].version):
            version = removal_history.states_version = removal_history.gc_version = removal[
                ApplicationState.STATUS
            ].version
            for key in sorted(removal_history.values_by_key.keys() | removal.keys()):
                value = removal.get(key, VersionedValue(version, "", deleted=True))
                removal_history.values_by_key.setdefault(key, []).append(value)
