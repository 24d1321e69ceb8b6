"""Measure one cluster that spans three data centers: its WAN traffic, and the outage of a center.

Usage: ``python -m benchmarks.gossip.data_centers [--members N] [--runs N] [--json]``

Complete members run in virtual time. Round trips between the centers take 80, 110 and 150 ms, and 1 % of the messages
between them are lost and retransmitted, as by TCP. Bytes are payloads, without compression and headers.

In the second table, every member is a candidate for a cluster-wide job and for a job of its center. The center that
leads the cluster-wide job fails for 60 s. It is either cut off from the others, or lost: its hosts are powered off, and
its members restart afterward. Each figure is the worst of all runs. Messages flow again as soon as a cut ends, so the
time to heal does not include the backoff of real connections.
"""

import asyncio
import logging
from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from random import Random
from typing import Final

from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.members import PowerOffNetwork
from gossiper import AsyncGossiper, EndpointAlive, EndpointDead, Event, Tenure
from gossiper.testing import Crossing, Fault, FaultKind, MemoryCluster, run

CENTERS: Final = ("1", "2", "3")
ROUND_TRIP_SECONDS: Final = {("1", "2"): 0.08, ("1", "3"): 0.11, ("2", "3"): 0.15}
LAN_DELAY_SECONDS: Final = 0.0003
WAN_LOSS_RATE: Final = 0.01
#: TCP on Linux retransmits a packet this long after its acknowledgment was due.
RETRANSMISSION_SECONDS: Final = 0.2
START_INTERVAL_SECONDS: Final = 0.1
#: The time in which the failure detectors learn the heartbeat intervals, and the jobs get their leaders.
SETTLE_SECONDS: Final = 40.0
TRAFFIC_SECONDS: Final = 40
CHANGE_INTERVAL_SECONDS: Final = 10
OUTAGE_SECONDS: Final = 60.0
#: Convictions and changes of leaders are still counted for this long after the cluster has healed.
AFTERMATH_SECONDS: Final = 20.0
WAIT_SECONDS_MAX: Final = 150.0
#: The role of the cluster-wide job. The role of a center's job is the name of the center.
CLUSTER_ROLE: Final = "cluster"

OUTAGE_TITLES: Final = {
    "known_seconds": "known by all members, s",
    "convicted_in_own_center": "healthy members convicted in their own center",
    "cluster_job_no_leader_seconds": "cluster-wide job without a leader, s",
    "cluster_job_two_leaders_seconds": "cluster-wide job with two leaders, s",
    "own_job_no_leader_seconds": "that center's job without a leader, s",
    "other_jobs_no_leader_seconds": "another center's job without a leader, s",
    "heal_seconds": "all members up again after its end, s",
}


def get_center(endpoint: str) -> str:
    """Return the data center of an endpoint, which is the second byte of its address."""
    return endpoint.split(".")[1]


def now() -> float:
    """Return the current virtual time in seconds."""
    return asyncio.get_running_loop().time()


class Links:
    """The links within and between the centers. They delay, drop and count messages."""

    def __init__(self, seed: int) -> None:
        self.isolated_center: str | None = None
        self.sent_bytes: Counter[str] = Counter()
        self._rng = Random(seed)
        self._arrival_times: dict[tuple[str, str, bool], float] = {}

    def choose_fault(self, message: Crossing) -> Fault:
        """Count a message, and return its delay or its loss."""
        first, second = sorted([get_center(message.origin), get_center(message.destination)])
        if first == second:
            self.sent_bytes["lan"] += len(message.data)
            return Fault(FaultKind.DELAY, LAN_DELAY_SECONDS)
        self.sent_bytes["wan"] += len(message.data)
        if self.isolated_center in (first, second):
            return Fault(FaultKind.DROP)
        round_trip_seconds = ROUND_TRIP_SECONDS[first, second]
        delay_seconds = round_trip_seconds / 2
        timeout_seconds = round_trip_seconds + RETRANSMISSION_SECONDS
        while self._rng.random() < WAN_LOSS_RATE:
            delay_seconds += timeout_seconds
            timeout_seconds *= 2
        # TCP delivers in order, so a retransmission also delays the later messages of its connection.
        connection = message.origin, message.destination, message.is_request
        arrival_time = max(now() + delay_seconds, self._arrival_times.get(connection, 0.0))
        self._arrival_times[connection] = arrival_time
        return Fault(FaultKind.DELAY, arrival_time - now())


