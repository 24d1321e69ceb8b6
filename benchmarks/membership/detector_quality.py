"""Compare failure detectors by their mistake rate and detection time on the same heartbeat traces.

Usage: ``python -m benchmarks.membership.detector_quality [--hours H] [--record-seconds S]
[--member-minutes M] [--json]``

The metrics are those of Chen, Toueg and Aguilera, "On the quality of service of failure detectors" (2002). A mistake is
a suspicion of a live process. The detection time is the mean time from a crash at a random moment until its suspicion.

gossiper is the public ``PhiAccrualFailureDetector``. The rules of Cassandra's ``FailureDetector`` and of Akka Cluster's
``PhiAccrualFailureDetector`` are reimplemented with their default settings. One trace is recorded from a real process
that holds the GIL, and the others are synthetic. The second table tunes each peer until it makes no more mistakes than
gossiper's default. The third shows complete members in virtual time.
"""

import asyncio
import logging
import math
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random
from statistics import fmean
from typing import Final

import numpy as np

from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from gossiper import EndpointDead, PhiAccrualFailureDetector
from gossiper.testing import MemoryCluster, run

FIXED_SECONDS: Final = 4.3
#: The fixed timeouts that form the reference curve of the plot.
CURVE_SECONDS: Final = np.arange(3.0, 20.0, 0.5).tolist()
MEMBERS: Final = 7
#: The two summaries of the comparison at equal mistakes.
ONE_SETTING: Final = "Mean, with one setting for all traces"
OWN_SETTINGS: Final = "Mean, with a setting for each trace"
#: For each synthetic trace, the seconds from one pause to the next, and a function that draws the length of a pause.
PAUSES: Final[dict[str, tuple[float, Callable[[Random], float]]]] = {
    "Punctual": (math.inf, lambda _: 0.0),
    "6 s pause every minute": (60, lambda _: 6.0),
    "Lognormal pause, about 2 s, every 20 s": (20, lambda rng: min(15.0, rng.lognormvariate(0.7, 0.7))),
    "6 s pause every 10 minutes": (600, lambda _: 6.0),
    "12 s outage every hour": (3600, lambda _: 12.0),
}
#: A program whose heartbeat thread competes with calls of ``sum``, each of which holds the GIL for about 5 to 8 s.
WORKER: Final = """
import os, random, threading, time, timeit

def send_heartbeats():
    while os.write(1, b"."):
        time.sleep(1)

def work(rng):
    while True:
        time.sleep(rng.uniform(10, 20))
        items_per_second = 10**7 / timeit.timeit(lambda: sum(range(10**7)), number=1)
        sum(range(int(items_per_second * rng.uniform(5, 8))))

threading.Thread(target=work, args=[random.Random(1)], daemon=True).start()
send_heartbeats()
"""


def generate_gaps(period_seconds: float, draw_pause: Callable[[Random], float], hours: float) -> list[float]:
    """Return the gaps between heartbeats that are sent every second, with one pause in the middle of each period."""
    rng, gaps, now, next_pause = Random(1), [], 0.0, period_seconds / 2
    while now < hours * 3600:
        gap = rng.gauss(1.0, 0.005)
        if now >= next_pause:
            gap = max(gap, rng.random() + draw_pause(rng))  # The pause starts anywhere within an interval.
            next_pause += period_seconds
        gaps.append(gap)
        now += gap
    return gaps


def record_gaps(seconds: float) -> list[float]:
    """Run ``WORKER`` for about ``seconds``, and return the gaps between the arrivals of its heartbeats."""
    arrivals: list[float] = []
    with subprocess.Popen([sys.executable, "-c", WORKER], stdout=subprocess.PIPE) as worker:
        assert worker.stdout is not None
        try:
            while not arrivals or arrivals[-1] - arrivals[0] < seconds:
                if not worker.stdout.read(1):
                    raise RuntimeError(f"the worker exited early with status {worker.wait()}")
                arrivals.append(time.monotonic())
        finally:
            worker.kill()
    return [round(float(gap), 3) for gap in np.diff(arrivals)]


def find_limit(is_within: Callable[[float], bool]) -> float:
    """Return the number from 0 to 64 at which ``is_within`` becomes false, with a precision of 0.001."""
    low, high = 0.0, 64.0
    for _ in range(16):
        middle = (low + high) / 2
        low, high = (middle, high) if is_within(middle) else (low, middle)
    return high


def replay_gossiper(gaps: Sequence[float]) -> Iterator[float]:
    """Yield the timeout that applies during each gap. Trial clock readings find it without changing the detector."""
    arrived_at = now = 0.0
    detector = PhiAccrualFailureDetector(interval_seconds=1.0, clock=lambda: now)

    def is_available_after(silence_seconds: float) -> bool:
        nonlocal now
        now = arrived_at + silence_seconds
        return detector.is_available

    for gap in gaps:
        now = arrived_at
        detector.record_heartbeat()
        yield find_limit(is_available_after)
        arrived_at += gap


