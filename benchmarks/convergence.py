"""Check the convergence figures that articles about gossip commonly quote.

Usage: ``python -m benchmarks.convergence [--runs N] [--json]``

The ``quoted`` column shows the published claim, and ``measured`` the result of a small epidemic model. The model uses
synchronous rounds, as textbooks do: every node calls some random peers, and all updates take effect when the round
ends. With ``push``, informed nodes send the update to their peers. With ``pull``, uninformed nodes request it.
``push-pull`` does both, like the SYN, ACK and ACK2 exchange.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from benchmarks.common import Json, create_parser, format_table, print_result

MODES: Final = ("push-pull", "push", "pull")
SIZES: Final = (10, 100, 1_000, 10_000, 100_000)
#: The heartbeat gap at which phi reaches 8 in the exponential model, in mean intervals: 8 * ln(10).
PHI_8_INTERVALS: Final = 8 * float(np.log(10))
PAUSES_PER_ROUND: Final = 1 / 3600
PAUSE_ROUNDS_MAX: Final = 30.0


def simulate_rounds(
    nodes: int,
    fanout: int,
    mode: str = "push-pull",
    *,
    coverage: float = 1.0,
    down_fraction: float = 0.0,
    loss_rate: float = 0.0,
    runs: int = 20,
) -> float:
    """Return the mean number of rounds until an update from one node has reached ``coverage`` of the live nodes.

    ``down_fraction`` is the fraction of nodes that are dead but still being called. ``loss_rate`` is the fraction of
    calls that are lost.
    """
    rng = np.random.default_rng(1)
    live_count = round(nodes * (1 - down_fraction))  # The dead nodes have the highest indexes.
    round_counts = []
    for _ in range(runs):
        is_informed = np.zeros(nodes, dtype=np.bool_)
        is_informed[0] = True
        number = 0
        while is_informed.sum() < coverage * live_count:
            callers = np.repeat(np.arange(live_count), fanout)
            peers = (callers + rng.integers(1, nodes, len(callers))) % nodes
            is_delivered = (peers < live_count) & (rng.random(len(callers)) >= loss_rate)
            callers, peers = callers[is_delivered], peers[is_delivered]
            recipients = [peers[is_informed[callers]]] if mode != "pull" else []
            recipients += [callers[is_informed[peers]]] if mode != "push" else []
            is_informed[np.concatenate(recipients)] = True
            number += 1
        round_counts.append(number)
    return float(np.mean(round_counts))


def count_heartbeat_gaps(intervals: int, *, pauses: bool, nodes: int = 60) -> tuple[int, int]:
    """Return the number of heartbeat gaps seen for healthy endpoints, and the number during which phi exceeded 8.

    If ``pauses`` is True, each monitored endpoint pauses for up to 30 s about once an hour (at an interval of 1 s).
    """
    rng = np.random.default_rng(1)
    monitored_count = nodes // 3  # Only these nodes pause, and only the other nodes monitor them.
    phases = np.sort(rng.random(nodes))
    heartbeats = np.zeros((nodes, monitored_count), dtype=np.int64)
    last_arrivals = np.zeros((nodes, monitored_count))
    resume_times = np.zeros(nodes)
    gaps = []
    for number in range(1, intervals + 1):
        if pauses:
            pausing_nodes = np.flatnonzero(rng.random(monitored_count) < PAUSES_PER_ROUND)
            resume_times[pausing_nodes] = number + rng.uniform(0, PAUSE_ROUNDS_MAX, len(pausing_nodes))
        peers = (np.arange(nodes) + rng.integers(1, nodes, nodes)) % nodes
        for caller, peer in enumerate(peers.tolist()):
            now = number + phases[caller]
            if resume_times[caller] > now:
                continue
            if caller < monitored_count:
                heartbeats[caller, caller] = number
            if resume_times[peer] > now:
                continue
            newest = np.maximum(heartbeats[caller], heartbeats[peer])
            for node in (caller, peer):
                is_newer = newest > heartbeats[node]
                if node >= monitored_count:
                    gaps.append(now - last_arrivals[node, is_newer])
                last_arrivals[node, is_newer] = now
                heartbeats[node] = newest
    all_gaps = np.concatenate(gaps[len(gaps) // 20 :])  # Skip the first gaps, which are measured from time zero.
    mean = all_gaps[all_gaps <= 2].mean()  # A failure detector discards longer gaps as outages.
    return len(all_gaps), int((all_gaps > PHI_8_INTERVALS * mean).sum())


def measure(runs: int) -> Json:
    """Run all experiments and return their results."""
    healthy_rounds, degraded_rounds = (
        simulate_rounds(1_000, 2, down_fraction=down_fraction, runs=5 * runs) for down_fraction in (0.0, 0.3)
    )
    rounds_by_mode = {mode: simulate_rounds(1_000, 1, mode, runs=runs) for mode in MODES}
    fanouts = (3, 6, 10)
    return {
        "by_size": {mode: [simulate_rounds(size, 2, mode, runs=runs) for size in SIZES] for mode in MODES[:2]},
        "fanout_3": {mode: simulate_rounds(10_000, 3, mode, runs=runs) for mode in MODES[:2]},
        "most_by_fanout": {
            mode: [simulate_rounds(1_000, fanout, mode, coverage=0.999, runs=runs) for fanout in fanouts]
            for mode in MODES[:2]
        },
        "slower_with_30_percent_down": degraded_rounds / healthy_rounds,
        "faster_than": {mode: rounds_by_mode[mode] / rounds_by_mode["push-pull"] for mode in MODES[1:]},
        "silences": {name: count_heartbeat_gaps(120 * runs, pauses=name == "pauses") for name in ("healthy", "pauses")},
    }


def format_result(result: Json) -> str:
    """Return a table that compares each claim with the measured result."""

    def format_by_mode(numbers: dict[str, float | Sequence[float]]) -> str:
        texts = [" / ".join(f"{number:.0f}" for number in np.atleast_1d(numbers[mode])) for mode in MODES[:2]]
        return f"{texts[0]}; push alone: {texts[1]}"

    (total, _), (_, late_count) = result["silences"]["healthy"], result["silences"]["pauses"]
    rows = [
        (
            "rounds to reach all of 10 / 100 / 1,000 / 10,000 / 100,000 nodes; fanout 2",
            "4 / 7 / 10 / 14 / 17",
            format_by_mode(result["by_size"]),
        ),
        ("rounds to reach all of 10,000 nodes; fanout 3", "7", format_by_mode(result["fanout_3"])),
        (
            "rounds to reach 99.9 % of 1,000 nodes; fanout 3 / 6 / 10",
            "10 / 7 / 5",
            format_by_mode(result["most_by_fanout"]),
        ),
        ("30 % of the nodes are down", "1.4 times slower", f"{result['slower_with_30_percent_down']:.2f} times"),
        (
            "push-pull compared with push or pull alone",
            "twice as fast",
            " and ".join(f"{factor:.1f}" for factor in result["faster_than"].values()) + " times",
        ),
        (
            "probability that a node is alive at phi 8",
            "below 10^-8",
            f"{result['silences']['healthy'][1]} of {total:,} heartbeat gaps; {late_count:,} with process pauses",
        ),
    ]
    return format_table(["claim", "quoted", "measured"], rows)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--runs", type=int, default=20, help="simulation runs per result (default: %(default)s)")
    options = parser.parse_args()
    result = measure(options.runs)
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
