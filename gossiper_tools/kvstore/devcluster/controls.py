"""The actions on a local cluster, for its page and its terminal: kill, pause, cut off and start nodes, and repair.

An action is either performed or rejected. A node that is still starting would ignore a command, so it can only be
killed.
"""

import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from enum import StrEnum
from typing import Final

from gossiper_tools.kvstore.devcluster.children import ChildError
from gossiper_tools.kvstore.devcluster.processes import LocalNode


class NodeState(StrEnum):
    """The state of a node's process, which is known even if no node responds."""

    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    PAUSED = "paused"
    CUT_OFF = "cut off"


_ACTIONS: Final = {
    NodeState.STOPPED: ("start",),
    NodeState.STARTING: ("kill",),
    NodeState.RUNNING: ("kill", "pause", "cut off"),
    NodeState.PAUSED: ("resume", "kill"),
    NodeState.CUT_OFF: ("kill", "pause", "heal"),
}


class ClusterControls:
    """Performs actions on ``nodes``, one at a time, and tracks their states. It may be called from any thread."""

    def __init__(self, nodes: Sequence[LocalNode]) -> None:
        self._nodes = {node.name: node for node in nodes}
        self._lock = threading.Lock()
        self._paused_nodes: set[str] = set()
        self._cut_off_nodes: set[str] = set()
        self._disturbed_at = dict.fromkeys(self._nodes, float("-inf"))
        self._is_repairing = False
        self._repair_failure: dict[str, object] | None = None

    def get_state(self, node: LocalNode) -> NodeState:
        """Return the state of ``node``."""
        if not node.is_running:
            return NodeState.STOPPED
        try:
            if not node.is_ready():
                return NodeState.STARTING
        except ChildError:  # It has just exited.
            return NodeState.STOPPED
        if node.name in self._paused_nodes:
            return NodeState.PAUSED
        return NodeState.CUT_OFF if node.name in self._cut_off_nodes else NodeState.RUNNING

    def list_actions(self, node: LocalNode) -> list[str]:
        """Return the actions available for ``node``. "kill" is not offered for the last running node."""
        has_other_nodes = any(other.is_running for other in self._nodes.values() if other is not node)
        return [action for action in _ACTIONS[self.get_state(node)] if action != "kill" or has_other_nodes]

    def list_nodes(self, *states: NodeState) -> list[LocalNode]:
        """Return the nodes in each of ``states`` in turn, the least recently disturbed first."""
        nodes = sorted(self._nodes.values(), key=lambda node: self._disturbed_at[node.name])
        return [node for state in states for node in nodes if self.get_state(node) is state]

    def record_disturbance(self, node: LocalNode) -> None:
        """Move ``node`` behind the others in :meth:`list_nodes`."""
        self._disturbed_at[node.name] = time.monotonic()

    def describe(self) -> dict[str, object]:
        """Return the name, state and actions of each node by endpoint, and the state of the repair, as JSON values."""
        nodes = {
            node.peers: {
                "name": name,
                "state": self.get_state(node),
                "actions": self.list_actions(node),
                "failure": node.read_failure(),
            }
            for name, node in self._nodes.items()
        }
        return {"nodes": nodes, "is_repairing": self._is_repairing, "repair_failure": self._repair_failure}

    def perform_action(self, name: str, action: str) -> None:
        """Perform an action on the node called ``name``.

        Raises:
            ValueError: The node does not exist, or the action is not available in its current state.
            OSError: The process cannot be created or contacted.
        """
        if name not in self._nodes:
            raise ValueError(f"unknown node {name!r}; expected an action and a node, such as: kill {min(self._nodes)}")
        node = self._nodes[name]
        with self._lock:
            if action not in (actions := self.list_actions(node)):
                available = ", ".join(actions) or "none"
                raise ValueError(f"cannot {action} {name}, which is {self.get_state(node)}; available: {available}")
            self.record_disturbance(node)
            if action == "start":
                # The previous process may have ended without the action "kill".
                self._paused_nodes.discard(name)
                self._cut_off_nodes.discard(name)
                node.settings["rejoin"] = True  # The node may have been decommissioned.
                node.start(wait=False)
            elif action == "kill":
                node.kill()
            elif action in {"pause", "resume"}:
                node.set_paused(is_paused=action == "pause")
                self._paused_nodes ^= {name}
            else:
                node.send_command(action)
                self._cut_off_nodes ^= {name}

    def start_repair(self) -> None:
        """Run ``nodetool repair`` in the background.

        Raises:
            ValueError: The previous repair has not finished, or no node can coordinate one.
        """
        with self._lock:
            if self._is_repairing:
                raise ValueError("cannot repair, because the previous repair has not finished")
            if not (nodes := self.list_nodes(NodeState.RUNNING)):
                raise ValueError("cannot repair, because no node is running; start, resume or heal the nodes first")
            self._is_repairing, self._repair_failure = True, None
        threading.Thread(target=self._repair, args=(nodes[0],), name="nodetool repair", daemon=True).start()

    def _repair(self, coordinator: LocalNode) -> None:
        # With JSON on stdout, the faults are part of the error message. nodetool has a time limit of its own.
        command = [sys.executable, "-m", "gossiper_tools.nodetool", "-p", coordinator.port, "repair", "--output=json"]
        try:
            subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True)  # noqa: S603 - runs the current interpreter
        except subprocess.CalledProcessError as error:
            message = error.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            self._repair_failure = {"time": time.time(), "message": message or str(error)}
        except OSError as error:
            self._repair_failure = {"time": time.time(), "message": str(error)}
        finally:
            self._is_repairing = False
