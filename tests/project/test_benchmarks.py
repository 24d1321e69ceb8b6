"""Runs the benchmarks at a tiny size and checks their results.

A test that only shows that a benchmark works has the marker ``soak``. CI runs the others, which hold the library to a
budget or cover ``make digests``.
"""

import asyncio
import json
import math
import os
import re
import statistics
import subprocess
import sys
import time
from itertools import batched
from pathlib import Path
from random import Random
from typing import Any

import pytest
from namespaces import require_isolation

from benchmarks.__main__ import find_module
from benchmarks.floors import interfaces, timing
from benchmarks.gossip import data_centers, digests, exchange, large_table, spread, steady_changes, steady_cpu
from benchmarks.kvstore import store
from benchmarks.membership import detection, detector_quality, processes
from benchmarks.peers import CASSANDRA, CHITCHAT, MEMBERLIST
from benchmarks.replication import ring_repair, shared_map
from benchmarks.support import process_cluster
from benchmarks.support.common import RESULTS, ROOT, print_result, read_cpu_seconds
from benchmarks.support.engines import HEARTBEATS, MODES, MONITORS, EnginePair, count_bytes
from benchmarks.support.members import imitate_cassandra
from benchmarks.support.repair_trials import call_isolated
from benchmarks.support.rolling_restart import measure_rolling_restart
from benchmarks.support.states import ADDRESSES, Cluster, Difference, build_join_snapshot, build_snapshot
from gossiper.core.model.messages import Request
from gossiper.metrics import GossipMetrics
from gossiper.testing import run as run_virtual
from gossiper.transport.base import MessageCoder
from gossiper.wire import codec

#: The deadline of a benchmark. One that takes 20 s alone has taken 100 s beside tests that run many processes.
RUN_SECONDS_MAX = 400

pytestmark = [pytest.mark.slow, pytest.mark.timeout(RUN_SECONDS_MAX + 20)]


def run_benchmark(name: str, *arguments: str) -> dict[str, Any]:
    """Run one benchmark and return its JSON output."""
    command = [sys.executable, "-m", find_module(name), *arguments, "--json"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=RUN_SECONDS_MAX)
    assert process.returncode == 0, process.stderr
    result: dict[str, Any] = json.loads(process.stdout)
    assert result["environment"]["cpu"]
    return result


def test_shared_map_catches_up_with_few_bytes() -> None:
    assert 0 < run_virtual(shared_map.measure_catch_up(100_000)) <= 20_000


@pytest.mark.soak
def test_shared_map_is_timed() -> None:
    result = run_benchmark("shared_map", "--nodes=2", "--keys=10", "--writes=1")
    assert result["spread"]["median_ms"] > 0


@pytest.mark.soak
def test_calls_are_compared_with_bare_grpc() -> None:
    assert min(run_benchmark("calls", "--calls=5", "--repetitions=1")["ratios"].values()) > 0


def test_memory_of_a_replicator_does_not_grow_with_the_values() -> None:
    small, large = run_benchmark("own_store", "--rows=100000", "--only=memory")["figures"].values()
    assert large - small < 20, "the large values have 50 MB in all"


@pytest.mark.soak
def test_filling_an_empty_replica_is_timed_alone() -> None:
    cpu_seconds = min(
        case["repair_seconds"] for case in run_benchmark("store_fill", "--rows=1000", "--runs=1")["cases"]
    )
    assert cpu_seconds > 0


@pytest.mark.soak
def test_restart_of_a_store_is_measured() -> None:
    result = run_benchmark("store_restart", "--rows=2000")
    without, default = result["without_handover"], result["default"]
    assert without["scans"] >= 3, "both stores of the copy are scanned, and the merged rows are checked"
    assert default["scans"] >= 5, "the handover scans two stores"
    assert min(without["disk_bytes_per_row"], default["disk_bytes_per_row"]) >= 100, "a value has 100 bytes"
    assert result["small"]["stop_seconds"] > 0
    assert "per row" in result["markdown"]


@pytest.mark.soak
def test_repairs_of_a_replicator_are_compared_with_a_bare_scan() -> None:
    result = run_benchmark("own_store", "--rows=2000", "--differences=10", "--runs=1", "--only=repairs")
    assert min(result["figures"].values()) > 0


