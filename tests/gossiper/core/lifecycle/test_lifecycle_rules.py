"""Tests for the conditions and the waits of each phase of the local node, with an interval of 2 s."""

import math

import pytest
from state_driver import GENERATION, A, B, StateDriver

from gossiper.core.lifecycle.phases import LOCAL_ALONE_INTERVALS, Lifecycle, Phase, Progress
from gossiper.core.state.local import LocalEndpoint


class Node(StateDriver):
    def __init__(self) -> None:
        super().__init__()
        self.table.local.interval_ms = 2000
        self.local = LocalEndpoint(self.state, 2000)
        self.lifecycle = Lifecycle(self.state, self.local)

    def join(self, *, was_probed: bool = True) -> Node:
        self.add_member(A)
        if was_probed:
            self.local.record_probe(GENERATION)
        self.lifecycle.start(7.0, has_view=True)
        return self

    def wait_for(self, phase: Phase) -> float:
        """Return the seconds after which the timer leads to ``phase``, or infinity if it does not."""
        start = self.state.now.monotonic
        self.lifecycle.update()
        while self.lifecycle.phase is not phase:
            if self.lifecycle.timer.due == math.inf:
                return math.inf
            assert not self.lifecycle.timer.has_fired
            self.advance(self.lifecycle.timer.due - self.state.now.monotonic)
            self.lifecycle.update()
        return self.state.now.monotonic - start


def test_node_is_starting_and_unreachable_until_its_generation_starts() -> None:
    lifecycle = Node().lifecycle
    assert (lifecycle.is_starting, lifecycle.is_reachable) == (True, False)
    lifecycle.apply(Progress.CLUSTER_FOUND)
    assert not lifecycle.is_starting


@pytest.mark.parametrize(("seconds", "phase"), [(0, Phase.MEMBER), (7, Phase.ALONE)])
def test_founder_is_reachable_while_it_searches(seconds: int, phase: Phase) -> None:
    node = Node()
    node.lifecycle.start(seconds)
    assert (node.lifecycle.phase, node.lifecycle.is_reachable) == (phase, True)
    assert node.wait_for(Phase.MEMBER) == seconds


def test_founder_that_finds_a_peer_joins_it() -> None:
    node = Node()
    node.lifecycle.start(7.0)
    node.add_member(A)
    assert node.wait_for(Phase.JOINING) == 0


def test_node_joins_only_after_it_was_reached() -> None:
    node = Node().join(was_probed=False)
    node.lifecycle.record_exchange(is_complete=True)
    assert (node.lifecycle.is_reachable, node.wait_for(Phase.MEMBER)) == (False, math.inf)
    node.table.set_verdict(node.table.local, 1)
    assert node.wait_for(Phase.MEMBER) == 0


@pytest.mark.parametrize(
    ("exchanges", "seconds"), [([], math.inf), ([False], 600), ([True], 0), ([True, False], 0), ([False, True], 0)]
)
def test_node_waits_for_a_complete_exchange(exchanges: list[bool], seconds: float) -> None:
    node = Node().join()
    for is_complete in exchanges:
        node.lifecycle.record_exchange(is_complete=is_complete)
    assert node.wait_for(Phase.MEMBER) == seconds


def test_node_waits_briefly_for_the_state_of_a_former_peer() -> None:
    node = Node().join()
    node.restore_address(B)
    node.lifecycle.record_exchange(is_complete=True)
    assert node.wait_for(Phase.MEMBER) == 10


@pytest.mark.parametrize(("is_complete", "seconds"), [(True, 15), (False, 20)])
def test_node_without_live_peers_searches_longer_while_states_arrive(seconds: int, *, is_complete: bool) -> None:
    node = Node().join()
    node.mark_down(A)
    node.advance(5)
    node.lifecycle.record_exchange(is_complete=is_complete)
    assert node.wait_for(Phase.MEMBER) == seconds


@pytest.mark.parametrize(("verdict", "seconds"), [(0, 10), (1, math.inf), (2, 6)])
def test_member_is_isolated_while_live_peers_do_not_count_on_it(verdict: int, seconds: float) -> None:
    node = Node()
    node.lifecycle.start(0.0)
    node.add_member(A)
    node.table.set_verdict(node.table.local, verdict)
    assert (node.wait_for(Phase.ISOLATED), node.lifecycle.is_reachable) == (seconds, verdict == 1)
    node.mark_down(A)
    assert node.wait_for(Phase.MEMBER) == 0


def test_joining_node_is_reachable_until_its_conviction_stands() -> None:
    node = Node().join()
    node.table.set_verdict(node.table.local, 2)
    assert node.lifecycle.is_reachable
    assert (node.wait_for(Phase.MEMBER), node.lifecycle.is_reachable) == (math.inf, False)


def test_node_is_searching_until_it_has_joined_but_not_while_it_is_isolated() -> None:
    assert Node().lifecycle.is_searching
    node = Node().join()
    node.advance(100)
    assert node.lifecycle.is_searching
    node.lifecycle.record_exchange(is_complete=True)
    assert (node.wait_for(Phase.MEMBER), node.lifecycle.is_searching) == (0, False)
    node.table.set_verdict(node.table.local, 2)
    assert node.wait_for(Phase.ISOLATED) < math.inf
    assert not node.lifecycle.is_searching


@pytest.mark.parametrize(("seconds", "is_only_seed"), [(1, False), (0, True)])
def test_new_member_is_searching_until_others_had_time_to_find_it(seconds: int, *, is_only_seed: bool) -> None:
    node = Node()
    node.lifecycle.start(seconds, is_only_seed=is_only_seed)
    node.advance(2 * LOCAL_ALONE_INTERVALS - 1)
    assert (node.wait_for(Phase.MEMBER), node.lifecycle.is_searching) == (0, True)
    node.advance(1)
    assert not node.lifecycle.is_searching


def test_first_process_on_a_laptop_does_not_search() -> None:
    lifecycle = Node().lifecycle
    lifecycle.start(0.0)
    assert not lifecycle.is_searching