class Window:
    """The mean and the standard deviation of the last 1,000 gaps. Running sums keep the many replays fast."""

    def __init__(self, *gaps: float) -> None:
        self._gaps = deque[float]()
        self._sum = self._square_sum = 0.0
        for gap in gaps:
            self.append(gap)

    def append(self, gap: float) -> None:
        """Add a gap, and drop the oldest one of a full window."""
        oldest = self._gaps.popleft() if len(self._gaps) == 1000 else 0.0
        self._gaps.append(gap)
        self._sum += gap - oldest
        self._square_sum += gap**2 - oldest**2
        self.mean = self._sum / len(self._gaps)
        self.deviation = math.sqrt(max(0.0, self._square_sum / len(self._gaps) - self.mean**2))


def replay_fixed(gaps: Sequence[float], timeout_seconds: float = FIXED_SECONDS) -> Iterator[float]:
    """Yield the same timeout for each gap."""
    for _ in gaps:
        yield timeout_seconds


def replay_cassandra(gaps: Sequence[float], threshold: float = 8.0) -> Iterator[float]:
    """Yield Cassandra's timeouts, which assume exponentially distributed gaps. It ignores gaps above 2 s."""
    interval_seconds_max = 2.0
    window = Window(interval_seconds_max)
    for gap in gaps:
        yield threshold * math.log(10) * window.mean
        if gap <= interval_seconds_max:
            window.append(gap)


def replay_akka(gaps: Sequence[float], pause_seconds: float = 3.0) -> Iterator[float]:
    """Yield Akka's timeouts, at which phi is 8 in a logistic approximation. It ignores the gaps that it suspected."""
    deviation_seconds_min = 0.1
    deviations = find_limit(lambda y: y * (1.5976 + 0.070566 * y**2) < math.log(10**8 - 1))
    window = Window(0.75, 1.25)
    for gap in gaps:
        timeout = window.mean + pause_seconds + deviations * max(window.deviation, deviation_seconds_min)
        yield timeout
        if gap < timeout:
            window.append(gap)


DETECTORS: Final[dict[str, Callable[[Sequence[float]], Iterator[float]]]] = {
    "gossiper": replay_gossiper,
    f"fixed {FIXED_SECONDS} s": replay_fixed,
    "Akka, reimplemented": replay_akka,
    "Cassandra, reimplemented": replay_cassandra,
}
#: The peers as functions of a trace and of their main setting. A higher setting makes fewer mistakes.
TUNABLE_PEERS: Final[dict[str, Callable[[Sequence[float], float], Iterator[float]]]] = {
    "fixed timeout": replay_fixed,
    "Akka, reimplemented": replay_akka,
    "Cassandra, reimplemented": replay_cassandra,
}


def compute_quality(gaps: Sequence[float], timeouts: Sequence[float] | float) -> Json:
    """Return the mistakes and the mean detection time of a detector that has ``timeouts`` during ``gaps``."""
    gap, timeout = np.array(gaps), np.array(timeouts)
    mistakes = int((gap > timeout).sum())
    # A crash t seconds into a gap is detected after max(0, timeout - t). This is the integral of that over each gap.
    integrals = (timeout**2 - np.maximum(0.0, timeout - gap) ** 2) / 2
    return {
        "mistakes": mistakes,
        "mistakes_per_hour": round(mistakes * 3600 / sum(gaps), 2),
        "detection_seconds": round(float(integrals.sum() / gap.sum()), 2),
    }


def measure_trace(title: str, gaps: Sequence[float]) -> Json:
    """Return the quality of each detector on one trace, and that of all fixed timeouts as a curve."""
    curve = [compute_quality(gaps, seconds) for seconds in CURVE_SECONDS]
    minutes = sum(gaps) / 60
    return {
        "title": f"{title} ({minutes / 60:.0f} h)" if minutes >= 120 else f"{title} ({minutes:.0f} min)",
        "detectors": {name: compute_quality(gaps, list(replay(gaps))) for name, replay in DETECTORS.items()},
        "curve": {key: [point[key] for point in curve] for key in ("detection_seconds", "mistakes_per_hour")},
    }


def tune_peer(name: str, traces: Sequence[Sequence[float]], mistakes_max: int) -> float:
    """Return a peer's mean detection time with the lowest setting that makes at most ``mistakes_max`` in all traces."""

    def replay(setting: float) -> list[Json]:
        return [compute_quality(gaps, list(TUNABLE_PEERS[name](gaps, setting))) for gaps in traces]

    setting = find_limit(lambda setting: sum(quality["mistakes"] for quality in replay(setting)) > mistakes_max)
    return fmean(quality["detection_seconds"] for quality in replay(setting))


