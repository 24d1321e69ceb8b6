"""The explanation says what happened: every way to be UP or DOWN, in a cluster of engines in virtual time."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace

import pytest
from engine_cluster import Cluster

from gossiper.core.effects import (
    AssassinateRequested,
    LeaveRequested,
    RemoveRequested,
    RequestReceived,
    ShutdownRequested,
    TimerDue,
)
from gossiper.core.liveness.monitors import MonitorPolicy
from gossiper.core.messages import EchoRequest, EndpointState, GossipDigestAck2, Liveness, Opinion, Sender
from gossiper.core.quarantine import SavedPeer
from gossiper.explain.collector import add_remote_results, explain, resolve_endpoint
from gossiper.explain.explanation import Explanation, ProbeResult, Reason
from gossiper.explain.recorder import ENDPOINTS_MAX, RECORDS_MAX, History, HistoryRecord
from gossiper.explain.text import WIDTH, WIDTH_MIN, format_duration, format_explanation, format_sparkline
from gossiper.member.reports import build_failure_detector_report
from gossiper.testing import MemoryCluster, RunVirtual

pytest_plugins = ["gossiper.testing.plugin"]

A, B, C, D, E = (f"10.0.0.{number}:7000" for number in range(5))


def settled(size: int = 5, *, monitors: int = 5, majority: bool = False) -> Cluster:
    cluster = Cluster(size, monitor_policy=MonitorPolicy(count=monitors, majority=majority))
    cluster.run(30)
    return cluster


def why(cluster: Cluster, endpoint: str = C, observer: str = A) -> Explanation:
    return explain(cluster.engines[observer], cluster.recorders[observer], endpoint, cluster.now)


def verdict(explanation: Explanation) -> str:
    """What is the case and what to do, once the whole text was seen to fit and to say the same in every width."""
    texts = {width: format_explanation(explanation, width) for width in (WIDTH_MIN, 80, WIDTH)}
    assert all(len(line) <= width for width, text in texts.items() for line in text.splitlines())
    words = {" ".join(re.sub(r"(?m)^.*full block: .*$", "", text).split()) for text in texts.values()}
    assert len(words) == 1
    return texts[WIDTH].partition("\n\n")[0].partition("\nTo remove")[0].replace("\n", " ")


def slots(explanation: Explanation) -> dict[str, str]:
    """The rows of the text by their labels; a value that goes on in the next lines as one."""
    text = re.sub(r"\n {10,}", " ", format_explanation(explanation))
    return {label.strip(): value for label, value in re.findall(r"(?m)^  (.{15}) : (.*)$", text)}


# -- verdicts ----------------------------------------------------------------------------------------------------------


def crashed(cluster: Cluster) -> None:
    del cluster.engines[C]
    cluster.run(7)


def killed(cluster: Cluster) -> None:
    cluster.kill(C)
    cluster.run(3)


def stopped(cluster: Cluster) -> None:
    cluster.do(C, ShutdownRequested())
    cluster.run(3)


def left(cluster: Cluster) -> None:
    cluster.do(C, LeaveRequested())
    cluster.run(3)


def removed(cluster: Cluster) -> None:
    crashed(cluster)
    cluster.do(B, RemoveRequested(f"host-{C}"))
    cluster.run(3)


def assassinated(cluster: Cluster) -> None:
    crashed(cluster)
    cluster.do(B, AssassinateRequested(C, force=True))
    cluster.run(3)


def forgotten(cluster: Cluster) -> None:
    assassinated(cluster)
    cluster.time += 4 * 86_400
    cluster.run(2)


def replaced(cluster: Cluster) -> None:
    crashed(cluster)
    cluster.add("10.0.0.9:7000", host_id=f"host-{C}")
    cluster.run(3)


def unreachable_from_here(cluster: Cluster) -> None:
    cluster.cut |= {(A, C), (C, A)}
    cluster.run(20)


@pytest.mark.parametrize(
    ("happens", "reason", "said", "may_be_removed"),
    [
        (lambda _: None, Reason.ANSWERS, r"is UP: it replied to this node 0\.\d s ago\.", False),
        (
            unreachable_from_here,
            Reason.ANSWERS,
            r"is UP, but does not reply to this node, although \S+ receives its heartbeats\. Check the network .*",
            False,
        ),
        (
            crashed,
            Reason.CONVICTED,
            r"is DOWN: it is not responding\. .*",
            True,
        ),
        (killed, Reason.CONVICTED, r"is DOWN: it is not running: connection refused\. Start it again\.", True),
        (stopped, Reason.SHUT_DOWN, r"is DOWN: it was shut down\. Start it again\.", True),
        (left, Reason.LEFT, r"has LEFT the cluster permanently\. .*--rejoin.*", False),
        (removed, Reason.REMOVED, f"was REMOVED from the cluster by an operator on {B}. .*--rejoin.*", False),
        (assassinated, Reason.REMOVED, f"was REMOVED from the cluster by an operator on {B}. .*--rejoin.*", False),
        (forgotten, Reason.FORGOTTEN, r"is no longer a member: it has left or was removed\.", False),
        (replaced, Reason.FORGOTTEN, r"is no longer a member: 10.0.0.9:7000 has replaced it\.", False),
    ],
)
def test_the_verdict_and_what_to_do(
    happens: Callable[[Cluster], None], reason: Reason, said: str, may_be_removed: bool
) -> None:
    cluster = settled()
    happens(cluster)
    explanation = why(cluster)
    assert explanation.reason is reason
    assert re.fullmatch(f"{re.escape(C)} {said}", verdict(explanation))
    assert (
        f"\nTo remove it permanently: nodetool removenode host-{C}\n" in format_explanation(explanation)
    ) is may_be_removed


def test_a_node_that_nobody_answers_blames_itself() -> None:
    """And does not offer to remove healthy ones."""
    cluster = settled()
    crashed(cluster)
    explanation = add_remote_results(
        why(cluster), ProbeResult(answered=False, reason="deadline"), (Opinion(B), Opinion(D))
    )
    assert "isolated" in verdict(explanation)
    assert "removenode" not in format_explanation(explanation)


def test_a_crash_from_the_first_silence_to_the_conviction() -> None:
    cluster = settled()
    del cluster.engines[C]
    cluster.run(3)
    assert re.search(r"is UP, but silent for [23]\.\d s\.", verdict(why(cluster)))
    cluster.run(3)
    explanation = why(cluster)
    assert len(explanation.convicted_by) >= 3
    curve = explanation.level.silence_curve if explanation.level else ()
    cluster.run(130)
    later = why(cluster)
    assert later.level is not None
    assert later.level.silence_curve == curve, "it stays as it was at the conviction"
    assert later.since_seconds == pytest.approx(130, abs=2)
    report = build_failure_detector_report(cluster.engines[A], cluster.recorders[A], cluster.now)
    levels = {endpoint.endpoint: endpoint for endpoint in report.endpoints}
    assert levels[C].phi > report.phi_threshold > levels[B].phi


def test_a_bad_link_to_a_healthy_node() -> None:
    cluster = settled()
    cluster.cut.add((C, A))
    cluster.run(20)
    explanation = why(cluster)
    assert explanation.direct_age_seconds is not None
    assert explanation.direct_age_seconds > 19
    assert "replies to 10.0.0." in slots(explanation)["No reply"]
    assert not explanation.suspected_by
    answering = replace(explanation, asked=ProbeResult(answered=True))
    assert "is UP, but does not always reply in time." in verdict(answering)
    assert "it replied to this node" in verdict(why(cluster, observer=B))


def test_a_suspect_that_too_few_monitors_suspect_and_a_sign_of_life_that_refutes_it() -> None:
    cluster = settled(majority=True)
    cluster.cut |= {(other, A) for other in cluster.engines}
    cluster.run(36)
    explanation = why(cluster)
    assert explanation.liveness is Liveness.SUSPECT, "on the smaller side of a partition no node is convicted"
    assert "is SUSPECT: it is not responding, but too few nodes confirm that" in verdict(explanation)
    assert explanation.suspected_by == (A,)
    assert explanation.health is not None
    assert explanation.health.patience_factor > 1
    assert slots(explanation)["This node"].endswith("4 of 4 monitored endpoints did not answer")
    cluster.cut = {(C, A)}
    cluster.run(3)
    refuted = [change for change in why(cluster).changes if change.what == "trusted"]
    assert refuted[0].peers[0] in {B, D, E}


def test_an_observer_that_is_no_monitor_says_why_its_phi_is_low() -> None:
    cluster = settled(4)  # everybody monitors everybody
    for number in range(4, 12):
        cluster.add(f"10.0.0.{number}:7000")
    cluster.run(20)
    monitors = why(cluster).monitors
    observers = cluster.engines.keys() - {*monitors, C}
    assert observers & {A, B, D}, "one that was a monitor before the others came"
    del cluster.engines[C]
    cluster.run(6)
    for observer in observers:
        explanation = why(cluster, observer=observer)
        assert explanation.reason is Reason.CONVICTED
        assert set(explanation.convicted_by) <= set(monitors)
        assert re.search(r"this node would wait for (1[89]|2\d) s$", slots(explanation)["Phi"])


def test_an_observer_that_stood_still_says_so() -> None:
    cluster = settled()
    sleeper, timers = cluster.engines.pop(A), [timer for timer in cluster.timers if timer[1] == A]
    cluster.timers = [timer for timer in cluster.timers if timer[1] != A]
    cluster.run(30)
    cluster.engines[A] = sleeper
    cluster.timers += timers
    cluster.do(A, TimerDue())
    explanation = why(cluster)
    assert explanation.liveness is Liveness.ALIVE
    assert re.fullmatch(r"was paused for (29|30) s, until just now", slots(explanation)["This node"])
    assert explanation.level is not None
    assert explanation.level.silence_seconds < 1, "silence is counted from then on"


def test_a_heartbeat_that_was_held_up_makes_no_node_alive() -> None:
    cluster = settled()
    gone = cluster.engines.pop(C)
    cluster.run(16)
    state = EndpointState(C, gone.generation, 1000, gone.heartbeat + 1, gone.local.states_version, 0)
    sender = Sender("test", 1, B, cluster.engines[B].generation)
    cluster.do(A, RequestReceived(GossipDigestAck2(sender, (state,))))
    explanation = why(cluster)
    assert explanation.liveness is Liveness.DOWN
    assert re.fullmatch(rf"just now from {B}, 1[3-6] s late", slots(explanation)["Last heartbeat"])


def test_an_endpoint_that_comes_and_goes_has_a_history() -> None:
    cluster = settled()
    links = {(C, other) for other in cluster.engines} | {(other, C) for other in cluster.engines}
    for _ in range(3):
        cluster.cut |= links
        cluster.run(8)
        cluster.cut.clear()
        cluster.run(8)
    explanation = why(cluster)
    assert explanation.liveness is Liveness.ALIVE
    assert [change.what for change in explanation.changes].count("dead") == 3
    assert explanation.level is not None
    assert max(explanation.level.silence_curve) > 5, "the gaps can be seen"


def test_a_link_that_stays_dead_when_a_partition_ends() -> None:
    cluster = settled()
    cluster.cut = {link for other in cluster.engines for link in ((C, other), (other, C))}
    cluster.run(8)
    cluster.cut = {(A, C), (C, A)}
    cluster.run(8)
    assert why(cluster, observer=B).liveness is Liveness.ALIVE
    assert re.search(
        r"is DOWN: it does not reply to this node, although \S+ receives its heartbeats\.", verdict(why(cluster))
    )


def test_without_monitors_this_node_convicts_alone() -> None:
    cluster = settled(3, monitors=0)
    assert "is UP: its last heartbeat" in verdict(why(cluster))
    del cluster.engines[C]
    cluster.run(30)
    assert "is DOWN: it is not responding." in verdict(why(cluster))


def test_endpoints_that_have_never_answered() -> None:
    cluster = Cluster(2, monitor_policy=MonitorPolicy())
    cluster.lost.add(EchoRequest)
    cluster.run(3)
    assert why(cluster, B).reason is Reason.UNCONFIRMED
    assert "is not confirmed" in verdict(why(cluster, B))
    del cluster.engines[B]
    cluster.run(30)
    assert why(cluster, B).reason is Reason.NEVER_ANSWERED
    cluster.add(C, values={"STATUS": "hibernate,true"})
    cluster.run(3)
    assert why(cluster).reason is Reason.HIBERNATES


def test_endpoints_known_from_disk_only_and_unknown_ones() -> None:
    cluster = Cluster(0)
    peer = SavedPeer(C, "host-c", "dc1", "r1", 1_600_000_000, int(cluster.now.wall))
    cluster.add(A, saved_peers=(peer,), monitor_policy=MonitorPolicy())
    cluster.run(3)
    explanation = why(cluster)
    assert explanation.reason is Reason.ONLY_ON_DISK
    assert (explanation.host_id, explanation.generation) == ("host-c", 1_600_000_000)
    assert resolve_endpoint(cluster.engines[A], "host-c") == C
    unknown = why(cluster, "10.0.0.22:7000")
    assert verdict(unknown).startswith("10.0.0.22:7000 is UNKNOWN: ")
    assert unknown.liveness is None


def test_this_node_itself_and_a_node_whose_gossip_is_off() -> None:
    cluster = settled()
    opinions = (Opinion(B, Liveness.ALIVE, 5, 7), Opinion(D, Liveness.DOWN, 5, 7))
    assert verdict(why(cluster, A)) == f"{A} is this node and is UP."
    assert "1 of 2 other nodes see it as DOWN" in verdict(replace(why(cluster, A), opinions=opinions))
    cluster.do(A, ShutdownRequested())
    cluster.run(10)
    assert f"{A} is this node. Its gossip is disabled" in verdict(why(cluster, A))
    said = f"{C} was UP 10 s ago, when gossip was disabled"
    assert said in verdict(why(cluster))


# -- other nodes -------------------------------------------------------------------------------------------------------


def test_what_other_nodes_say() -> None:
    opinions = (
        Opinion(B, Liveness.ALIVE, 5, 7, 0.4, 0.4, monitoring=True),
        Opinion(D, Liveness.ALIVE, 5, 7, 1.2, 300.0),
        Opinion(E, Liveness.DOWN, 5, 7, 30.0, 31.0),
        Opinion("10.0.0.5:7000", Liveness.UNKNOWN),
        Opinion("10.0.0.9:7000", Liveness.UNKNOWN, 5),
        Opinion("10.0.0.6:7000"),
    )
    text = slots(replace(why(settled()), opinions=opinions, asked=ProbeResult(False, "unavailable: refused")))
    assert text["Live probe"] == "no reply (unavailable: refused)"
    assert text["UP"] == f"{B} (last reply 0.4 s ago), {D} (last heartbeat 1.2 s ago)"
    assert text["DOWN"] == f"{E} (last reply 31 s ago)"
    assert text["never seen"] == "10.0.0.5:7000"
    assert text["forgotten"] == "10.0.0.9:7000"
    assert text["no reply"] == "10.0.0.6:7000"


def test_explaining_asks_the_endpoint_and_the_peers(run_virtual: RunVirtual, memory_cluster: MemoryCluster) -> None:
    async def scenario() -> None:
        first, second, third = [await memory_cluster.start_node(failure_detection="monitors") for _ in range(3)]
        await memory_cluster.converged()
        explanation = await first.explain(third.endpoint)
        assert explanation.asked == ProbeResult(answered=True)
        assert [(it.peer, it.liveness) for it in explanation.opinions] == [(second.endpoint, Liveness.ALIVE)]
        itself = await first.explain(first.endpoint)
        assert itself.asked is None
        assert [opinion.peer for opinion in itself.opinions] == [second.endpoint, third.endpoint]
        memory_cluster.network.hang(third.endpoint)
        for _ in range(12):
            explanation = await first.explain(third.endpoint, timeout_seconds=2.0)
            assert explanation.asked is not None
            assert not explanation.asked.answered
            assert {opinion.liveness for opinion in explanation.opinions} == {explanation.liveness}, "of one moment"
            await asyncio.sleep(0.3)
        assert (await first.explain("10.9.9.9")).reason is Reason.NEVER_HEARD_OF
        with pytest.raises(ValueError, match="host id"):
            await first.explain("a b")
        await first.disable_gossip()
        assert (await first.explain(second.endpoint)).asked == ProbeResult(answered=True), "the network is there"
        await first.stop()
        assert (await first.explain(second.endpoint)).asked is None

    run_virtual(scenario())


def test_a_node_whose_gossip_is_off_is_not_taken_for_one_that_was_stopped(
    run_virtual: RunVirtual, memory_cluster: MemoryCluster
) -> None:
    async def scenario() -> None:
        first, second = [await memory_cluster.start_node(failure_detection="monitors") for _ in range(2)]
        await memory_cluster.converged()
        await second.disable_gossip()
        await asyncio.sleep(16)
        explanation = await first.explain(second.endpoint)
        assert explanation.reason is Reason.GOSSIP_OFF
        assert "nodetool enablegossip" in verdict(explanation)
        await second.enable_gossip()
        await asyncio.sleep(2)
        itself = await second.explain(first.endpoint)
        assert itself.liveness is Liveness.ALIVE
        assert itself.health is not None
        assert itself.health.paused_seconds is None
        assert "paused" not in format_explanation(itself)
        assert second.metrics.value("gossiper_local_pauses_total") == 0
        assert (await first.explain(second.endpoint)).liveness is Liveness.ALIVE

    run_virtual(scenario())


@pytest.mark.parametrize("days", [2, -2])
def test_a_clock_that_jumps_changes_no_verdict_and_no_age(
    run_virtual: RunVirtual, memory_cluster: MemoryCluster, days: int
) -> None:
    async def scenario() -> None:
        first, second, third = [await memory_cluster.start_node(failure_detection="monitors") for _ in range(3)]
        await memory_cluster.converged()
        memory_cluster.clocks[first.endpoint].jump_wall(days * 86_400.0)
        await asyncio.sleep(20.0)
        for observer, endpoint in ((first, second.endpoint), (second, first.endpoint)):
            explanation = await observer.explain(endpoint)
            assert [change.what for change in explanation.changes] == ["alive"]
            assert explanation.since_seconds is not None
            assert 19 < explanation.since_seconds < 30
        await memory_cluster.kill(third)
        await asyncio.sleep(6.0)
        assert (await first.explain(third.endpoint)).reason is Reason.CONVICTED

    run_virtual(scenario())


# -- names and numbers -------------------------------------------------------------------------------------------------


def test_an_endpoint_can_be_named_in_three_ways() -> None:
    cluster = settled(3)
    cluster.add("10.0.0.2:7001")
    cluster.add("[::1]:7000")
    cluster.run(2)
    engine = cluster.engines[A]
    for name, endpoint in {
        "10.0.0.1": B,
        "::1": "[::1]:7000",
        f"host-{C}": C,
        "unknown.example": "unknown.example",
    }.items():
        assert resolve_endpoint(engine, name) == endpoint
    with pytest.raises(ValueError, match=r"10\.0\.0\.2 has 2 endpoints: 10\.0\.0\.2:7000, 10\.0\.0\.2:7001"):
        resolve_endpoint(engine, "10.0.0.2")
    with pytest.raises(ValueError, match="'a b' is not a valid"):
        resolve_endpoint(engine, "a b")


def test_durations_and_curves() -> None:
    words = [format_duration(seconds) for seconds in (0.04, 9.94, 9.96, 119, 121, 5_000, 7_200, 200_000)]
    assert words == ["0.0 s", "9.9 s", "10 s", "119 s", "2 min", "83 min", "2 h", "2 d"]
    assert format_sparkline([0, 4, 7.9, 8, 100, -1], 8) == "▁▄▇██▁"


def test_history_is_bounded_and_keeps_the_last_of_each_kind() -> None:
    history = History()
    history.add(A, HistoryRecord(0, "dead", "convicted"))
    for number in range(1, 100):
        history.add(A, HistoryRecord(number, "alive"))
    moments = history.get(A)
    assert len(moments) == RECORDS_MAX
    assert (moments[0].what, moments[-1].monotonic) == ("dead", 99)
    for number in range(ENDPOINTS_MAX):
        history.add(str(number), HistoryRecord(0, "alive"))
    assert not history.get(A)
