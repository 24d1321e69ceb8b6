"""Carries out the commands of the application and of operators that change what this node publishes."""

from dataclasses import dataclass
from typing import Final

from gossiper.core.detection.base import FailureDetection
from gossiper.core.dissemination.rumours import RumourQueue
from gossiper.core.dissemination.user_events import UserEvents
from gossiper.core.lifecycle.removal import build_assassination, build_removals
from gossiper.core.model.application_states import (
    ApplicationState,
    Status,
    format_health,
    format_left_status,
)
from gossiper.core.model.effects import (
    AssassinateRequested,
    Broadcast,
    Command,
    Effect,
    HealthChangeRequested,
    LeaveRequested,
    Publish,
    RemoveRequested,
    Send,
    StatusChangeRequested,
)
from gossiper.core.model.messages import (
    EndpointState,
    Farewell,
    Removal,
)
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.local import LocalEndpoint
from gossiper.core.state.overlay import RUMOUR_NEIGHBORS
from gossiper.errors import LifecycleError, NotRunningError

#: The maximum number of live peers that are notified of a shutdown or leave directly. They notify the rest.
ANNOUNCE_PEERS_MAX: Final = 16


@dataclass(slots=True)
class Commands:
    """The commands of a running node. A command that raises an error has changed nothing."""

    _state: ClusterState
    _local: LocalEndpoint
    _detection: FailureDetection
    _rumours: RumourQueue
    _user_events: UserEvents

    def handle(self, command: Command) -> list[Effect]:
        """Return the effects of a command.

        Raises:
            NotRunningError: If this node has stopped.
            PublishError: If a value is invalid.
            LifecycleError: If the current status does not allow the command.
        """
        if self._local.stopped:
            raise NotRunningError("this node has announced its shutdown and no longer accepts operations")
        # No peer would learn of the departure, although it is reported as done.
        if not self._local.generation and isinstance(command, LeaveRequested | RemoveRequested | AssassinateRequested):
            raise LifecycleError("this member has not joined a cluster; try again when it has")
        match command:
            case Publish():
                return [*self._local.publish(command)]
            case StatusChangeRequested(status):
                return self._change_status(status)
            case HealthChangeRequested(serving, reason):
                self._local.publish_managed({ApplicationState.HEALTH: format_health(serving=serving, reason=reason)})
                return []
            case LeaveRequested():
                return self.announce_end(format_left_status(self._state.now.wall))
            case RemoveRequested(host_id):
                return list(map(self._remove, build_removals(self._state, host_id)))
            case AssassinateRequested(endpoint, force):
                return [self._remove(build_assassination(self._state, endpoint, force=force))]
            case Broadcast(user_event):
                return self._user_events.broadcast(user_event)

    def _change_status(self, status: str) -> list[Effect]:
        if status in {Status.LEFT, Status.SHUTDOWN}:
            raise LifecycleError(f"cannot set status {status} directly; leave the cluster or stop the node instead")
        return [*self._local.change_status(status)]

    def _remove(self, removal_state: EndpointState) -> Effect:
        """Apply a removal and return a message for the removed node. All other nodes receive it as a rumour."""
        self._state.apply([removal_state], self._state.endpoint)
        return Send(removal_state.endpoint, Removal(self._state.sender, removal_state))

    def announce_end(self, status: str) -> list[Effect]:
        """Publish a final ``status``, and return the messages that push it to peers."""
        state = self._state
        effects: list[Effect] = [*self._local.change_status(status)]
        farewell = Farewell(state.sender, state.table.local.build_state())
        # The monitors come first, because they would otherwise investigate this node's silence.
        monitors = self._detection.get_ballot(state.table.local).monitors
        peers = list(dict.fromkeys((*monitors, *self._rumours.rank_peers())))
        count = min(len(state.peers.live), ANNOUNCE_PEERS_MAX) or RUMOUR_NEIGHBORS
        return effects + [Send(peer, farewell) for peer in peers[:count]]