@pytest.mark.soak
def test_pushed_rows_are_timed_and_all_arrive() -> None:
    result = run_benchmark("pushes", "--writes=3", "--rates=1000", "--seconds=0.2")
    assert min(result["delay_ms"], result["cost_ratio"]) > 0
    assert [case["missing_rows"] for case in result["cases"]] == [0]


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
@pytest.mark.soak
def test_scans_of_gunicorn_workers_are_counted() -> None:
    result = run_benchmark("store_scans", "--workers=2", "--replicas=2", "--writes=10", "--time-scale=0.1")
    # On a busy machine, a wrong conviction may add a repair.
    assert min(result["equal_repair_scans"], result["cold_start_scans"]) >= 2
    assert (result["recycling_missing_rows"], result["cold_start_missing_rows"]) == (0, 0)


@pytest.mark.soak
def test_steady_cpu_time_is_measured_without_cassandra() -> None:
    assert steady_cpu.measure(10, 1, 10, has_cassandra=False).keys() == {MONITORS}


@pytest.mark.soak
def test_exchange_counts_every_round_trip_in_both_modes() -> None:
    cases = run_benchmark("exchange", "--endpoints=10", "--rounds=1", "--without-peers")["cases"]
    for mode in MODES:
        assert [case["calls"] for case in cases if case["peer"] == mode] == [1, 1, 2, 2]
    assert min(case["cpu_us"] for case in cases) > 0


@pytest.mark.parametrize(
    ("mode", "difference", "bytes_max"),
    [
        ("monitors", Difference.NONE, 150),
        ("monitors", Difference.ONE_VALUE, 2_000),
        ("heartbeats", Difference.HEARTBEATS, 3_000),
    ],
)
def test_exchange_of_a_thousand_members_stays_small(mode: str, difference: Difference, bytes_max: int) -> None:
    pair = EnginePair(build_snapshot(Cluster(1000), Difference.NONE), mode)
    pair.synchronize()  # The nodes of a running cluster have met before.
    pair.load(build_snapshot(Cluster(1000), difference))
    assert pair.is_converged() == (difference is Difference.NONE)
    assert count_bytes(pair.synchronize()) <= bytes_max
    assert pair.is_converged()


def load_stored_digests(addresses: str = "ipv4") -> dict[tuple[str, int, str], dict[str, Any]]:
    cases = json.loads(RESULTS.read_text())["digests"]["cases"]
    return {(case["scenario"], case["members"], case["peer"]): case for case in cases if case["addresses"] == addresses}


@pytest.mark.parametrize("title", MODES)
@pytest.mark.parametrize("members", [100, 1000, pytest.param(10_000, marks=pytest.mark.soak)])
def test_different_nodes_send_no_more_than_cassandra(members: int, title: str) -> None:
    pair = EnginePair(build_snapshot(Cluster(members), Difference.ALL_VALUES), MODES[title])
    sent_bytes = sum(message.sent_bytes for message in pair.synchronize())
    assert pair.is_converged()
    assert sent_bytes <= load_stored_digests()["All members differ", members, CASSANDRA.title]["bytes"]


#: The most bytes before and after gzip that 1,000 members with monitors may take, by scenario.
BYTES_MAX = {
    "A change every 60 s": (2_500, 2_300),
    "A change every 10 s": (5_000, 3_700),
    "Idle": (80, 80),
    "All members differ": (35_000, 22_000),
    "A join": (160_000, 60_000),
    "One member restarted": (10_000, 8_700),
}


@pytest.mark.parametrize(
    "scenario", [*digests.list_scenarios([60, 10]), *digests.MEMBERSHIP_SCENARIOS], ids=lambda scenario: scenario.title
)
def test_thousand_members_stay_within_their_byte_budget(scenario: digests.Scenario) -> None:
    (case,) = digests.measure_gossiper([scenario], Cluster(1000), MONITORS)
    bytes_max, gzip_bytes_max = BYTES_MAX[scenario.title]
    assert case["bytes"] <= bytes_max
    assert case["gzip_bytes"] <= gzip_bytes_max


@pytest.mark.parametrize("title", MODES)
@pytest.mark.parametrize("members", [10, 100, 1000])
def test_fixed_members_send_less_than_cassandra_before_and_after_gzip(members: int, title: str) -> None:
    stored = load_stored_digests()
    for case in digests.measure_gossiper(digests.list_scenarios([60, 10]), Cluster(members), title):
        cassandra = stored[case["scenario"], members, CASSANDRA.title]
        assert case["bytes"] < cassandra["bytes"], case["scenario"]
        assert case["gzip_bytes"] < cassandra["gzip_bytes"], case["scenario"]