def compare_at_equal_mistakes(traces: Mapping[str, Sequence[float]], defaults: Mapping[str, Json]) -> Json:
    """Return the detection times of peers that make no more mistakes than gossiper does in ``defaults``."""

    def compare(*titles: str) -> Json:
        mistakes = sum(defaults[title]["mistakes"] for title in titles)
        seconds = {"gossiper": fmean(defaults[title]["detection_seconds"] for title in titles)}
        seconds |= {name: tune_peer(name, [traces[title] for title in titles], mistakes) for name in TUNABLE_PEERS}
        return {"mistakes": mistakes, "detection_seconds": seconds}

    cases, overall = {title: compare(title) for title in traces}, compare(*traces)
    names = overall["detection_seconds"]
    means = {name: fmean(case["detection_seconds"][name] for case in cases.values()) for name in names}
    return cases | {OWN_SETTINGS: overall | {"detection_seconds": means}, ONE_SETTING: overall}


async def measure_member(stall_seconds: int, minutes: int) -> Json:
    """Stall a member once per minute, then hang it permanently. Return how its peers have judged it."""
    async with MemoryCluster(seed=1) as cluster:
        *peers, member = [await cluster.start_node() for _ in range(MEMBERS)]
        await asyncio.sleep(60)
        convictions, down_samples = 0, []

        async def count_convictions() -> None:
            nonlocal convictions
            async for event in peers[0].events():
                if isinstance(event, EndpointDead) and event.endpoint == member.endpoint:
                    convictions += 1

        counter = asyncio.create_task(count_convictions())
        for _ in range(minutes):
            if stall_seconds:
                cluster.network.hang(member.endpoint)
                await asyncio.sleep(stall_seconds)
                cluster.network.resume(member.endpoint)
            for _ in range(10 * (60 - stall_seconds)):
                await asyncio.sleep(0.1)
                down_samples.append(not all(peer.is_alive(member.endpoint) for peer in peers))
        counter.cancel()
        clock = asyncio.get_running_loop().time
        died_at = clock()
        cluster.network.hang(member.endpoint)
        await cluster.wait_until(lambda: not any(peer.is_alive(member.endpoint) for peer in peers))
        down_percent = 100 * sum(down_samples) / len(down_samples)
        return {"convictions": convictions, "down_percent": down_percent, "detection_seconds": clock() - died_at}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--hours", type=float, default=6, help="length of a synthetic trace (default: %(default)s)")
    parser.add_argument("--record-seconds", type=float, default=180, help="recording time (default: %(default)s)")
    parser.add_argument("--member-minutes", type=int, default=30, help="simulated time (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Otherwise the members log each conviction.
    log_progress(f"recording a real process for {options.record_seconds:g} s")
    recorded_gaps = record_gaps(options.record_seconds)
    gaps = {title: generate_gaps(*pauses, options.hours) for title, pauses in PAUSES.items()}
    gaps["Real process that holds the GIL"] = recorded_gaps
    traces = [measure_trace(title, gaps[title]) for title in gaps]
    defaults = {title: trace["detectors"]["gossiper"] for title, trace in zip(gaps, traces, strict=True)}
    tuned = compare_at_equal_mistakes(gaps, defaults)
    stalls = {"punctual": 0, "stalls for 6 s every minute": 6}
    members = {title: run(measure_member(seconds, options.member_minutes)) for title, seconds in stalls.items()}
    cell = "{mistakes_per_hour:.3g} ({mistakes}) / {detection_seconds:.1f} s"
    rows = [[trace["title"], *map(cell.format_map, trace["detectors"].values())] for trace in traces]
    text = format_table(["mistakes per hour (in all) / detection time", *DETECTORS], rows)
    header = ["detection time at equal mistakes", "mistakes, at most", "gossiper, default", *TUNABLE_PEERS]
    rows = [
        [title, case["mistakes"], *map("{:.1f} s".format, case["detection_seconds"].values())]
        for title, case in tuned.items()
    ]
    text += "\n\n" + format_table(header, rows)
    title = f"one of {MEMBERS} complete members, {options.member_minutes} min"
    header = [title, "convictions", "shown as down, % of running time", "its death detected by all, s"]
    text += "\n\n" + format_table(header, [[name, *figures.values()] for name, figures in members.items()])
    result = {"traces": traces, "equal_mistakes": tuned, "members": members, "recorded_gaps": recorded_gaps}
    print_result(result, text, as_json=options.json)


if __name__ == "__main__":
    main()
