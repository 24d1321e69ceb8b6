"""Follows the steps of the repairs in a simulated ring, and finds the repair behind each call."""

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from peerkit.rpc.fake_network import Crossing, Fault, FaultKind
from tests.simulation.ring.records import Node, Repair, identify_step
from tests.simulation.ring.world import World, get_time

#: The repair that has caused a call. The tasks of its initiator inherit it, but those of other nodes may not.
cause: Final = ContextVar[Repair]("cause")


@dataclass(frozen=True)
class Strike:
    """A fault that waits for a step of any repair, and then ends one of its nodes."""

    step: str
    role: str
    victim: asyncio.Future[Node]


class Steps:
    """Observes the network. ``strike`` is the fault that waits for a step."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.strike: Strike | None = None

    def observe_message(self, message: Crossing) -> Fault:
        """Follow the steps of the repairs, and return the fate of a message."""
        world = self._world
        if world.machines[message.origin].is_crashing:
            return Fault(FaultKind.DROP)
        if message.is_request and (repair := self._find_sender(message)) is not None:
            target, step = world.machines[message.destination], identify_step(message, repair.step)
            if step == "scan":
                repair.scans.setdefault(target, (get_time(), list(target.rows.values())))
            elif step == "drop":
                if message.method == "Finish":
                    self._record_finisher(target, repair)
                if repair.step != "drop":
                    repair.worked_at = get_time()
            elif message.method == "Repair":
                repair.delegates.append(target)
            if step:
                self.reach_step(repair, step, target)
        return Fault(FaultKind.DELAY, world.odds.latency_seconds * world.random.random() ** 3)

    def _find_sender(self, request: Crossing) -> Repair | None:
        """Return the repair whose initiator, or whose coordinator of a part, has sent a request."""
        if (known := cause.get(None)) is not None:
            return known
        for repair in self._world.list_running():
            if repair.step == "sessions" and repair.delegates[-1:] == [self._world.machines[request.origin]]:
                return repair
        return None

    def _record_finisher(self, node: Node, repair: Repair) -> None:
        if node.finisher is None or repair.scans[node][0] >= node.finisher.scans[node][0]:
            node.finisher = repair

    def find_causes(self, node: Node) -> list[Repair]:
        """Return the repairs from which the current call of ``scan`` or ``merge`` may have come."""
        known = cause.get(None)
        recent = (
            repair for repair in self._world.history if node in repair.scans and repair.ended_at >= node.scanned_at
        )
        causes = [known] if known else list(recent)
        if len(causes) == 1 and causes[0].step != "drop":
            causes[0].worked_at = get_time()
        return causes

    def reach_step(self, repair: Repair, step: str, target: Node) -> None:
        """Record that a repair is working on ``target``, and release a strike that waits for this step."""
        world = self._world
        if world.odds.rotates_in_check and step == "check" and repair.step != step and world.random.random() < 0.5:
            world.publish(world.rings[-1][1:] + world.rings[-1][:1])
        repair.step, strike = step, self.strike
        if strike is None or strike.step != step or strike.victim.done() or repair.ended_at <= get_time():
            return
        victims = {"initiator": [repair.initiator], "peer": [target], "part coordinator": repair.delegates[-1:]}
        # Some requests pass, so that a strike may come at any point of the step.
        if victims[strike.role] and world.random.random() < (0.2 if step == "sessions" else 0.5):
            strike.victim.set_result(victims[strike.role][0])