def test_joining_ten_thousand_members_takes_bytes_in_proportion(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_table, "IDLE_SECONDS", 1)
    small, large = (run_virtual(large_table.measure_cpu(endpoints)) for endpoints in (1000, 10_000))
    assert large["join_mb"] <= 11.5 * small["join_mb"]
    assert large["join_gzip_mb"] <= 1.5


#: Runs the benchmark with a rolling restart of one member in three. The real one takes longer than all of its tables.
DIGESTS_WITH_SHORT_RESTART = """
from benchmarks.gossip import digests
from benchmarks.support import rolling_restart
rolling_restart.MEMBERS, rolling_restart.RESTARTS = 3, 1
digests.main()
"""


def run_digests_without_java(*arguments: str) -> str:
    program = ["-c", DIGESTS_WITH_SHORT_RESTART] if arguments else ["-m", "benchmarks.gossip.digests"]
    command = [sys.executable, *program, *arguments]
    return subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PATH": "/nonexistent"}, text=True)


def test_digests_without_java_show_marked_records_and_draw_a_plot(tmp_path: Path) -> None:
    output = run_digests_without_java("--members=10,20", "--all-tables", f"--plot={tmp_path / 'plot.svg'}")
    assert len(re.findall(r"Cassandra.*recorded .*→.*\| +- \|", output)) == 6
    assert "6 of the 12" in " ".join(output.split())
    assert "recorded" in (tmp_path / "plot.svg").read_text()


@pytest.mark.parametrize("members", [3, 4])
def test_smallest_clusters_have_every_digest_scenario_and_a_plot(members: int, tmp_path: Path) -> None:
    plot = tmp_path / "plot.svg"
    output = run_digests_without_java(f"--members={members}", "--all-tables", "--json", f"--plot={plot}")
    cases = json.loads(output)["cases"]
    assert [case["members"] for case in cases] == [members] * 6 * len(MODES)
    assert all(case["bytes"] > 0 and case["scenario"] in plot.read_text() for case in cases)


def test_default_digests_fit_a_screen_and_conclude_from_their_figures() -> None:
    output = run_digests_without_java()
    assert len(output.splitlines()) <= 36
    _machine, _assumptions, table, _legend, conclusion = output.split("\n\n")
    titles, _, *lines = table.splitlines()
    assert ("recorded" in titles, max(map(len, lines)) <= 100) == (True, True)
    rows = [[int(re.sub(r"\D", "", cell)) for cell in line.split()[-8:]] for line in lines]
    assert f"{sum(row[3] < row[7] for row in rows)} of 18" in conclusion
    assert rows[-1][4] == 61 + 15 * 1000, "Cassandra's digest has an address, a port and two integers"
    assert all(sum(row[4:7]) == pytest.approx(row[7], abs=2) for row in rows)


