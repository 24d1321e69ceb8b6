"""The phases of a run with ``--overload``, in which members are starved of CPU and no other fault occurs.

Every message costs CPU time on a machine that all members share (see ``process.Cpu``). Late heartbeats can then cause
probes, which make more heartbeats late. No member may be convicted before the longest timeout has passed without a
reply from it, either to any member or to the probes of each voter. The message rate must return to its idle level.
"""

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

from gossiper import EndpointDead, Event
from gossiper.core.detection.investigator import Investigator
from gossiper.core.detection.watches import WATCH_HEARTBEATS
from gossiper.core.model.member import LivenessState, Member
from gossiper.core.state.investigation import Investigation
from tests.simulation.machine import Machine
from tests.simulation.network import MESSAGE_CPU_SECONDS
from tests.simulation.process import Cpu
from tests.simulation.violation import Violation
from tests.simulation.world import World

STARVATION_SECONDS: Final = 30.0
#: The time after the starvation at which the message rate must be back within ``IDLE_RATE_FACTOR`` of its idle level.
RECOVERY_SECONDS_MAX: Final = 30.0
IDLE_RATE_FACTOR: Final = 1.25
#: The range of the share of its CPU time that a starved member would need for its idle traffic alone.
_LOAD_RANGE: Final = (0.3, 3.0)
#: The limit of that share if other members keep their speed. A member needs the rest to answer the probes of its
#: monitors. Otherwise its backlog grows until they cannot distinguish it from a dead host.
_MEMBER_LOAD_MAX: Final = 0.7
#: Overload extends the timeout of just over four seconds at most five times, so that dead hosts are still detected.
_SILENCE_SECONDS_MAX: Final = 21.0
#: The time after the start at which the cluster is idle.
_SETTLE_SECONDS: Final = 15.0
#: The time over which a message rate is measured. Members that started together renew their heartbeat streams together,
#: so a shorter time would count all of those renewals or none.
_RATE_SECONDS: Final = float(WATCH_HEARTBEATS)  # The gossip interval is one second.

#: The seconds for which a member had probed another without a reply at its latest vote, by the endpoints of both.
Votes = dict[tuple[str, str], float]
#: An endpoint and the number of its conviction, which is the same on every member that the conviction reaches.
Conviction = tuple[str, int]


async def run_overload_phases(world: World) -> None:
    """Run all phases on a world whose machines have been started."""
    with _record_votes() as votes:
        await _starve_and_recover(world, votes)


async def _starve_and_recover(world: World, votes: Votes) -> None:
    rng, machines = world.create_rng("overload"), world.machines
    await asyncio.sleep(_SETTLE_SECONDS)
    justified: set[Conviction] = set()
    for machine in machines:
        _forbid_convictions(world, machine, justified, votes)
    idle_rate = await _measure_rate(world, _RATE_SECONDS)

    cpu = Cpu(cores=2.0)
    processes = world.network.processes = {machine.endpoint: machine.process for machine in machines if machine.process}
    for process in processes.values():
        process.cpu = cpu
    load = math.exp(rng.uniform(*map(math.log, _LOAD_RANGE)))
    idle_cores = idle_rate * 2 * MESSAGE_CPU_SECONDS  # Both the sender and the receiver pay for a message.
    if rng.random() < 0.5:
        world.log(f"starving the machine, which then has a load of {load:.2f}")
        cpu.cores = idle_cores / load
    else:
        load = min(load, _MEMBER_LOAD_MAX)
        victims = rng.sample(list(processes), rng.choice([1, len(machines) // 4, len(machines) // 2, len(machines)]))
        world.log(f"starving {len(victims)} members, which then have loads of up to {load:.2f}")
        for endpoint in victims:
            processes[endpoint].cores = idle_cores / len(machines) / (load * rng.uniform(0.5, 1.0))
    world.measure("rate while starved / idle rate", await _measure_rate(world, STARVATION_SECONDS) / idle_rate)

    world.log("the starvation ends")
    cpu.cores = 2.0
    for process in processes.values():
        process.cores = 1.0
    await asyncio.sleep(RECOVERY_SECONDS_MAX - _RATE_SECONDS)
    rate = await _measure_rate(world, _RATE_SECONDS)
    world.measure("rate after recovery / idle rate", rate / idle_rate)
    if rate > IDLE_RATE_FACTOR * idle_rate:
        raise Violation("overload_persists", f"{rate:.0f} messages per second, but only {idle_rate:.0f} when idle")
    world.network.processes = {}


def _forbid_convictions(world: World, machine: Machine, justified: set[Conviction], votes: Votes) -> None:
    """Check that a machine's member considers all members alive, and report early convictions from now on."""
    member = machine.member
    assert member is not None
    if sum(view.alive for view in member.members()) != len(world.machines):
        raise Violation("core_not_alive", f"{member.endpoint} has not found all members in {_SETTLE_SECONDS:g} s")

    def check(event: Event) -> None:
        if not isinstance(event, EndpointDead) or event.reason != "convicted":
            return
        copy = member._runner.engine.state.table.get(event.endpoint)
        assert copy is not None
        conviction = (event.endpoint, copy.verdict // 2)
        probed_seconds = min((votes.get((voter, event.endpoint), 0.0) for voter in event.observers), default=0.0)
        if _measure_silence(world, event.endpoint) >= _SILENCE_SECONDS_MAX:
            justified.add(conviction)
            world.counts["convictions after the longest timeout"] += 1
        elif probed_seconds >= _SILENCE_SECONDS_MAX:
            # Other members have had a reply, but each voter has waited for one as long as it would for a dead host.
            justified.add(conviction)
            world.counts["convictions after the longest timeout of each voter"] += 1
        elif conviction not in justified:  # A conviction may still be spreading when the member replies.
            detail = f"{member.endpoint} convicted {event.endpoint} with the votes of {event.observers}"
            world.report(Violation("healthy_member_convicted", detail))

    member.on_event(check)


def _measure_silence(world: World, endpoint: str) -> float:
    """Return the seconds since any member last got a heartbeat, a probe reply or an ACK from ``endpoint``."""
    members = [machine.member for machine in world.machines if machine.endpoint != endpoint]
    copies = [member._runner.engine.state.table.get(endpoint) for member in members if member is not None]
    return asyncio.get_running_loop().time() - max(copy.replied_at for copy in copies if copy is not None)


@contextmanager
def _record_votes() -> Iterator[Votes]:
    """Yield the votes that follow a timeout, and keep them current."""
    votes: Votes = {}
    has_timed_out = Investigator._has_timed_out

    def check_and_record(investigator: Investigator, copy: Member, investigation: Investigation) -> bool:
        is_vote = has_timed_out(investigator, copy, investigation)
        # The check is repeated while the suspicion lasts, which would make an early vote appear late.
        if is_vote and copy.state is not LivenessState.SUSPECT:
            seconds = asyncio.get_running_loop().time() - investigation.probing_since
            votes[investigator._state.endpoint, copy.endpoint] = seconds
        return is_vote

    with patch.object(Investigator, "_has_timed_out", check_and_record):
        yield votes


async def _measure_rate(world: World, seconds: float) -> float:
    """Wait for ``seconds``, and return the number of messages per second in that time."""
    count = world.network.messages.total()
    await asyncio.sleep(seconds)
    return (world.network.messages.total() - count) / seconds
