"""Compare the bytes of gossiper's digest exchange with Cassandra's, before and after gzip, and draw a plot.

Usage: ``make digests [ARGS=...]``, or ``python -m benchmarks.gossip.digests [OPTIONS]``. For example:

    make digests ARGS="--members 50,500 --change-seconds 30"

The same views of two nodes are loaded into gossiper's engine and into Cassandra's own gossip classes, which exchange
messages until the nodes agree. Cassandra requires ``java`` and ``mvn``, and is downloaded on the first run. Without
them, its figures come from ``benchmarks/results.json``, which has the default sizes and periods.
"""

from __future__ import annotations

import base64
import json
import tempfile
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.peers import CASSANDRA, skip_if_unavailable
from benchmarks.support.common import (
    RESULTS,
    Json,
    create_parser,
    format_compression,
    format_table,
    log_progress,
    parse_numbers,
    print_result,
)
from benchmarks.support.engines import MODES, MONITORS, EnginePair, count_sent_bytes
from benchmarks.support.plots import draw_digests
from benchmarks.support.states import (
    AGE_SECONDS,
    Difference,
    build_join_snapshot,
    build_restart_snapshot,
    build_snapshot,
    build_steady_snapshots,
)
from gossiper.core.exchange.rounds import IDLE_ROUNDS
from gossiper.core.state.overlay import FANOUT
from gossiper.transport.grpc import COMPRESSION_THRESHOLD_BYTES

