"""Tests that real scenarios reach every row of the lifecycle's ``TRANSITIONS``, and what each phase allows."""

from collections.abc import Callable

import pytest
from engine_cluster import Cluster, make_monitored_cluster
from starting_node import StartingNode

from gossiper.core.lifecycle.phases import TRANSITIONS, Lifecycle, Phase, Progress
from gossiper.core.model.messages import EchoRequest, WatchRequest
from gossiper.core.model.versions import Now
from gossiper.engine import GossipEngine, NodeEffect, NodeEvent
from gossiper.errors import CONNECTION_REFUSED

SEED, NODE = "10.0.0.0:7000", "10.0.1.1:7000"


def join(cluster: Cluster) -> GossipEngine:
    node = StartingNode(cluster, NODE)
    node.search()
    return node.start(role="cron")


def found(cluster: Cluster) -> GossipEngine:
    """Start a seed whose calls are refused during its search."""
    node = StartingNode(cluster, NODE, seeds=(NODE, SEED))
    node.fail(SEED, CONNECTION_REFUSED)
    assert node.get_outcome() is not None
    return node.start(role="cron")


def lead_alone_behind_firewall(cluster: Cluster) -> None:
    """Let a node lead alone, and then find peers that do not reach it."""
    found(cluster)
    cluster.isolate(NODE)
    cluster.run(35)
    cluster.cut_links.clear()
    cluster.refused_links |= {(peer, NODE) for peer in cluster.engines}
    cluster.run(20)


def join_members(cluster: Cluster) -> None:
    join(cluster)


def join_members_that_vanish(cluster: Cluster) -> None:
    cluster.dropped_request_types |= {EchoRequest, WatchRequest}
    join(cluster)
    for endpoint in cluster.engines.keys() - {NODE}:
        cluster.kill(endpoint)
    cluster.run(30)


def find_members_late(cluster: Cluster) -> None:
    found(cluster)


def block_calls_to_member(cluster: Cluster) -> None:
    engine = join(cluster)
    cluster.run(10)
    cluster.refused_links |= {(peer, NODE) for peer in cluster.engines}
    cluster.streams = {link: stream for link, stream in cluster.streams.items() if link[1] != NODE}
    cluster.run(20)
    assert engine.state.table.local.is_convicted


S, A, J, M, I = Phase  # noqa: E741 - the initials keep each path on one line
#: Each scenario, and the phases that its node passes through once the network has healed.
SCENARIOS: dict[Callable[[Cluster], None], list[Phase]] = {
    join_members: [S, J, M],
    join_members_that_vanish: [S, J, M],
    find_members_late: [S, A, J, M],
    lead_alone_behind_firewall: [S, A, M, I, M],
    block_calls_to_member: [S, J, M, I, M],
}


@pytest.mark.slow
def test_scenarios_reach_every_transition_and_only_a_member_leads(monkeypatch: pytest.MonkeyPatch) -> None:
    rows: list[tuple[Phase, Progress]] = []
    apply, handle = Lifecycle.apply, GossipEngine.handle

    def record(self: Lifecycle, progress: Progress) -> None:
        if (self.phase, progress) in TRANSITIONS:
            rows.append((self.phase, progress))
        apply(self, progress)

    def check(self: GossipEngine, event: NodeEvent, now: Now) -> list[NodeEffect]:
        effects = handle(self, event, now)
        leader = self.leadership.leaders.get("cron")
        if leader is not None and leader.endpoint == self.config.endpoint:
            assert self.lifecycle.phase is Phase.MEMBER
            leading_scenarios.add(scenario)
        if self.lifecycle.phase in (Phase.SEARCHING, Phase.ISOLATED):
            assert not self.lifecycle.is_reachable
        return effects

    reached_rows: set[tuple[Phase, Progress]] = set()
    leading_scenarios: set[Callable[[Cluster], None]] = set()
    for scenario, phases in SCENARIOS.items():
        cluster = make_monitored_cluster(3)
        rows.clear()
        with monkeypatch.context() as patch:
            patch.setattr(Lifecycle, "apply", record)
            patch.setattr(GossipEngine, "handle", check)
            scenario(cluster)
            cluster.refused_links.clear()
            cluster.run(20)
        assert [S, *(TRANSITIONS[row] for row in rows)] == phases, scenario.__name__
        reached_rows.update(rows)
    assert reached_rows == TRANSITIONS.keys()
    assert leading_scenarios == SCENARIOS.keys()
