"""Random schedules of faults, checked by an oracle that shares no code with the engine.

Run ``python -m tests.simulation.schedules --help``. A schedule injects partitions, one-way links, firewalls, loss,
delays, pauses and restarts into a small cluster. The oracle uses only the public interface of the members, and its own
record of which of them run and what they published. It checks these properties:

1. After healing, the cluster comes to rest: all views are equal and match the record.
2. At rest, the checksums are equal: every member completes exchanges, and none of them finds a difference.
3. If only one member is disturbed, as with every odd seed, no healthy member marks another healthy one down.
"""

import asyncio
import itertools
import logging
import sys
import tempfile
import uuid
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

import click

from gossiper import AsyncGossiper, DeliveryError, EndpointAlive, EndpointDead, EndpointView, GossipConfig, JoinError
from gossiper.testing import Crossing, Fault, FaultKind, MemoryNetwork, VirtualClock
from gossiper.transport.memory import MemoryTransport
from tests.simulation.process import Process, ProcessRunner

MODES: Final = ("monitors", "heartbeats")
#: The cluster sizes. Small ones are more frequent, because they are cheap and have the most special cases.
SIZES: Final = (3, 3, 3, 4, 4, 4, 5, 5, 6, 7, 8, 10)
#: The duration of fault injection. It leaves time for several convictions, which take 18 s with gossiped heartbeats.
FAULT_SECONDS: Final = {"monitors": 30.0, "heartbeats": 40.0}
#: The time in which a healed cluster must come to rest: the longest probation of 120 intervals, and one more minute.
RECOVERY_SECONDS_MAX: Final = 180.0
#: How long the rest must last. An idle member starts an exchange in every 25th interval, or more often.
REST_SECONDS: Final = 30.0
#: One schedule in ten demands a longer rest, to find views that flap slowly.
LONG_REST_SECONDS: Final = 60.0
#: The starts that may fail in a row. Each one searches for 30 s, so the last ones happen after healing.
START_ATTEMPTS_MAX: Final = 5
POLL_SECONDS: Final = 2.0
KEYS: Final = ("a", "b", "c")
LINK_FAULTS: Final = ("partition", "partial partition", "one-way link", "firewall", "loss", "delay")
PROCESS_FAULTS: Final = ("pause", "crash", "power failure", "stop")

_DROP: Final = Fault(FaultKind.DROP)


class OracleError(AssertionError):
    """A schedule violates one of the properties.

    Args:
        reason: The reason code: ``views``, ``checksums``, ``healthy_convicted``, ``start`` or ``internal_error``.
        problems: A human-readable line for each problem.
    """

    def __init__(self, reason: str, problems: Iterable[str]) -> None:
        self.reason = reason
        super().__init__(f"{reason}: {'; '.join(problems)}")


@dataclass(eq=False)
class Host:
    """A machine, with the oracle's record of what runs on it."""

    endpoint: str
    host_id: str
    data_dir: Path | None
    process: Process = field(init=False)
    member: AsyncGossiper | None = None
    """The running member, or None if it is stopped or still starting."""
    published: list[dict[str, str]] = field(default_factory=list)
    """Every set of values that the host has published, oldest first. The key ``run`` differs in each start."""
    has_restarted: bool = False
    is_busy: bool = False
    """Whether a pause, a restart or a publication is in progress."""


@dataclass(frozen=True, eq=False)
class LinkFault:
    """A fault that affects a share of the messages on some links."""

    links: frozenset[tuple[str, str]]
    fault: Fault = _DROP
    share: float = 1.0
    spares_replies: bool = False


def _get_values(view: EndpointView) -> dict[str, str]:
    """Return the values of the application, whose keys are lowercase."""
    return {key: value for key, value in view.metadata.items() if key[0].islower()}


def _get_time() -> float:
    return asyncio.get_running_loop().time()


