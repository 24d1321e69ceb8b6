"""Compare the CPU time that gossip costs a member each second with Cassandra's, at rest and while values change.

Usage: ``python -m benchmarks.gossip.steady_cpu [--members N] [--turns N] [--json]``

On average, a member starts one exchange per second and answers one, so its cost is that of both sides of an exchange.
The views come from the model of ``support/states.py``, and the systems take turns. gossiper's figures also include a
complete idle member, with its timers and heartbeats. Cassandra's include only the exchange. Neither has a transport.
"""

import json
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Final

from benchmarks.gossip.exchange import measure_gossiper
from benchmarks.gossip.large_table import measure_cpu
from benchmarks.peers import CASSANDRA, skip_if_unavailable
from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.engines import MODES, MONITORS
from benchmarks.support.states import Cluster, build_steady_snapshots
from gossiper.core.state.overlay import RUMOUR_NEIGHBORS
from gossiper.testing import run

#: The period at which each member publishes a value, by title.
SCENARIOS: Final = {"at rest": None, "a change per member every 10 s": 10}


def measure(members: int, turns: int, change_seconds: int | None, *, has_cassandra: bool) -> Json:
    """Return the milliseconds of CPU time per member and second. Each turn has an equal share of the exchanges."""
    ours, theirs = (
        build_steady_snapshots(Cluster(members), count=turns, change_seconds=change_seconds, neighbor_count=count)
        for count in (RUMOUR_NEIGHBORS, None)
    )
    samples: dict[str, list[float]] = {}
    for own_snapshot, peer_snapshot in zip(ours, theirs, strict=True):
        milliseconds = run(measure_cpu(members))["idle_cpu_ms_per_second"]
        if change_seconds is not None:
            milliseconds += measure_gossiper(own_snapshot, MODES[MONITORS])["cpu_us"] / 1000
        samples.setdefault(MONITORS, []).append(milliseconds)
        if has_cassandra:
            with tempfile.TemporaryDirectory(prefix="benchmark-") as directory, skip_if_unavailable(CASSANDRA):
                (path := Path(directory) / "state.json").write_text(json.dumps(peer_snapshot))
                milliseconds = CASSANDRA.run(path)["cpu_us"] / 1000
                samples.setdefault(CASSANDRA.title, []).append(milliseconds)
    return {title: fmean(figures) for title, figures in samples.items()}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--members", type=int, default=1000, help="cluster size (default: %(default)s)")
    parser.add_argument("--turns", type=int, default=3, help="turns of each system (default: %(default)s)")
    options = parser.parse_args()
    has_cassandra, cases = False, {}
    with skip_if_unavailable(CASSANDRA):
        CASSANDRA.build()
        has_cassandra = True
    for title, change_seconds in SCENARIOS.items():
        log_progress(title)
        cases[title] = measure(options.members, options.turns, change_seconds, has_cassandra=has_cassandra)
    header = [f"CPU time per member and second among {options.members:,}, ms", "gossiper", CASSANDRA.title]
    rows = [[title, case[MONITORS], case.get(CASSANDRA.title, "-")] for title, case in cases.items()]
    print_result({"members": options.members, "cases": cases}, format_table(header, rows), as_json=options.json)


if __name__ == "__main__":
    main()
