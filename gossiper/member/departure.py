"""Runs the steps by which a member leaves its cluster. All functions run on the protocol's event loop.

1. A member whose attachments hold something that must not leave with it first announces the status LEAVING, and has
   them hand that off. If one of them fails, the member returns to NORMAL, unless the leave is forced.
2. The member stops serving, and its attachments hand over what they would hand over in a stop. A drain does so too.
3. The member announces LEFT, waits for its peers to confirm that, and ends its gossip.
"""

import asyncio
from contextlib import suppress
from typing import Final

from gossiper.core.model.application_states import Status
from gossiper.core.model.effects import LeaveRequested, ShutdownRequested, StatusChangeRequested
from gossiper.errors import GossipError, LifecycleError
from gossiper.member.protocol.reports import LeaveReport
from gossiper.member.threads.protocol_loop import run_on_loop
from peerkit.logs import get_logger
lazy from gossiper.member.instance import Instance
lazy from gossiper.member.protocol.runner import ProtocolRunner

logger = get_logger(__name__)

#: The time after which step 2 is given up, besides the grace period. A handover takes less, unless its loop is blocked.
_HANDOVER_SECONDS_MAX: Final = 25.0


async def hand_off(instance: Instance, timeout_seconds: float, *, force: bool) -> str:
    """Run step 1, and return the problems that ``force`` has overridden, or raise ``LifecycleError``."""
    runner = instance.runner
    if not (instance.leave_steps and runner.is_gossiping and runner.engine.generation):
        return ""  # Step 3 reports why a member that is in no cluster cannot leave.
    if was_normal := runner.engine.local.status == Status.NORMAL:
        runner.execute(StatusChangeRequested(Status.LEAVING))
    try:
        await _wait_for_peers(runner, timeout_seconds)  # They would otherwise go on writing to this member.
        return await _run_leave_steps(instance, force=force)
    except BaseException:
        if was_normal:
            with suppress(GossipError):  # The member has stopped.
                runner.execute(StatusChangeRequested(Status.NORMAL))
        raise


async def _run_leave_steps(instance: Instance, *, force: bool) -> str:
    problems = []
    for step in instance.leave_steps:
        problem = await run_on_loop(instance.calls.get_handler_loop(), step())
        if problem and instance.runner.engine.local.status == Status.BOOT:
            problem += "; a member with the status BOOT cannot announce LEAVING"
        if problem and not force:
            raise LifecycleError(f"cannot leave: {problem}. This node stays. A forced leave may lose rows")
        if problem:
            logger.warning("leaving by force, although rows may be lost: %s", problem)
            problems.append(problem)
    return "; ".join(problems)


async def hand_over(instance: Instance, reason: str) -> str:
    """Run step 2 unless it has succeeded before, and return the reasons for which it has failed."""
    runner = instance.runner
    if not (instance.drain_steps and runner.has_joined and runner.running):
        return ""
    runner.health.set_departure(reason)
    try:
        async with asyncio.timeout(_HANDOVER_SECONDS_MAX + runner.config.shutdown_grace_seconds):
            loop = instance.calls.get_handler_loop()
            problems = await asyncio.gather(*(run_on_loop(loop, step()) for step in instance.drain_steps))
    except TimeoutError:
        return "its handover did not finish, because the application's event loop is blocked"
    return "; ".join(filter(None, problems))


async def depart(instance: Instance, timeout_seconds: float) -> tuple[LeaveReport, str]:
    """Run steps 2 and 3. Return the peers that have confirmed within ``timeout_seconds``, and the problem of step 2."""
    runner = instance.runner
    try:
        problem = await hand_over(instance, "leaving")
    except asyncio.CancelledError:  # Step 2 cannot be undone.
        with suppress(GossipError):
            runner.execute(LeaveRequested())
        runner.dispatch(ShutdownRequested())
        raise
    runner.execute(LeaveRequested())
    try:
        report = await _wait_for_peers(runner, timeout_seconds)
    finally:
        runner.dispatch(ShutdownRequested())
    if runner.running:
        await runner.end_gossip()
    return report, problem


async def _wait_for_peers(runner: ProtocolRunner, timeout_seconds: float) -> LeaveReport:
    """Wait until all live peers have confirmed the current state of this member, and return those that have."""
    engine = runner.engine
    version = engine.local.states_version
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds):
            while engine.split_peers_by_ack(version)[1] and runner.running:  # noqa: ASYNC110 - polls the engine
                await asyncio.sleep(runner.config.interval_seconds / 2)
    informed_peers, uninformed_peers = engine.split_peers_by_ack(version)
    return LeaveReport(tuple(informed_peers), tuple(uninformed_peers))