class Schedule:
    """One cluster, the faults that ``seed`` draws for it, and the oracle. ``history`` lists what has happened."""

    def __init__(self, seed: int, mode: str) -> None:
        self.mode = mode
        self.history: list[str] = []
        self.counts: Counter[str] = Counter()
        self.network = MemoryNetwork(self._choose_message_fault)
        self.hosts: list[Host] = []
        self._seed = seed
        # Separate generators keep the faults of a seed the same when the engine sends different messages.
        self._rng = Random(f"{seed}/faults")
        self._run_rng = Random(f"{seed}/run")
        self._victim: Host | None = None
        self._link_faults: list[LinkFault] = []
        self._members: list[AsyncGossiper] = []
        self._readers: list[asyncio.Task[None]] = []
        self._wrong_convictions: list[str] = []
        self._started_at = 0.0

    def run(self) -> None:
        """Run the schedule in virtual time, and raise ``OracleError`` if it violates a property."""
        with tempfile.TemporaryDirectory(prefix="schedule-") as directory, ProcessRunner(limit_seconds=3600) as runner:
            runner.run(self._run(Path(directory)))

    async def _run(self, directory: Path) -> None:
        self._started_at = _get_time()
        self._create_hosts(directory)
        rest_seconds = LONG_REST_SECONDS if self._rng.random() < 0.1 else REST_SECONDS
        try:
            await asyncio.gather(*map(self._start, self.hosts))
            await self._wait_until_views_are_correct()
            await self._inject_faults()
            self._log("all faults have ended")
            await self._wait_for_rest(rest_seconds)
            self._check_records()
        finally:
            for host in self.hosts:
                await self._end_process(host, "crash")

    def _create_hosts(self, directory: Path) -> None:
        for number in range(1, self._rng.choice(SIZES) + 1):
            data_dir = directory / str(number) if self._rng.random() < 0.5 else None
            self.hosts.append(Host(f"127.0.0.{number}:7000", self._draw_host_id(), data_dir))
        for near, far in itertools.combinations(self.hosts, 2):
            self.network.delay(near.endpoint, far.endpoint, self._rng.uniform(0.0005, 0.02))
        self._log(f"{len(self.hosts)} members with {self.mode}")
        if self._seed % 2:
            self._victim = self._rng.choice(self.hosts)
            self._log(f"only {self._victim.endpoint} is disturbed")

    def _draw_host_id(self) -> str:
        return str(uuid.UUID(int=self._run_rng.getrandbits(128), version=4))

    def _log(self, text: str) -> None:
        self.history.append(f"{_get_time() - self._started_at:8.3f} {text}")

    # -- processes ---------------------------------------------------------------------------------------------------

    async def _start(self, host: Host) -> None:
        """Start a member, and retry as a supervisor would if it cannot join."""
        for _ in range(START_ATTEMPTS_MAX):
            host.process = Process(host.endpoint, thread_seconds=lambda: 0.001)
            try:
                host.member = await host.process.run(self._start_member(host))
            except JoinError as error:
                self._log(f"{host.endpoint} cannot join: {error}")
                await asyncio.sleep(5)
                continue
            self._log(f"{host.endpoint} runs generation {host.member.generation}, data_dir: {bool(host.data_dir)}")
            self._readers.append(asyncio.create_task(self._read_events(host.member)))
            return
        raise OracleError("start", [f"{host.endpoint} failed to join {START_ATTEMPTS_MAX} times"])

    async def _start_member(self, host: Host) -> AsyncGossiper:
        if host.data_dir is None:
            host.host_id = self._draw_host_id()
        host.published.append({"run": str(len(self._members))})
        config = GossipConfig(
            cluster_name="test",
            listen=host.endpoint,
            seeds=(self.hosts[0].endpoint, self.hosts[1].endpoint),
            data_dir=host.data_dir,
            host_id=host.host_id,
            metadata=host.published[-1],
            failure_detection=self.mode,
            random_seed=self._run_rng.getrandbits(63),
        )
        member = AsyncGossiper(config, transport=MemoryTransport(self.network, host.endpoint), clock=VirtualClock().now)
        self._members.append(member)
        await member.start()
        return member

    async def _end_process(self, host: Host, how: str) -> None:
        member, host.member = host.member, None
        if member is None:
            return
        host.process.resume()
        with suppress(DeliveryError):
            await host.process.run(member.stop() if how == "stop" else member.abort())
        self.network.kill(host.endpoint, host=how == "power failure")

    async def _read_events(self, member: AsyncGossiper) -> None:
        async for event in member.events():
            if isinstance(event, EndpointAlive):
                self._log(f"  {member.endpoint} marks {event.endpoint} alive")
            elif isinstance(event, EndpointDead):
                text = f"{member.endpoint} marks {event.endpoint} down ({event.reason})"
                self._log(f"  {text}")
                self.counts[f"marked down ({event.reason})"] += 1
                if self._victim is not None and self._victim.endpoint not in (member.endpoint, event.endpoint):
                    self._wrong_convictions.append(text)

    # -- faults ------------------------------------------------------------------------------------------------------

    async def _inject_faults(self) -> None:
        """Run overlapping faults and publications, and return when all of them have ended."""
        rng, total_seconds = self._rng, FAULT_SECONDS[self.mode]
        actions = []
        for _ in range(rng.randint(1, 7)):
            start_seconds = rng.uniform(0, total_seconds * 0.8)
            seconds = min(rng.uniform(0, rng.choice((3, 12, total_seconds))), total_seconds - start_seconds)
            kind = rng.choice(LINK_FAULTS + PROCESS_FAULTS)
            host = self._victim or rng.choice(self.hosts)
            if kind in LINK_FAULTS:
                actions.append(self._disturb_links(kind, self._draw_link_fault(kind, host), start_seconds, seconds))
            else:
                # The first seed always returns, so that every other member can join.
                is_final = host is not self.hosts[0] and rng.random() < 0.2
                actions.append(self._disturb_process(kind, host, start_seconds, seconds, is_final=is_final))
        for number in range(rng.randint(2, 8)):
            value = rng.choice((str(number), str(number), None))
            start_seconds = rng.uniform(0, total_seconds * 0.8)
            actions.append(self._publish(rng.choice(self.hosts), rng.choice(KEYS), value, start_seconds))
        await asyncio.gather(*actions)

    def _draw_link_fault(self, kind: str, host: Host) -> LinkFault:
        """Draw a fault on the links between two groups. If only one member is disturbed, it forms the first group."""
        rng = self._rng
        others = [other.endpoint for other in self.hosts if other is not host]
        rng.shuffle(others)
        companion_count = 0 if self._victim else rng.randrange(len(self.hosts) // 2)
        near, far = [host.endpoint, *others[:companion_count]], others[companion_count:]
        if kind == "partial partition" or (kind != "partition" and rng.random() < 0.5):
            far = far[: rng.randint(1, len(far) - 1)]
        outgoing, incoming = frozenset(itertools.product(near, far)), frozenset(itertools.product(far, near))
        match kind:
            case "one-way link":
                return LinkFault(rng.choice((outgoing, incoming)))
            case "firewall":
                return LinkFault(rng.choice((outgoing, incoming)), spares_replies=True)
            case "loss":
                return LinkFault(outgoing | incoming, share=rng.uniform(0.1, 0.9))
            case "delay":
                return LinkFault(outgoing | incoming, Fault(FaultKind.DELAY, rng.uniform(0.2, 6)), rng.uniform(0.3, 1))
            case _:
                return LinkFault(outgoing | incoming)

    def _choose_message_fault(self, message: Crossing) -> Fault | None:
        for link_fault in self._link_faults:
            if link_fault.spares_replies and not message.is_request:
                continue
            if (message.origin, message.destination) in link_fault.links and self._run_rng.random() < link_fault.share:
                return link_fault.fault
        return None

    async def _disturb_links(self, kind: str, link_fault: LinkFault, start_seconds: float, seconds: float) -> None:
        await asyncio.sleep(start_seconds)
        links = " ".join(f"{source}>{target}" for source, target in sorted(link_fault.links))
        links = links.replace("127.0.0.", "").replace(":7000", "")
        self._log(f"{kind} for {seconds:.3f} s affects {link_fault.share:.0%} of the messages on {links}")
        self.counts[kind] += 1
        self._link_faults.append(link_fault)
        await asyncio.sleep(seconds)
        self._link_faults.remove(link_fault)

    async def _disturb_process(
        self, kind: str, host: Host, start_seconds: float, seconds: float, *, is_final: bool
    ) -> None:
        await asyncio.sleep(start_seconds)
        if host.is_busy or host.member is None:
            return
        host.is_busy = True
        self.counts[kind] += 1
        if kind == "pause":
            self._log(f"pause of {host.endpoint} for {seconds:.3f} s")
            host.process.pause()
            self.network.hang(host.endpoint)
            await asyncio.sleep(seconds)
            self.network.resume(host.endpoint)
            host.process.resume()
        elif is_final:
            self._log(f"{kind} of {host.endpoint}, which does not return")
            await self._end_process(host, kind)
        else:
            self._log(f"{kind} of {host.endpoint} for {seconds:.3f} s")
            await self._end_process(host, kind)
            await asyncio.sleep(seconds)
            host.has_restarted = True
            await self._start(host)
        host.is_busy = False

    async def _publish(self, host: Host, key: str, value: str | None, start_seconds: float) -> None:
        await asyncio.sleep(start_seconds)
        if host.is_busy or host.member is None:
            return
        host.is_busy = True
        self._log(f"{host.endpoint} publishes {key}={value}")
        values = {**host.published[-1], key: value}
        host.published.append({name: text for name, text in values.items() if text is not None})
        await host.process.run(host.member.publish({key: value}))
        host.is_busy = False

    # -- the oracle --------------------------------------------------------------------------------------------------

    def _list_running(self) -> list[AsyncGossiper]:
        return [host.member for host in self.hosts if host.member is not None]

    def _list_view_problems(self) -> list[str]:
        """Compare the view of every running member with the record, and with the other views."""
        problems = [f"{member.endpoint} stopped: {member.failure}" for member in self._list_running() if member.failure]
        if problems:
            return problems
        # A view without a generation is only an address that the member saved in an earlier run.
        tables = {
            member.endpoint: {view.endpoint: view for view in member.members() if view.generation}
            for member in self._list_running()
        }
        for host in self.hosts:
            views = {observer: table.pop(host.endpoint, None) for observer, table in tables.items()}
            for observer, view in views.items():
                if problem := self._find_view_problem(host, view):
                    problems.append(f"{observer} sees {host.endpoint} {problem}")
            versions = {observer: view and (view.generation, dict(view.metadata)) for observer, view in views.items()}
            if any(first != second for first, second in itertools.pairwise(versions.values())):
                problems.append(f"the views of {host.endpoint} differ: {versions}")
        return problems + [f"{observer} invented {sorted(table)}" for observer, table in tables.items() if table]

    def _find_view_problem(self, host: Host, view: EndpointView | None) -> str:
        """Return how ``view`` contradicts the record of ``host``, or an empty string."""
        if view is None:
            # A stopped member is lost only if all members that knew it have restarted since.
            has_witness = any(other.member and not other.has_restarted for other in self.hosts)
            return "not at all" if host.member or has_witness else ""
        if host.member is None:
            # Its last values may have been lost with it.
            is_correct = view.liveness.value == "down" and _get_values(view) in host.published
            expected = f"down with one of {host.published}"
        else:
            truth = ("alive", host.host_id, host.published[-1])
            is_correct = (view.liveness.value, view.host_id, _get_values(view)) == truth
            expected = str(truth)
        return "" if is_correct else f"as {view.liveness.value, view.host_id, _get_values(view)}, expected {expected}"

    def _count_exchanges(self, kind: str) -> dict[str, float]:
        name = "gossiper_exchanges_total"
        return {member.endpoint: member.metrics.value(name, kind=kind) for member in self._list_running()}

    def _list_checksum_problems(self, equal_before: dict[str, float], different_before: dict[str, float]) -> list[str]:
        """Check that every member has found equal checksums, and no different ones, since the given counts."""
        problems = []
        for endpoint, count in self._count_exchanges("different").items():
            if count > different_before[endpoint]:
                problems.append(f"{endpoint} found different checksums")
        for endpoint, count in self._count_exchanges("equal").items():
            if count == equal_before[endpoint] and len(equal_before) > 1:
                problems.append(f"{endpoint} found no equal checksums")
        return problems

    async def _wait_until_views_are_correct(self, deadline: float | None = None) -> None:
        deadline = deadline or _get_time() + RECOVERY_SECONDS_MAX
        while problems := self._list_view_problems():
            if _get_time() > deadline:
                raise OracleError("views", problems)
            await asyncio.sleep(POLL_SECONDS)

    async def _wait_for_rest(self, rest_seconds: float) -> None:
        """Wait for ``rest_seconds`` in which the views are correct, no liveness changes and all checksums are equal.

        A first attempt may fail: a delayed message or a vote from before the healing can still change a correct view.
        """
        deadline = _get_time() + RECOVERY_SECONDS_MAX
        while True:
            await self._wait_until_views_are_correct(deadline)
            history_length = len(self.history)
            counts_before = self._count_exchanges("equal"), self._count_exchanges("different")
            await asyncio.sleep(rest_seconds)
            if problems := self.history[history_length:] + self._list_view_problems():
                error = OracleError("views", problems)
            elif problems := self._list_checksum_problems(*counts_before):
                error = OracleError("checksums", problems)
            else:
                self._log("the cluster is at rest")
                return
            if _get_time() > deadline + rest_seconds:
                raise error

    def _check_records(self) -> None:
        if self._wrong_convictions:
            raise OracleError("healthy_convicted", self._wrong_convictions)
        for member in self._members:
            if member.metrics.value("gossiper_internal_errors_total"):
                raise OracleError("internal_error", [f"{member.config.listen} logged an unexpected exception"])
        for reader in self._readers:
            if reader.done():
                reader.result()  # A reader that failed may have missed a conviction.


@click.command(epilog="Exit status: 0 if all schedules pass, 1 if one fails, 2 on a usage error.")
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="Number of consecutive seeds.")
@click.option("--first", type=click.IntRange(0), default=0, show_default=True, help="First seed to run.")
@click.option("--mode", type=click.Choice(MODES), help="The failure_detection. By default, it changes every two seeds.")
@click.option("--verbose", is_flag=True, help="Print the history of each schedule, and the warnings of its members.")
def main(*, seeds: int, first: int, mode: str | None, verbose: bool) -> None:
    """Run random schedules of faults on small clusters, and print the seeds that fail."""
    if not verbose:
        logging.disable(logging.WARNING)
    totals: Counter[str] = Counter()
    failed_count = 0
    for seed in range(first, first + seeds):
        schedule = Schedule(seed, mode or MODES[seed // 2 % 2])
        failure = None
        try:
            schedule.run()
        except Exception as error:  # noqa: BLE001 - any error fails this seed, and the remaining ones still run
            failure = f"{type(error).__name__}: {error}"
        totals.update(schedule.counts)
        if verbose:
            click.echo("\n".join(schedule.history))
        if failure is not None:
            failed_count += 1
            click.echo(f"seed {seed} fails with {failure if verbose else failure[:300]}")
            click.echo(f"replay: python -m tests.simulation.schedules --first {seed} --mode {schedule.mode} --verbose")
    counts = ", ".join(f"{number} {name}" for name, number in sorted(totals.items()))
    click.echo(f"{seeds} schedules, {failed_count} failed: {counts}")
    sys.exit(1 if failed_count else 0)


if __name__ == "__main__":
    main()