@dataclass
class JobRun:
    """The time for which one member ran the job of a role."""

    role: str
    center: str
    started_at: float
    ended_at: float = float("inf")


class ThreeCenters(MemoryCluster):
    """A cluster with one seed per center, which records the views of its members and the runs of their jobs."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed=seed, data_dir=None, seeds=tuple(f"127.{center}.0.1:7000" for center in CENTERS))
        self.network = self._network = PowerOffNetwork()
        self.links = Links(seed)
        self.network.faults = self.links.choose_fault
        self.alive_peers: dict[str, set[str]] = {}
        """The peers that each running member considers alive. Events are much cheaper than polling ``members()``."""
        self.convicted_in_own_center: set[str] = set()
        self.job_runs: list[JobRun] = []

    async def start(self, members_per_center: int) -> None:
        """Start all members, and wait until the cluster has settled."""
        starts = []
        for number in range(1, members_per_center + 1):
            for center in CENTERS:
                endpoint = f"127.{center}.0.{number}:7000"
                start = self.start_node(endpoint, datacenter=f"dc{center}", setup=partial(self._observe, endpoint))
                starts.append(asyncio.create_task(start))
            await asyncio.sleep(START_INTERVAL_SECONDS)
        await asyncio.gather(*starts)
        await self.wait_until(self.is_healed, WAIT_SECONDS_MAX)
        await asyncio.sleep(SETTLE_SECONDS)

    def _observe(self, endpoint: str, member: AsyncGossiper) -> None:
        self.alive_peers[endpoint] = set()
        member.on_event(partial(self._record_event, endpoint))
        for role in CLUSTER_ROLE, get_center(endpoint):
            member.run_while_leader(role, partial(self._run_job, role, get_center(endpoint)))

    def _record_event(self, observer: str, event: Event) -> None:
        if observer not in self.alive_peers:
            return
        if isinstance(event, EndpointAlive) and event.endpoint != observer:
            self.alive_peers[observer].add(event.endpoint)
        elif isinstance(event, EndpointDead):
            self.alive_peers[observer].discard(event.endpoint)
            if get_center(event.endpoint) == get_center(observer):
                self.convicted_in_own_center.add(event.endpoint)

    async def _run_job(self, role: str, center: str, _tenure: Tenure) -> None:
        job_run = JobRun(role, center, now())
        self.job_runs.append(job_run)
        try:
            await asyncio.Event().wait()
        finally:
            job_run.ended_at = now()

    async def power_off(self, member: AsyncGossiper) -> None:
        """Kill a member together with its host, so that no connection is refused or reset."""
        del self.alive_peers[member.endpoint]
        await self.kill(member)

    def is_healed(self) -> bool:
        """Return True if every member considers all others alive."""
        return all(len(peers) == len(self.alive_peers) - 1 for peers in self.alive_peers.values())

    def is_outage_known(self, center: str) -> bool:
        """Return True if no member considers a peer on the other side of the border of ``center`` alive."""
        return all(
            (get_center(observer) == center) == (get_center(peer) == center)
            for observer, peers in self.alive_peers.items()
            for peer in peers
        )

    def count_seconds_by_leaders(self, role: str, since: float) -> dict[int, float]:
        """Return for how many seconds after ``since`` the role had no leader, one, and two or more."""
        runs = [job_run for job_run in self.job_runs if job_run.role == role]
        changes = [time for job_run in runs for time in (job_run.started_at, job_run.ended_at) if since < time < now()]
        seconds = dict.fromkeys(range(3), 0.0)
        for start, end in pairwise([since, *sorted(changes), now()]):
            leaders = sum(job_run.started_at <= start < job_run.ended_at for job_run in runs)
            seconds[min(leaders, 2)] += end - start
        return seconds

    async def close(self) -> None:
        """Kill all members, which is faster than a clean shutdown."""
        for member in self.nodes:
            await self.kill(member)
        await super().close()


async def _change_values(members: tuple[AsyncGossiper, ...]) -> None:
    for _ in range(TRAFFIC_SECONDS // CHANGE_INTERVAL_SECONDS):
        for member in members:
            await member.publish({"load": f"{now():.1f}"})
            await asyncio.sleep(CHANGE_INTERVAL_SECONDS / len(members))


async def measure_traffic(members_per_center: int) -> Json:
    """Return the WAN traffic of an idle cluster, and of one in which every member keeps changing a value."""
    async with ThreeCenters(seed=0) as cluster:
        await cluster.start(members_per_center)
        members, sent_bytes = cluster.nodes, cluster.links.sent_bytes

        def summarize() -> Json:
            return {
                "wan_percent": round(100 * sent_bytes["wan"] / sent_bytes.total()),
                "wan_bytes_per_second": round(sent_bytes["wan"] / len(members) / TRAFFIC_SECONDS),
            }

        await asyncio.sleep(SETTLE_SECONDS)  # New members and leaders cause extra exchanges for a while.
        sent_bytes.clear()
        await asyncio.sleep(TRAFFIC_SECONDS)
        idle = summarize()
        await _change_values(members)  # The first changes of a key are pushed, and do not count as steady traffic.
        sent_bytes.clear()
        await _change_values(members)
        return {"idle": idle, "changing": summarize()}


async def measure_outage(members_per_center: int, seed: int, *, is_lost: bool) -> Json:
    """Cut off or power off the center that leads the cluster-wide job. Return the figures of ``OUTAGE_TITLES``."""
    async with ThreeCenters(seed) as cluster:
        await cluster.start(members_per_center)
        center = [job_run.center for job_run in cluster.job_runs if job_run.role == CLUSTER_ROLE][-1]
        lost_members = [member for member in cluster.nodes if is_lost and get_center(member.endpoint) == center]
        failed_at = now()
        cluster.links.isolated_center = center
        for member in lost_members:
            await cluster.power_off(member)
        await cluster.wait_until(lambda: cluster.is_outage_known(center), OUTAGE_SECONDS)
        known_seconds = now() - failed_at
        await asyncio.sleep(OUTAGE_SECONDS - known_seconds)

        cluster.links.isolated_center = None
        await asyncio.gather(*(cluster.restart(member, wait=False) for member in lost_members))
        await cluster.wait_until(cluster.is_healed, WAIT_SECONDS_MAX)
        heal_seconds = now() - failed_at - OUTAGE_SECONDS
        await asyncio.sleep(AFTERMATH_SECONDS)

        seconds = {role: cluster.count_seconds_by_leaders(role, failed_at) for role in (CLUSTER_ROLE, *CENTERS)}
        return {
            "known_seconds": known_seconds,
            "convicted_in_own_center": len(cluster.convicted_in_own_center),
            "cluster_job_no_leader_seconds": seconds[CLUSTER_ROLE][0],
            "cluster_job_two_leaders_seconds": seconds[CLUSTER_ROLE][2],
            "own_job_no_leader_seconds": seconds[center][0],
            "other_jobs_no_leader_seconds": max(seconds[other][0] for other in CENTERS if other != center),
            "heal_seconds": heal_seconds,
        }


def format_result(result: Json) -> str:
    """Return the tables of the traffic and of the outages."""
    titles = {"idle": "idle", "changing": f"each changes a value every {CHANGE_INTERVAL_SECONDS} s"}
    traffic = format_table(
        [f"3 centers of {result['members']} members", "bytes that cross the WAN, %", "per member, B/s"],
        [[title, *result["traffic"][name].values()] for name, title in titles.items()],
    )
    outages = format_table(
        [f"a center fails for {OUTAGE_SECONDS:.0f} s, worst of {result['runs']}", "cut off", "lost"],
        [[title, result["cut"][name], result["lost"][name]] for name, title in OUTAGE_TITLES.items()],
    )
    return f"{traffic}\n\n{outages}"


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--members", type=int, default=10, help="members per center (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=2, help="runs of each outage (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Otherwise every member warns about each outage.
    log_progress("traffic")
    result = {"members": options.members, "runs": options.runs, "traffic": run(measure_traffic(options.members))}
    for outage in "cut", "lost":
        runs = []
        for seed in range(options.runs):
            log_progress(f"{outage}, run {seed + 1}")
            runs.append(run(measure_outage(options.members, seed, is_lost=outage == "lost")))
        result[outage] = {name: round(max(figures[name] for figures in runs), 1) for name in OUTAGE_TITLES}
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