#: A steady figure is the mean of several exchanges, which together have about this many members.
SAMPLED_MEMBERS: Final = 5_000
SAMPLES_MIN: Final = 3
SAMPLES_MAX: Final = 100
#: The smallest cluster has enough exchanges within the ticks that the model counts. The largest needs 2 GB of memory.
MEMBERS_RANGE: Final = range(5, 20_001)
CHANGE_SECONDS_RANGE: Final = range(1, AGE_SECONDS[0] // 2 + 1)

LEGEND: Final = f"""\
With monitors, which is the default, each member streams its heartbeat to one peer. With heartbeats, all members gossip
all heartbeats, as in Cassandra. Cassandra publishes its load every 60 s, so it is never idle in practice.

Each cell gives the payload before → after gzip, without the headers of gRPC, TLS, TCP and IP. gossiper sends the
second figure, because it compresses messages of {COMPRESSION_THRESHOLD_BYTES} bytes or more. Cassandra sends the first
within a data center. Its second figure applies the same compression to its messages.

Modelled: the messages are real, but a model decides what differs between two nodes and how often they gossip. In it,
every member publishes `LOAD` at the given period, and changes spread only through digests. gossiper does the same
for `LOAD`, and for any key that changes more than about once a second in the whole cluster.

In a join, one node knows only itself, and the other knows all members. Cassandra's figure is the one exchange that the
seed starts with the newcomer, without the shadow round. After a restart, only the node that starts the exchange knows
the new generation of a third member."""
RECORDED_NOTE: Final = """\
Recorded: Cassandra did not run here, because that requires `java` and `mvn`. It appears only where the stored run has
a figure, which is for 10, 100, 1,000 and 10,000 members, and for changes every 60 and 10 s."""


class Scenario(NamedTuple):
    """A state of the cluster. In a steady one, every member publishes a value every ``change_seconds``, or never."""

    title: str
    unit: str
    is_steady: bool
    change_seconds: int | None = None


ALL_DIFFER: Final = Scenario("All members differ", "until two nodes agree", is_steady=False)
JOIN: Final = Scenario("A join", "until two nodes agree", is_steady=False)
RESTART: Final = Scenario("One member restarted", "until two nodes agree", is_steady=False)
#: The scenarios in which two nodes disagree about who the members are.
MEMBERSHIP_SCENARIOS: Final = (JOIN, RESTART)


def list_scenarios(periods: list[int]) -> list[Scenario]:
    """Return the scenarios with fixed members: changes at each of ``periods``, no changes, and all values different."""
    rate = "per member and second, modelled"
    return [
        *(Scenario(f"A change every {period} s", rate, is_steady=True, change_seconds=period) for period in periods),
        Scenario("Idle", rate, is_steady=True),
        ALL_DIFFER,
    ]


def _build_snapshots(scenario: Scenario, members: int, neighbor_count: int | None = None) -> Iterator[Json]:
    if scenario == JOIN:
        return iter([build_join_snapshot(members)])
    if scenario == RESTART:
        return iter([build_restart_snapshot(members)])
    if scenario == ALL_DIFFER:
        return iter([build_snapshot(members, Difference.ALL_VALUES)])
    count = min(SAMPLES_MAX, max(SAMPLES_MIN, SAMPLED_MEMBERS // members))
    return build_steady_snapshots(
        members, count=count, change_seconds=scenario.change_seconds, neighbor_count=neighbor_count
    )


def _build_cassandra_snapshots(scenario: Scenario, members: int) -> Iterator[Json]:
    for snapshot in _build_snapshots(scenario, members):
        # Cassandra replies only about the endpoints that a SYN lists, so the seed must start the exchange.
        yield snapshot | {"a": snapshot["b"], "b": snapshot["a"]} if scenario == JOIN else snapshot


def _synchronize(pair: EnginePair) -> list[bytes]:
    messages = pair.synchronize()
    assert pair.is_converged()
    return messages


def _summarize(exchanges: list[list[bytes]], exchanges_per_second: float = 1.0, stream_bytes: float = 0.0) -> Json:
    """Return the mean bytes of ``exchanges`` at the given rate, plus ``stream_bytes``, before and after gzip."""
    messages = [message for exchange in exchanges for message in exchange]
    factor = exchanges_per_second / len(exchanges)
    return {
        "bytes": round(factor * sum(map(len, messages)) + stream_bytes),
        "gzip_bytes": round(factor * sum(map(count_sent_bytes, messages)) + stream_bytes),
    }


def measure_gossiper(scenarios: list[Scenario], members: int, title: str) -> list[Json]:
    """Return gossiper's case for each scenario, in the mode that ``title`` names."""
    log_progress(f"{members:,} members: {title}")
    equal_views = build_snapshot(members, Difference.NONE)
    pair, has_monitors = EnginePair(equal_views, MODES[title]), title == MONITORS
    cases = []
    for scenario in scenarios:
        snapshots, exchanges = _build_snapshots(scenario, members, FANOUT if has_monitors else None), []
        if scenario in MEMBERSHIP_SCENARIOS:
            # A pair can load other values, but not other members or generations.
            exchanges = [_synchronize(EnginePair(snapshot, MODES[title])) for snapshot in snapshots]
        else:
            # The nodes of a running cluster have agreed before. Without that, a first exchange would count as idle.
            pair.load(equal_views)
            _synchronize(pair)
            for snapshot in snapshots:
                pair.load(snapshot)
                exchanges.append(_synchronize(pair))
        if has_monitors and scenario.is_steady:
            # Heartbeats are streamed instead of gossiped, so an idle member exchanges digests less often.
            rate = 1 / IDLE_ROUNDS if scenario.change_seconds is None else 1.0
            figures = _summarize(exchanges, rate, pair.measure_stream_bytes())
        else:
            figures = _summarize(exchanges)
        cases.append(_describe_case(scenario, members, title) | figures)
    return cases


def measure_cassandra(scenarios: list[Scenario], sizes: list[int]) -> list[Json]:
    """Return Cassandra's case for each scenario and size, or raise ``PeerUnavailableError``."""
    CASSANDRA.build()
    cases = []
    for members in sizes:
        log_progress(f"{members:,} members: {CASSANDRA.title}")
        with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
            paths = [Path(directory) / f"{number}.jsonl" for number in range(len(scenarios))]
            for scenario, path in zip(scenarios, paths, strict=True):
                snapshots = _build_cassandra_snapshots(scenario, members)
                with path.open("w") as file:
                    file.writelines(f"{json.dumps(snapshot)}\n" for snapshot in snapshots)
            output = CASSANDRA.run("--messages", *paths)["messages"]
        for scenario, exchanges in zip(scenarios, output, strict=True):
            figures = _summarize([list(map(base64.b64decode, exchange)) for exchange in exchanges])
            cases.append(_describe_case(scenario, members, CASSANDRA.title) | figures)
    return cases


def _describe_case(scenario: Scenario, members: int, title: str) -> Json:
    return {"scenario": scenario.title, "unit": scenario.unit, "peer": title, "members": members}


def load_recorded_cases(scenarios: list[Scenario], sizes: list[int]) -> list[Json]:
    """Return Cassandra's cases from the stored run, with a title that marks them as recorded."""
    wanted = set(product([scenario.title for scenario in scenarios], sizes, [CASSANDRA.title]))
    return [
        case | {"peer": f"{CASSANDRA.title}, recorded"}
        for case in json.loads(RESULTS.read_text())["digests"]["cases"]
        if (case["scenario"], case["members"], case["peer"]) in wanted
    ]


def measure(sizes: list[int], periods: list[int]) -> Json:
    """Return the ``cases`` of all scenarios, sizes and libraries, and whether those of Cassandra are recorded."""
    scenarios, cases = [*list_scenarios(periods), *MEMBERSHIP_SCENARIOS], list[Json]()
    for members, title in product(sizes, MODES):
        cases += measure_gossiper(scenarios, members, title)
    with skip_if_unavailable(CASSANDRA):
        return {"cases": cases + measure_cassandra(scenarios, sizes), "is_cassandra_recorded": False}
    return {"cases": cases + load_recorded_cases(scenarios, sizes), "is_cassandra_recorded": True}


def format_result(result: Json) -> str:
    """Return a table for each scenario, and the legend."""
    sizes = sorted({case["members"] for case in result["cases"]})
    cells: dict[str, dict[str, dict[int, str]]] = {}
    for case in result["cases"]:
        row = cells.setdefault(f"{case['scenario']} ({case['unit']})", {}).setdefault(case["peer"], {})
        row[case["members"]] = format_compression(case["bytes"], case["gzip_bytes"])
    parts = []
    for title, rows in cells.items():
        lines = [[peer, *(row.get(size, "-") for size in sizes)] for peer, row in rows.items()]
        parts += [f"**{title}**", format_table(["members", *(f"{size:,}" for size in sizes)], lines)]
    return "\n\n".join([*parts, LEGEND, *([RECORDED_NOTE] if result["is_cassandra_recorded"] else [])])


def format_stored_context() -> str:
    """Return the stored figures that complete the comparison, which take too long to measure here."""
    results = json.loads(RESULTS.read_text())
    processes = results["processes"]
    rows = [[member["title"], round(member["idle_ip_bytes_per_second"])] for member in processes["members"]]
    return "\n\n".join(
        [
            "**Idle traffic of real processes, with all headers (recorded by `make bench ARGS=processes`)**",
            format_table([f"{processes['nodes']} members", "IP bytes per member and second"], rows),
            "**Complete members under steady changes (recorded by `make bench ARGS=steady_changes`)**",
            results["steady_changes"]["markdown"],
        ]
    )


def main() -> None:
    """Run the benchmark, print the results and draw the plot."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--members", type=parse_numbers, default="10,100,1000,10000", metavar="N,...", help="the cluster sizes")
    add(
        "--change-seconds",
        type=parse_numbers,
        default="60,10",
        metavar="N,...",
        help="how often each member publishes a value (default: %(default)s)",
    )
    add("--plot", type=Path, metavar="FILE", help="draw the plot into this .svg or .png file")
    options = parser.parse_args()
    for name, numbers, valid in (
        ("--members", options.members, MEMBERS_RANGE),
        ("--change-seconds", options.change_seconds, CHANGE_SECONDS_RANGE),
    ):
        if any(number not in valid for number in numbers):
            parser.error(f"{name} must be from {valid[0]} to {valid[-1]}, got {','.join(map(str, numbers))}")
    if options.plot is not None and options.plot.suffix not in {".svg", ".png"}:
        parser.error(f"--plot must name a .svg or .png file, got {options.plot}")
    result = measure(sorted(set(options.members)), sorted(set(options.change_seconds), reverse=True))
    text = format_result(result)
    print_result(result, text if options.json else f"{text}\n\n{format_stored_context()}", as_json=options.json)
    if options.plot is not None:
        draw_digests(options.plot, result["cases"])
        log_progress(f"The plot is in {options.plot}")


if __name__ == "__main__":
    main()