def test_records_of_another_value_size_are_not_shown() -> None:
    cases = json.loads(run_digests_without_java("--members=10", "--value-bytes=1000", "--json"))["cases"]
    assert {case["peer"] for case in cases} == {MONITORS}
    (case,) = (case for case in cases if case["scenario"] == digests.ALL_DIFFER.title)
    syn, ack, ack2 = (case[kind]["bytes"] for kind in ("syn", "ack", "ack2"))
    assert (syn // 1000, ack // 1000, ack2 // 1000) == (0, 5, 5), "each node has half of the newer values"
    assert syn + ack + ack2 == case["bytes"] - 2, "the rest is the receipt"


@pytest.mark.parametrize("addresses", ADDRESSES)
def test_ten_members_send_less_than_cassandra_in_every_scenario(addresses: str) -> None:
    stored, scenarios = (
        load_stored_digests(addresses),
        [*digests.list_scenarios([60, 10]), *digests.MEMBERSHIP_SCENARIOS],
    )
    for case in digests.measure_gossiper(scenarios, Cluster(10, addresses), MONITORS):
        assert case["gzip_bytes"] < stored[case["scenario"], 10, CASSANDRA.title]["bytes"], case["scenario"]


async def test_join_is_counted_as_the_transport_sends_it() -> None:
    pair = EnginePair(build_join_snapshot(Cluster(10)), "monitors")
    messages, sizes = pair.synchronize(), list[int]()
    caller, callee = MessageCoder(GossipMetrics()), MessageCoder(GossipMetrics())

    async def replay(request: Request, reply_data: bytes) -> None:
        async def transmit(kind: str, data: bytes) -> bytes:
            reply = callee.handle_request(lambda _: codec.decode_reply_to(request, reply_data), kind, data, "")
            sizes.extend((len(data), len(reply)))
            return reply

        await caller.send(pair._responder.state.endpoint, request, transmit)

    for message, reply in batched(messages, 2, strict=True):
        await replay(codec.DECODERS[message.kind](message.data), reply.data)
    assert sizes == [message.sent_bytes for message in messages]
    assert sizes[0] == len(messages[0].data)


def test_rolling_restart_stays_within_its_byte_budget() -> None:
    result = run_virtual(measure_rolling_restart())
    assert result["sent_bytes"] / 2 < result["by_method"]["rumour"] < result["sent_bytes"] <= 175_000


def test_metadata_adds_its_bytes_and_hides_the_records(tmp_path: Path) -> None:
    (path := tmp_path / "metadata.txt").write_text(f"zone={Random(1).randbytes(500).hex()}\n")
    result = json.loads(run_digests_without_java("--members=10", f"--metadata={path}", "--json"))
    cases = {case["scenario"]: case for case in result["cases"]}
    assert {case["peer"] for case in result["cases"]} == {MONITORS}
    for scenario, copies in (digests.RESTART, 1), (digests.JOIN, 9), (digests.ALL_DIFFER, 0):
        stored = load_stored_digests()[scenario.title, 10, MONITORS]
        assert (cases[scenario.title]["bytes"] - stored["bytes"]) // 1000 == copies
    assert result["rolling_restart"]["sent_bytes"] > 7_500, "the short restart takes 3,300 bytes without metadata"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_metadata_file_means_the_same_on_every_system(encoding: str, newline: str, tmp_path: Path) -> None:
    text = "city = Zürich\n\n# a comment\nurl=/?a=b#c\nempty=\n"
    (path := tmp_path / "metadata.txt").write_text(text, encoding, newline=newline)
    assert digests.parse_options([f"--metadata={path}"]).metadata == (
        ("city", "Zürich"),
        ("url", "/?a=b#c"),
        ("empty", ""),
    )


@pytest.mark.parametrize(
    ("content", "key_word"),
    [
        (None, "cannot read"),
        (b"# nothing", "no line"),
        (b'a=1\n{"b": "2"}', "line 2"),
        (b"a=1\na=2", "repeats"),
        (b"a=\xff", "UTF-8"),
        (b"a b=1", "invalid key"),
        (b"STATUS=1", "reserved"),
        (b"DC=1", "datacenter"),
        (b"LOAD=1", "--value-bytes"),
        pytest.param(b"a=" + bytes(17_000), "too large", id="large value"),
        pytest.param(b"#" * 2_000_000, "at most", id="large file"),
    ],
)
def test_invalid_metadata_gets_one_error(
    content: bytes | None, key_word: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "metadata.txt"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(SystemExit, match="2"):
        digests.parse_options([f"--metadata={path}"])
    _usage, error = capsys.readouterr().err.splitlines()
    assert key_word in error.partition(f"{path}: ")[2]


def test_dns_names_lose_to_cassandra_before_gzip() -> None:
    (case,) = digests.measure_gossiper([digests.RESTART], Cluster(1000, "dns"), MONITORS)
    cassandra = load_stored_digests("dns")[digests.RESTART.title, 1000, CASSANDRA.title]
    assert case["gzip_bytes"] < cassandra["bytes"] < case["bytes"]


@pytest.mark.parametrize(
    "arguments",
    [
        "--members=ten",
        "--members=1",
        "--members=2",
        "--change-seconds=0.5",
        "--value-bytes=0",
        "--value-bytes=16000 --members=2000",
        "--addresses=ipv5",
        "--plot=plot.gif",
        "--plot=/dev/null/plot.svg",
    ],
)
def test_invalid_cluster_gets_one_error(arguments: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        digests.parse_options(arguments.split())
    _usage, error = capsys.readouterr().err.splitlines()
    assert arguments.partition("=")[0] in error


def test_pytest_shows_members_and_bytes_beside_the_times() -> None:
    command = [sys.executable, "-m", "pytest", "benchmarks", "-k", "10-equal"]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    assert re.search(r"10 members, +\d+ bytes: equal +\d", output)


@pytest.mark.parametrize("addresses", ADDRESSES)
def test_stored_digests_are_those_of_this_code(addresses: str) -> None:
    """Cassandra's recorded figures are comparable only as long as the snapshots stay the same."""
    stored = load_stored_digests(addresses)
    scenarios = [*digests.list_scenarios([60, 10]), *digests.MEMBERSHIP_SCENARIOS]
    for title in MODES:
        for case in digests.measure_gossiper(scenarios, Cluster(100, addresses), title):
            assert case["bytes"] == stored[case["scenario"], 100, title]["bytes"]


@pytest.mark.parametrize(("title", "variant"), [(MONITORS, "monitors, LOAD"), (HEARTBEATS, "heartbeats, LOAD")])
@pytest.mark.soak
def test_model_of_steady_changes_agrees_with_complete_members(title: str, variant: str) -> None:
    (modelled,) = digests.measure_gossiper(digests.list_scenarios([10])[:1], Cluster(30), title)
    measured = run_virtual(steady_changes.measure(30, 10, variant))
    assert modelled["bytes"] == pytest.approx(measured["bytes"], rel=0.2)
    assert modelled["gzip_bytes"] == pytest.approx(measured["gzip_bytes"], rel=0.2)
    assert 1 < measured["median_seconds"] <= measured["max_seconds"] < 20


@pytest.mark.soak
def test_first_pushes_of_a_busy_key_do_not_count_as_steady_traffic() -> None:
    load, ordinary = (
        run_virtual(steady_changes.measure(14, 10, variant)) for variant in ("monitors, LOAD", "monitors, ordinary key")
    )
    assert ordinary["bytes"] == pytest.approx(load["bytes"], rel=0.2)
    assert ordinary["median_seconds"] > 1


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
@pytest.mark.soak
def test_ip_bytes_of_real_processes_grow_with_the_rate_of_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steady_changes, "WARM_UP_SECONDS", 5)
    monkeypatch.setattr(steady_changes, "MEASURED_SECONDS", 5)
    frequent, rare = steady_changes.measure_processes(4, [1, 40])
    assert frequent["ip_bytes"] > 1.5 * rare["ip_bytes"]
    assert rare["ip_bytes"] >= 40 * rare["packets"] > 0, "the headers of IP and TCP"


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
@pytest.mark.soak
def test_footprint_of_a_member_is_compared_with_a_bare_server() -> None:
    result = run_benchmark("footprint", "--repetitions=1")
    assert result["cpu_ratio"] == result["member_cpu_seconds"] / result["server_cpu_seconds"] > 0
    assert result["extra_mb"] > 0


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
@pytest.mark.soak
def test_store_serves_the_load_generator(tmp_path: Path) -> None:
    with store.store_cluster(tmp_path) as cluster:
        results = store.measure([cluster], clients=2, key_count=1000, seconds=0.3)
    assert min(result["per_second"] for result in results) > 0
    assert [result["what"] for result in results if result["is_shared"]] == ["puts", "gets"]


@pytest.mark.soak
@pytest.mark.parametrize("name", interfaces.CASES)
def test_interface_is_timed_beside_its_floor(name: str) -> None:
    require_isolation()
    result = call_isolated(interfaces.measure, name, 0.02, 1)
    assert result["large"]["size"] == 10 * result["small"]["size"]
    assert min(result["small"]["ratio"], result["large"]["ratio"]) > 0


def summarize_turns(name: str, growths: list[float], floor_seconds: float = 1.0) -> dict[str, Any]:
    """Return the result of a case whose large size costs each of ``growths`` times the small one in one turn."""
    return timing.summarize(interfaces.CASES[name], 10, [[(2.0, 1.0), (2 * x, floor_seconds)] for x in growths])


@pytest.mark.parametrize(
    ("name", "growths", "is_excessive"),
    [
        ("is-alive", [2.5], False),
        ("is-alive", [5], True),
        ("is-alive", [1, 50, 1], False),
        ("is-alive", [9, 1, 9], True),
        ("members", [25], False),
        ("members", [50], True),
        ("memory-cluster", [250], False),
        ("memory-cluster", [500], True),
    ],
)
def test_cost_may_grow_only_a_little_faster_than_its_job(name: str, growths: list[float], is_excessive: bool) -> None:
    assert timing.has_excessive_growth(summarize_turns(name, growths)) is is_excessive


@pytest.mark.parametrize(("growth", "status"), [(1, 0), (10, 1)])
def test_interfaces_are_sorted_by_ratio_and_excessive_growth_fails(
    growth: float, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    results = {"is-alive": summarize_turns("is-alive", [growth]), "members": summarize_turns("members", [10], 0.5)}
    monkeypatch.setattr(interfaces, "call_isolated", lambda _function, name, *_: results[name])
    monkeypatch.setattr(sys, "argv", ["interfaces", "is-alive", "members", "--json"])
    assert interfaces.main() == status
    output, log = capsys.readouterr()
    ratios = [(case["name"], case["large"]["ratio"]) for case in json.loads(output)["cases"]]
    assert ratios == [("members", 40), ("is-alive", 2 * growth)]
    assert log.count("is-alive failed") == status


@pytest.mark.soak
def test_phi_and_tree_are_timed() -> None:
    cases = run_benchmark("algorithms", "-k", "phi or build_tree")["cases"]
    assert [case["microseconds"] > 0 for case in cases] == [True] * 2


def test_repair_streams_only_differing_rows() -> None:
    result = run_benchmark("repair", "--rows", "2000", "--differences", "0,20", "--write-rounds", "1")
    assert [repair["rows_moved"] for repair in result["repairs"]] == [0, 20, 20]
    for repair in result["repairs"]:
        assert repair["equal"]
        assert repair["find_bytes"] < repair["wire_bytes"] < repair["find_bytes"] + 3_000
    assert result["repairs"][0]["find_bytes"] < 155
    assert result["write_latency"]["disk"]["repair"]["writes"] > 0


def test_ring_is_repaired_within_its_budget_of_scans_and_bytes() -> None:
    async def measure() -> list[dict[str, Any]]:
        async with ring_repair.start_ring(12) as ring:
            costs = []
            for row_count, difference_count in (6_000, 0), (60_000, 0), (60_000, 100):
                ring.grow(row_count)
                costs.append(await ring.measure(difference_count, primary_only=False))
            return costs

    small, large, unequal = asyncio.run(measure())
    assert small["scans"] == large["scans"] == 12
    assert large["bytes"] < 1.1 * small["bytes"]
    assert unequal["scans"] <= 24
    assert large["bytes"] < unequal["bytes"] <= 300_000


@pytest.mark.soak
def test_repair_of_a_ring_is_compared_with_primary_ranges() -> None:
    cases = run_benchmark("ring_repair", "--nodes=4", "--rows=500", "--differences=10")["cases"]
    assert [case["one_repair"]["scans"] < case["primary_ranges"]["scans"] for case in cases] == [True] * 3


def test_equal_shards_are_repaired_without_reading_rows() -> None:
    *equal_cases, unequal = run_benchmark("sharded_repair", "--rows", "500")["cases"]
    assert [(case["rows_read"], case["round_trips_per_peer"]) for case in equal_cases] == [(0, 2)] * 2
    assert unequal["rows_read"] > 0


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
@pytest.mark.soak
def test_node_that_missed_writes_receives_its_share_of_them() -> None:
    (case,) = run_benchmark("missed_writes", "--nodes=4", "--rows=200", "--writes=50")["cases"]
    assert 0 < case["rows_missed"] == case["rows_streamed"] < 50
    assert case["bytes"] > 100 * case["rows_streamed"], "the values"
    assert min(case["round_trips"], case["cpu_seconds"], case["seconds"]) > 0


def test_growing_from_three_to_six_nodes_streams_few_extra_rows() -> None:
    (case,) = run_benchmark("sharded_join", "--cases", "1", "--sets", "5")["cases"]
    # The nodes poll, so a busy machine adds calls. The tests of ShardedNode limit their number in virtual time.
    assert case["calls"] > 0
    assert 1 <= case["ratio"] <= 1.2


def test_no_node_owns_much_more_than_its_share() -> None:
    cases = run_benchmark("sharded_balance", "--nodes", "6,24", "--sets", "5")["cases"]
    assert [1 <= case["highest_max"] <= 1.3 for case in cases] == [True, True]


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
@pytest.mark.soak
def test_empty_shard_replica_is_filled_and_restarted() -> None:
    result = run_benchmark("sharded_fill", "--rows", "2000")
    assert min(result["rows_per_second"], result["peak_mb"], result["restart_seconds"], result["put_ms"]) > 0


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
@pytest.mark.soak
def test_sharded_store_on_sqlite_is_compared_with_a_scan_and_with_kvstore() -> None:
    result = run_benchmark("sharded_database", "--rows=20000", "--runs=1", "--puts=10")
    assert min(result["bytes_per_row"], result["start_ratio"], result["put_ratio"], result["database_ms"]) > 0


def test_rumours_are_faster_than_digests() -> None:
    rumours = run_virtual(spread.measure(12, 3))[0]
    with imitate_cassandra("Cassandra-style"):
        digests = run_virtual(spread.measure(12, 3, **spread.VARIANTS["Cassandra-style"]))[0]
    assert max(rumours) < 0.2 < min(digests) < 10


def test_fanout_of_two_takes_at_most_two_thirds_of_the_rounds() -> None:
    async def measure_rounds(fanout: int) -> float:
        async with spread.CountingCluster(fanout=fanout) as cluster:
            await cluster.start(50)
            return float((await cluster.measure_key("LOAD", 5))["rounds"])

    assert run_virtual(measure_rounds(2)) <= 2 / 3 * run_virtual(measure_rounds(1))


@pytest.mark.soak
def test_spread_compares_the_methods_and_draws_both_plots(tmp_path: Path) -> None:
    cases = run_benchmark("spread", "--members=10", f"--plots={tmp_path}")["cases"]
    one, two, four, rumour = (case["rounds"] for case in cases)
    assert one > two > four > rumour > 0
    assert all(1 < case["messages_per_member"] < 20 for case in cases)
    assert "log2 N" in (tmp_path / "spread-rounds.svg").read_text()
    assert "fanout 4" in (tmp_path / "spread-informed.svg").read_text()


def test_crash_is_detected_and_paused_members_are_not_convicted() -> None:
    result = run_virtual(detection.measure(12, 1, 10.0, [0.0]))
    assert 2 < result["seconds"][0] < 6
    assert (result["pauses"], result["healthy_convicted"]) == (11, 0)


def test_survivors_detect_a_correlated_failure() -> None:
    seconds, convicted = run_virtual(detection.measure_correlated(12, 0.5, 1))
    assert 2 < seconds < 30
    assert convicted == 0


@pytest.mark.soak
def test_most_gossip_of_three_data_centers_crosses_the_wan() -> None:
    idle, changing = run_virtual(data_centers.measure_traffic(2)).values()
    assert 50 < idle["wan_percent"] < 100
    assert 0 < idle["wan_bytes_per_second"] < changing["wan_bytes_per_second"]


@pytest.mark.parametrize("is_lost", [False, True])
def test_outage_of_a_data_center_spares_the_others(is_lost: bool) -> None:
    result = run_virtual(data_centers.measure_outage(2, 0, is_lost=is_lost))
    assert 2 < result["known_seconds"] < 30
    assert (result["convicted_in_own_center"], result["other_jobs_no_leader_seconds"]) == (0, 0)
    assert result["own_job_no_leader_seconds"] == (pytest.approx(65, abs=5) if is_lost else 0)
    assert max(result["cluster_job_no_leader_seconds"], result["heal_seconds"]) < 30


@pytest.mark.soak
def test_only_gossiper_learns_a_recurring_pause() -> None:
    result = run_benchmark("detector_quality", "--hours=0.1", "--record-seconds=1", "--member-minutes=4")
    punctual, pausing = (list(trace["detectors"].values()) for trace in result["traces"][:2])
    assert [quality["mistakes"] for quality in punctual] == [0, 0, 0, 0]
    assert [quality["mistakes"] for quality in pausing] == [2, 6, 6, 0]
    assert [quality["detection_seconds"] for quality in punctual] == pytest.approx([3.8, 3.8, 4.0, 18.2], abs=0.2)
    assert sum(result["recorded_gaps"]) >= 0.99
    assert result["equal_mistakes"]["6 s pause every minute"]["mistakes"] == 2
    steady, stalling = result["members"].values()
    assert 0 == steady["convictions"] < stalling["convictions"] <= 3
    assert steady["detection_seconds"] < stalling["detection_seconds"] <= 12


def test_peers_are_tuned_to_the_mistakes_of_gossiper() -> None:
    traces = {"short pauses": [1.0, 2.0, 3.0], "long pauses": [1.0, 5.0, 7.0]}
    defaults = {title: {"mistakes": 1, "detection_seconds": 9.0} for title in traces}
    cases = detector_quality.compare_at_equal_mistakes(traces, defaults)
    # Each trace may exceed its own timeout once, or both together may exceed a common one twice.
    short, long, *common = (
        detector_quality.compute_quality(traces[title], timeout)["detection_seconds"]
        for title, timeout in [("short pauses", 2.0), ("long pauses", 5.0), ("short pauses", 3.0), ("long pauses", 3.0)]
    )
    expected = {"short pauses": short, "long pauses": long}
    expected |= {detector_quality.OWN_SETTINGS: (short + long) / 2, detector_quality.ONE_SETTING: sum(common) / 2}
    seconds = {title: case["detection_seconds"]["fixed timeout"] for title, case in cases.items()}
    assert seconds == pytest.approx(expected, abs=0.015)
    assert [case["mistakes"] for case in cases.values()] == [1, 1, 2, 2]


def test_window_of_a_peer_keeps_the_last_thousand_gaps() -> None:
    gaps = [float(number % 7 + number // 500) for number in range(1500)]
    window = detector_quality.Window(*gaps)
    expected = statistics.mean(gaps[-1000:]), statistics.pstdev(gaps[-1000:])
    assert (window.mean, window.deviation) == pytest.approx(expected)


def test_crash_during_a_wrong_suspicion_is_detected_immediately() -> None:
    quality = detector_quality.compute_quality([2.0, 8.0], 4.0)
    assert quality == {"mistakes": 1, "mistakes_per_hour": 360, "detection_seconds": (2 * 3 + 4 * 2 + 4 * 0) / 10}


@pytest.mark.soak
def test_cold_start_counts_requests_connections_and_heartbeats() -> None:
    result = run_benchmark("cold_start", "--nodes", "12", "--changes", "2", "--crashes", "1")
    assert 1 <= result["connections_mean"] <= result["requests_mean"] <= result["requests_max"]
    assert 2 <= result["open_connections_max"] <= 16
    assert result["bytes_per_second"] > result["bytes_per_second_by_method"]["watch"] > 0
    assert 0 < result["change_median_seconds"] < 1 < result["dead_host_median_seconds"]
    assert result["healthy_convicted"] == 0


def test_member_joins_a_large_table_and_keeps_exchanging() -> None:
    (case,) = run_benchmark("large_table", "--endpoints", "300")["cases"]
    assert case["idle_bytes_per_second"] / case["idle_exchanges_per_second"] < 150
    assert min(case.values()) > 0


@pytest.mark.parametrize("has_secret", [False, True])
@pytest.mark.soak
def test_real_processes_distinguish_failed_from_blocked_members(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_secret: bool
) -> None:
    monkeypatch.setattr(processes, "QUIET_SECONDS", 0.5)
    monkeypatch.setattr(processes, "IDLE_SECONDS", 1.0)
    skipped = ["small", "overload", *(["failures"] if has_secret else [])]
    options = processes.parse_options(
        ["--nodes=6", "--block-seconds=6", "--spacing-seconds=0", f"--log-dir={tmp_path}", "--skip", *skipped]
    )
    result = processes.measure("gossiper", options, has_secret=has_secret)
    assert result["start_after_imports_seconds"] < result["start_seconds"] < math.inf
    assert min(result["idle_cpu_percent"], result["idle_packets_per_second"], *result["connections"]) > 0
    assert result["idle_ip_bytes_per_second"] >= 40 * result["idle_packets_per_second"], "the headers of IP and TCP"
    assert result["healthy_convicted"] == 0
    assert len(list(tmp_path.glob("*/*.log"))) == 6
    if not has_secret:
        assert max(*result["kill_seconds"], *result["stopped_host_seconds"]) < process_cluster.DETECTION_SECONDS_MAX
        assert result["blocked"] == 2


@pytest.mark.parametrize(
    ("rates", "seconds"),
    [([1.0] * 60, 0), ([9.0] * 20 + [1.0] * 40, 20), ([1.0] * 30 + [9.0] + [1.0] * 29, 31), ([2.0] * 60, math.inf)],
)
def test_recovery_ends_with_the_last_high_packet_rate(rates: list[float], seconds: float) -> None:
    assert processes.find_recovery_seconds(rates, 1.0) == seconds


@pytest.mark.skipif(sys.platform != "linux", reason="requires Linux")
def test_cpu_time_is_read_more_precisely_than_clock_ticks() -> None:
    assert time.process_time() <= read_cpu_seconds([os.getpid()]) <= time.process_time()


def test_peer_benchmarks_are_skipped_if_tools_are_missing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("shutil.which", lambda _tool: None)
    cases = exchange.measure([10], 1, [CASSANDRA, CHITCHAT, MEMBERLIST])
    assert {case["peer"] for case in cases} == set(MODES)
    assert re.search(r"chitchat.*skipped.*cargo", capsys.readouterr().err)
    print_result({}, exchange.format_result(cases), as_json=False)
    assert re.search(r"Skipped: Cassandra.*chitchat.*memberlist", capsys.readouterr().out)
