"""Tests for the voters, the answers and the requests of a poll, with an interval of 2 s."""

import itertools
import math

import pytest
from engine_cluster import WALL
from scripted_candidate import ROLE, Candidate
from scripted_peers import STRANGER, build_sender, build_state, list_peers

from gossiper.coordination.roles import Claim
from gossiper.core.model.effects import Publish
from gossiper.core.model.messages import Liveness, Opinion, Receipt, Reply, Request, ViewReply, ViewRequest

A, B, C, D = list_peers(4)


class Pollster(Candidate):
    """A candidate that starts its poll one second after it was created."""

    def __init__(self, size: int) -> None:
        self.replies: dict[str, Reply] = {}
        """The replies of the peers that do not give the common opinion."""
        super().__init__(size, interval_ms=2000)
        self.handle(Publish({"role": ROLE}, 0))

    def respond(self, peer: str, request: Request) -> Reply:
        if isinstance(request, ViewRequest) and peer in self.replies:
            return self.replies[peer]
        return super().respond(peer, request)

    def wait_for_claim(self, seconds_max: float = 5) -> float:
        return self.run_until(lambda: self.token, seconds_max)


@pytest.mark.parametrize(
    ("size", "supporter_count", "seconds"), [(1, 0, 1), (2, 0, math.inf), (3, 1, 1), (4, 1, math.inf)]
)
def test_candidate_needs_replies_from_half_of_the_members(size: int, supporter_count: int, seconds: float) -> None:
    node = Pollster(size)
    node.replies = dict.fromkeys(node.peers[supporter_count:], Receipt())
    assert node.wait_for_claim() == seconds


@pytest.mark.parametrize(("size", "does_lead"), [(1, True), (2, False), (3, True), (4, False)])
def test_leader_needs_half_of_the_members(size: int, does_lead: bool) -> None:
    node = Pollster(size)
    node.wait_for_claim()
    node.learn(node.peers[-1], role=ROLE)  # Otherwise no successor could be elected.
    since = node.seconds
    node.lose(*node.peers[(size - 1) // 2 :])
    node.run(5)
    assert (bool(node.token), not node.list_sends(ViewRequest, since)) == (does_lead, does_lead)


def test_leader_does_not_count_members_that_have_exited() -> None:
    node = Pollster(4)
    node.wait_for_claim()
    node.replies[A] = Receipt()
    node.refusing.add(B)
    node.lose(B, C, D)
    node.run(5)
    assert node.leadership.may_start_work(ROLE)


def test_member_whose_address_has_another_owner_is_no_voter() -> None:
    node = Pollster(2)
    node.replies = {A: Receipt(), B: ViewReply(build_sender(STRANGER), Opinion(STRANGER, Liveness.DOWN))}
    assert (node.wait_for_claim(), node.claim) == (1, Claim(node.token, node.token, 1))


def test_live_members_without_an_answer_are_asked_less_often_and_finally_left_out() -> None:
    node = Pollster(2)
    node.replies = {A: Receipt(), B: ViewReply(build_sender(B), None)}
    assert node.wait_for_claim(130) == 121
    times = [time for time, peer, _ in node.list_sends(ViewRequest) if peer == A]
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert gaps[:9] == pytest.approx([0.1, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 4, 4], rel=0.1)
    since = node.seconds
    node.run(10)
    assert not node.list_sends(ViewRequest, since + 1)


def test_members_that_are_down_count_until_the_end_of_the_grace_period() -> None:
    node = Pollster(2)
    node.lose(A, B)
    assert 120 <= node.wait_for_claim(130) <= 122


def test_grace_period_of_a_member_known_only_from_gossip_starts_at_its_conviction() -> None:
    node = Pollster(0)
    node.silent.update((A, B))
    for peer in (A, B):
        node.state.apply([build_state(peer, verdict=2, convicted_seconds=int(WALL) - 100, heartbeat=1)], STRANGER)
    assert node.wait_for_claim(30) == pytest.approx(21, abs=1.5)


def test_requests_are_limited_and_reach_every_voter_before_any_is_repeated() -> None:
    node = Pollster(40)
    node.silent.update(node.peers)
    node.run(2)
    assert len(node.list_sends(ViewRequest)) == 16
    node.run(4)
    assert {peer for _, peer, _ in node.list_sends(ViewRequest)[:40]} == set(node.peers)


def test_leader_in_a_minority_does_not_wait_for_the_conviction_of_a_silent_candidate() -> None:
    node = Pollster(6)
    node.wait_for_claim()
    *others, candidate = node.peers[1:]
    node.learn(candidate, role=ROLE)
    node.replies[candidate] = Receipt()  # It still answers probes, so it stays alive.
    node.lose(*others)
    node.run(5)
    assert (node.get_member(candidate).is_alive, node.token) == (True, 0)


def test_leader_in_a_minority_asks_the_candidates_first() -> None:
    node = Pollster(40)
    node.wait_for_claim()
    node.learn(node.peers[-1], role=ROLE)
    node.run(2)
    since = node.seconds
    node.lose(*node.peers)
    assert node.peers[-1] in [peer for _, peer, _ in node.list_sends(ViewRequest, since)][:16]
