"""A machine whose gossiper runs the periodic job, and reports to the oracle what the application can see."""

import asyncio
from contextlib import suppress
from typing import Any, Final

from gossiper import AsyncGossiper, Event, LeaderChanged, Run
from tests.simulation.jobs.oracle import ROLE, Disk, Runs
from tests.simulation.jobs.plan import Failure
from tests.simulation.machine import Machine
from tests.simulation.process import Process

#: The time after which a success must be on disk, even if that is slow.
_SAVE_SECONDS: Final = 5.0
#: How long a stuck job ignores its cancellation.
_STUCK_SECONDS: Final = 15.0


class JobMachine(Machine):
    """A machine whose gossiper is a candidate for ``ROLE``."""

    def __init__(self, *args: Any, runs: Runs) -> None:
        super().__init__(*args)
        self._runs = runs
        self._disk = Disk()

    @property
    def token(self) -> int:
        """The token of the leader that the node on this machine names, or 0."""
        leader = None if self.member is None else self.member.leader(ROLE)
        return 0 if leader is None else leader.token

    @property
    def is_leading(self) -> bool:
        """Whether the node on this machine names itself as the leader."""
        leader = None if self.member is None else self.member.leader(ROLE)
        return leader is not None and leader.is_local

    @property
    def may_give_up_role(self) -> bool:
        """Whether a broken job has run twice on this machine, or once if it ignores its cancellation."""
        run_count = sum(attempt.endpoint == self.endpoint for attempt in self._runs.history)
        return self._has_broken_job and run_count >= (1 if self._runs.plan.failure is Failure.STUCK else 2)

    @property
    def _has_broken_job(self) -> bool:
        """Whether every run fails here. The plan breaks the job on all machines, or only on the one that ran first."""
        runs, plan = self._runs, self._runs.plan
        has_run_first = bool(runs.history) and runs.history[0].endpoint == self.endpoint
        return plan.failure is not None and not runs.is_repaired and (plan.fails_everywhere or has_run_first)

    def create_node(self, process: Process) -> AsyncGossiper:
        """Create a gossiper with the job and an observer of its events."""
        if not self.gossip_directory.exists():
            self._disk = Disk()
        gossiper, runs, endpoint, disk = super().create_node(process), self._runs, self.endpoint, self._disk
        assert isinstance(gossiper, AsyncGossiper)
        loop = asyncio.get_running_loop()
        succeeded_period = 0

        def read_report() -> None:
            nonlocal succeeded_period
            for report in gossiper.jobs():
                if report.outcome == "succeeded" and report.period is not None:
                    succeeded_period = max(succeeded_period, round(report.period.timestamp()))

        def observe(event: Event) -> None:
            if isinstance(event, LeaderChanged) and process.alive:
                read_report()
                runs.change_leader(endpoint, event.leader)

        def expect_on_disk(period: int) -> None:
            if process.alive:
                disk.succeeded_period = max(disk.succeeded_period, period)

        async def job(run: Run) -> None:
            if not process.alive:
                return
            read_report()
            attempt, has_succeeded = runs.start(endpoint, process, run, disk, succeeded_period), False
            try:
                await self._work(process)
                has_succeeded = process.alive
            except RuntimeError:
                attempt.has_raised = run.is_active
                raise
            finally:
                runs.finish(attempt, has_succeeded=has_succeeded)
            loop.call_later(_SAVE_SECONDS, expect_on_disk, attempt.period)

        gossiper.on_event(observe)
        plan = runs.plan
        gossiper.run_periodically(
            ROLE, job, interval_seconds=plan.period_seconds, timeout_seconds=plan.timeout_seconds, retries=plan.retries
        )
        runs.metrics.append(gossiper.metrics)
        return gossiper

    async def _work(self, process: Process) -> None:
        runs, plan = self._runs, self._runs.plan
        if not self._has_broken_job:
            await asyncio.sleep(plan.work_seconds)
            return
        await asyncio.sleep(self.rng.choice([0.0, plan.work_seconds]))
        if plan.failure is Failure.RAISE:
            raise RuntimeError("the job has failed")
        if plan.failure is Failure.CRASH:
            runs.crash_requests.put_nowait(self.endpoint)
        try:
            await asyncio.Event().wait()
        finally:
            if plan.failure is Failure.STUCK and process.alive:
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(_STUCK_SECONDS)
