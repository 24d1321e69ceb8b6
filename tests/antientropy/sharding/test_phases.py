"""Tests which replicas a phase calls and how it fails, with scripted replicas in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from sharded_nodes import fails_with

from antientropy.core.tokens import PARTITIONS
from antientropy.errors import StoreError
from antientropy.sharding.core.placement import partition_of
from antientropy.sharding.core.quorum import View
from antientropy.sharding.errors import Reason, RequestError
from antientropy.sharding.limits import SPECULATIVE_RETRY_SECONDS
from antientropy.sharding.phases import Phase, PhaseRunner, ViewChangedError, gather
from antientropy.sharding.replica import ReadOperation, Result, WriteOperation
from antientropy.sharding.v1 import cluster_pb2 as pb
from gossiper.testing import run

KEY, TIMEOUT_SECONDS = b"key", 5
READ = ReadOperation(kind=ReadOperation.KIND_ROWS, keys=[KEY])
WRITE = WriteOperation(rows={"keys": [KEY]})
DONE, OTHER_VIEW = Result(outcome=Result.OUTCOME_DONE), Result(outcome=Result.OUTCOME_OTHER_VIEW)


def build_view(writable: str, complete: str) -> View:
    return View.build(3, 3, dict.fromkeys(writable, 1), complete, cluster="test")


def fail(reason: Reason) -> Result:
    return Result(outcome=Result.OUTCOME_FAILED, reason=reason, detail="outage")


def now() -> float:
    return asyncio.get_running_loop().time()


class Cluster:
    """The ring, the peers and the transport of the member ``b``. Messages name a member by its capital letter."""

    host_id, rejection, is_removed, can_merge = "b", "", False, True

    def __init__(self) -> None:
        self.roster: Any = SimpleNamespace(created_at=1, find_lost_partitions=list)
        self.set_view("abc", "abc")
        self.down, self.called, self.merged, self.missed = "", "", "", ""
        self.delays: dict[str, float] = {}
        self.results: dict[str, Result] = {}
        self.on_merge: Callable[[], object] = list
        self.gossip: dict[str, Any] = {}
        self.runner = PhaseRunner(self, self, None, self, TIMEOUT_SECONDS, find_member=self.gossip.get)

    def set_view(self, writable: str, complete: str, owners: str = "abc") -> None:
        self.roster.views, self.roster.owners = [build_view(writable, complete)] * PARTITIONS, [owners] * PARTITIONS
        self.roster.endpoints = {name: name.upper() for name in writable + owners}
        self.roster.members = {name: SimpleNamespace(endpoint=name) for name in writable + owners}

    def is_member_alive(self, host_id: str) -> bool:
        return host_id not in self.down

    async def wait_for_change(self, timeout_seconds: float) -> None:
        await asyncio.sleep(timeout_seconds)

    async def exchange_with(self, host_ids: Iterable[str]) -> list[str]:
        self.merged += "".join(host_ids)
        self.on_merge()
        return list(host_ids) * self.can_merge

    def record_missed_write(self, host_id: str) -> None:
        self.missed += host_id

    def connect(self, endpoint: str, _service: object) -> SimpleNamespace:
        async def unary(method: str, request: Any, timeout_seconds: float) -> pb.OperationResults:
            assert (method == "Write", timeout_seconds) == (request.operations[0] == WRITE, TIMEOUT_SECONDS)
            self.called += endpoint
            await asyncio.sleep(self.delays.get(endpoint, 0))
            return pb.OperationResults(results=[self.results.get(endpoint, DONE)])

        return SimpleNamespace(unary=unary)

    def begin(self, operation: Any, seconds: float = TIMEOUT_SECONDS, *, is_local: bool = False) -> Phase:
        return Phase(self.roster.views[0], operation, now() + seconds, is_local)

    async def read(self, seconds: float = TIMEOUT_SECONDS, *, is_local: bool = False) -> str:
        return "".join(sorted(await self.runner.query(self.begin(READ, seconds, is_local=is_local))))

    async def write(self) -> None:
        phase = self.begin(WRITE)
        await self.runner.write(phase, await self.runner.wait_for_replicas(phase, phase.view.is_write_quorum))


def play(scenario: Callable[[Cluster], Awaitable[None]]) -> None:
    async def main() -> None:
        await scenario(cluster := Cluster())
        await cluster.runner.close()

    run(main(), limit_seconds=600)


def test_read_calls_this_member_and_the_next_and_a_local_read_only_this_one() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        assert (await cluster.read(), await cluster.read(is_local=True), cluster.called) == ("bc", "b", "bcb")
        cluster.set_view("abc", "ac")
        with fails_with("incomplete") as raised:
            await cluster.read(is_local=True)
        assert f"partition {partition_of(KEY)};" in str(raised.value)


def test_member_calls_its_own_replica_directly() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        replica = AsyncMock()
        replica.read.return_value = replica.write.return_value = pb.OperationResults(results=[DONE])
        cluster.runner = PhaseRunner(
            cluster, cluster, replica, cluster, TIMEOUT_SECONDS, find_member=cluster.gossip.get
        )
        await cluster.read()
        await cluster.write()
        calls = [(name, *request.operations) for name, (request,), _ in replica.method_calls]
        assert (calls, cluster.called) == ([("read", READ), ("write", WRITE)], "cac")


def test_bug_in_a_call_that_has_outlived_its_request_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.results["c"], cluster.delays["c"], cluster.on_merge = OTHER_VIEW, 1, Mock(side_effect=KeyError)
        await cluster.write()

    record = caplog.records[0]
    assert (record.name, record.exc_info[0]) == (PhaseRunner.__module__, KeyError)


def test_read_never_calls_a_replica_that_is_filling() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.set_view("abc", "ab")
        assert (await cluster.read(), cluster.called) == ("ab", "ba")


def test_invalid_reply_counts_as_a_failure_of_its_replica() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.results = dict.fromkeys("ac", Result())
        with pytest.raises(RequestError, match="A: invalid response"):
            await cluster.write()


def test_read_calls_a_spare_for_a_slow_replica_and_then_avoids_that_one() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.delays["c"], started_at = 1, now()
        assert (await cluster.read(), now() - started_at) == ("ab", pytest.approx(SPECULATIVE_RETRY_SECONDS))
        assert (await cluster.read(), now() - started_at) == ("ab", pytest.approx(SPECULATIVE_RETRY_SECONDS))


def test_read_calls_a_spare_for_a_failed_replica_immediately_and_causes_no_catch_up() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.results["c"], started_at = fail(Reason.STORAGE), now()
        assert (await cluster.read(), now(), cluster.missed) == ("ab", started_at, "")


@pytest.mark.parametrize("fault", ["down", "failure", "timeout", "removed"])
def test_replica_that_misses_a_write_catches_up(fault: str, caplog: pytest.LogCaptureFixture) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        match fault:
            case "down":
                cluster.down = "c"
            case "failure":
                cluster.results["c"] = fail(Reason.STORAGE)
            case "timeout":
                cluster.delays["c"] = 2 * TIMEOUT_SECONDS
            case _:
                del cluster.roster.members["c"]
        await cluster.write()
        await cluster.runner.close()
        assert cluster.missed == "c"

    assert [message.startswith("C missed a write") for message in caplog.messages] == [True] * (fault != "down")


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (Reason.STORAGE, Reason.STORAGE, "storage"),
        (Reason.STORAGE, Reason.TOO_OLD, "replica_failure"),
        (Reason.STOPPING, Reason.STOPPING, "replica_failure"),
    ],
)
def test_client_gets_a_reason_only_if_it_concerns_the_request_and_all_failures_share_it(
    first: Reason, second: Reason, expected: str
) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.results, cluster.delays["b"] = {"a": fail(first), "c": fail(second)}, 1
        with fails_with(expected) as raised:
            await cluster.write()
        assert "(A: outage; B: has not replied yet; C: outage)" in str(raised.value)


def test_phase_ends_at_its_deadline_and_a_late_one_calls_nobody() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        with pytest.raises(TimeoutError, match=r"only 0 of 3 live replicas responded in time$"):
            await cluster.read(seconds=0)
        assert cluster.called == ""
        cluster.delays, started_at = {"a": 9, "c": 9}, now()
        with pytest.raises(TimeoutError, match="A: has not replied yet; C: has not replied yet"):
            await cluster.read(seconds=1)
        assert now() - started_at == pytest.approx(1)


@pytest.mark.parametrize(("can_merge", "merged"), [(True, "ccc"), (False, "c")])
def test_replica_fails_if_merging_the_rosters_does_not_change_its_view(can_merge: bool, merged: str) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.results["c"], cluster.can_merge, cluster.down = OTHER_VIEW, can_merge, "a"
        with pytest.raises(RequestError, match="A: is down; C: has another roster"):
            await cluster.read()
        assert cluster.merged == merged


@pytest.mark.parametrize("has_quorum", [False, True])
def test_replica_with_a_newer_view_catches_up_only_if_the_write_is_not_repeated(
    has_quorum: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.results["c"], cluster.delays["c" if has_quorum else "a"] = OTHER_VIEW, 1
        cluster.on_merge = lambda: cluster.set_view("abcd", "abc")
        (outcome,) = await asyncio.gather(cluster.write(), return_exceptions=True)
        await cluster.runner.close()
        assert (isinstance(outcome, ViewChangedError), cluster.missed) == (not has_quorum, "c" * has_quorum)
        assert cluster.called.count("c") == 1

    assert caplog.messages == []


def test_failing_phase_asks_the_new_owners_that_have_not_failed_for_their_roster() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.set_view("abcd", "ab", owners="bcd")
        cluster.results = dict.fromkeys("ac", fail(Reason.STORAGE))
        cluster.on_merge = lambda: cluster.set_view("abcd", "abd")
        with pytest.raises(ViewChangedError):
            await cluster.write()
        assert cluster.merged == "d"


@pytest.mark.parametrize(("obstacle", "seconds"), [("none", 1.1), ("down", 0), ("lost", 0)])
def test_phase_waits_for_a_handoff_only_if_that_can_finish(obstacle: str, seconds: float) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.set_view("abc", "b")
        cluster.down, started_at = "a" * (obstacle == "down"), now()
        cluster.roster.find_lost_partitions = lambda: [partition_of(KEY)] * (obstacle == "lost")
        with fails_with("incomplete") as raised:
            await cluster.read(seconds=1.1)
        assert (now() - started_at, cluster.merged) == (pytest.approx(seconds), "" if seconds else "ac")
        assert "C: lacks rows" in str(raised.value)


@pytest.mark.parametrize(("reason", "advice"), [("store: is stale", "C reports: is stale"), ("loading", "status`")])
def test_phase_quotes_only_a_store_error_of_a_live_replica_that_lacks_rows(reason: str, advice: str) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.set_view("abc", "b")
        cluster.down = "a"
        for name, health_reason in {"a": "store: outdated", "b": "store: unrelated", "c": reason}.items():
            cluster.gossip[name] = SimpleNamespace(endpoint=name.upper(), health_reason=health_reason)
        with pytest.raises(RequestError, match=f"{advice}$"):
            await cluster.read()


def test_error_keeps_its_cause_if_a_roster_cannot_be_saved_and_names_a_removed_member_by_its_id() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.set_view("abc", "ab")
        cluster.down, cluster.on_merge = "a", Mock(side_effect=StoreError("full"))
        del cluster.roster.endpoints["a"]
        with pytest.raises(RequestError, match="a: is down"):
            await cluster.read()


def test_waiting_phase_starts_again_when_the_handoff_of_one_of_its_partitions_has_finished() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.set_view("abc", "b")
        change = cluster.roster.views.__setitem__, partition_of(KEY), build_view("abc", "abc")
        asyncio.get_running_loop().call_later(1, *change)
        deadline = now() + TIMEOUT_SECONDS
        with pytest.raises(ViewChangedError):
            await cluster.runner.query(cluster.begin(ReadOperation(kind=READ.kind, keys=[KEY, b"x"])))
        assert now() < deadline


@pytest.mark.parametrize(("created_at", "members"), [(0, "b"), (1, "b"), (0, "ab")])
def test_only_the_single_member_of_a_new_cluster_is_not_sent_to_the_status(created_at: int, members: str) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.set_view(members, members, members)
        cluster.roster.created_at, cluster.down = created_at, "a"
        with pytest.raises(RequestError, match="need 2 of 3, 1 alive") as raised:
            await cluster.write()
        assert raised.value.reason is Reason.NOT_ENOUGH_REPLICAS
        assert str(raised.value).endswith("see `nodetool status`") == ((created_at, members) != (0, "b"))


@pytest.mark.parametrize("attribute", ["is_removed", "rejection"])
def test_member_that_has_left_does_not_blame_the_replicas(attribute: str) -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.results, cluster.delays = dict.fromkeys("ac", fail(Reason.STORAGE)), {"a": 1}
        asyncio.get_running_loop().call_later(0.5, setattr, cluster, attribute, "yes")
        for _ in range(2):
            with fails_with("stopping"):
                await cluster.write()
        assert cluster.called == "abc"


def test_keys_are_grouped_again_until_all_are_done() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.roster.views[partition_of(KEY)], groups = build_view("abd", "abd"), []

        async def do_one(view: View, keys: list[bytes]) -> int:
            groups.append(("d" in view.writable, keys))
            if len(groups) == 1:
                raise ViewChangedError
            return 1

        await cluster.runner.run_by_view([KEY, b"x", b"y"], do_one)
        assert groups == [(True, [KEY]), (False, [b"x", b"y"]), (True, [KEY]), (False, [b"y"])]


def test_link_is_forgotten_once_its_member_is_gone_and_its_calls_have_ended() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        cluster.delays["c"] = 1
        await cluster.write()
        cluster.set_view("bde", "bde", "bde")
        await cluster.write()
        assert (sorted(cluster.runner._links), len(cluster.runner._calls)) == (list("bcde"), 1)


def test_gather_raises_only_after_all_have_finished() -> None:
    @play
    async def _(cluster: Cluster) -> None:
        slow = asyncio.ensure_future(asyncio.sleep(1))
        with pytest.raises(TimeoutError):
            await gather([cluster.read(seconds=0), slow])
        assert slow.done()
