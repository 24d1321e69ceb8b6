"""Tests of a store that stops cleanly, and of one that returns, in virtual time."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from commands import run_nodetool
from replicated_dicts import HOUR, SlowStore, Store, attach_all, count_scans, fail, in_cluster, number_rows

from antientropy import AsyncReplicator, StoreError, TokenRange
from antientropy.replicator import handover, pushes
from antientropy.replicator.calls import TakeOverReply, request_take_over
from antientropy.scanned.spool import Spool
from gossiper import AsyncGossiper, GossipConfig, LifecycleError, UnreachableError
from gossiper.testing import MemoryCluster

ROWS = number_rows(30)
UNPUSHED = {"unpushed": (1, "v")}
WARNING = "no other store has taken over"


async def start(cluster: MemoryCluster, count: int, *, workers: int = 1, **settings: Any) -> list[SlowStore]:
    """Start equal stores, and wait until the repairs of their start are over."""
    stores = [SlowStore(ROWS, HOUR, name=f"db{number}" if workers > 1 else None) for number in range(count)]
    for store in stores * workers:
        store.replicator_type = partial(AsyncReplicator, **settings)
        await cluster.start_node(setup=store.attach)
    await asyncio.sleep(70)
    for store in stores:
        store.scanned_at.clear()
    return stores


async def time_stop(cluster: MemoryCluster, *members: AsyncGossiper) -> float:
    """Stop members together, and return the virtual time that this has taken."""
    started_at = asyncio.get_running_loop().time()
    await asyncio.gather(*map(cluster.stop, members))
    return asyncio.get_running_loop().time() - started_at


def test_equal_stores_hand_over_with_one_scan_each_and_no_repair(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, 3)
        assert await time_stop(cluster, stores[0].member) < 1
        await asyncio.sleep(70)
        assert (count_scans(stores), caplog.text) == (2, "")


@pytest.mark.parametrize("hand_over", [True, False])
def test_rows_that_were_taken_over_reach_every_store(hand_over: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *others = await start(cluster, 3, hand_over=hand_over)
        old.rows |= UNPUSHED
        await cluster.stop(old.member)
        assert sum("unpushed" in store.rows for store in others) == hand_over
        await asyncio.sleep(70)
        assert [store.rows == old.rows for store in others] == [hand_over] * 2


@pytest.mark.parametrize(("has_miss", "seconds"), [(False, 5), (True, 20)])
def test_slow_copy_ends_at_the_deadline_and_causes_a_repair(
    has_miss: bool, seconds: int, caplog: pytest.LogCaptureFixture
) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, second, third = await start(cluster, 3)
        if has_miss:
            second.merge = fail
            old.put("missed")
            await asyncio.sleep(4)
            second.merge = second.store_rows  # The push arrives during the stop, which must not shorten the wait.
        old.scan_seconds = 100
        assert seconds <= await time_stop(cluster, old.member) < seconds + 3
        assert caplog.text.count(WARNING) == 1
        third.rows |= UNPUSHED
        await asyncio.sleep(70)
        assert second.rows == third.rows


def test_warning_blames_the_deadline_if_the_only_successor_is_still_copying(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, crashed, _ = await start(cluster, 3)
        await cluster.kill(crashed.member)  # A write may have been missed, so the stop takes the longer limit.
        await asyncio.sleep(10)
        caplog.clear()
        old.scan_seconds = 100
        await cluster.stop(old.member)
        assert "shutdown_grace_seconds" in caplog.text


def test_stores_that_stop_together_hand_over_to_the_one_that_stays() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        last, *old = await start(cluster, 4)
        for number, store in enumerate(old):
            store.rows[f"unpushed{number}"], store.scan_seconds = (1, "v"), 0.5
        await time_stop(cluster, *(store.member for store in old))
        assert len(last.rows) == len(ROWS) + 3


def test_successor_that_starts_to_stop_refuses() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *others = await start(cluster, 3)
        old.rows, old.scan_seconds = ROWS | UNPUSHED, 1
        stop = asyncio.create_task(cluster.stop(old.member))
        await cluster.wait_until(lambda: bool(count_scans(others)))
        first, last = sorted(others, key=lambda store: not store.scanned_at)
        await asyncio.gather(stop, cluster.stop(first.member))
        assert last.rows == old.rows


def test_worker_hands_over_without_a_copy_and_workers_that_stop_together_share_one() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, other = await start(cluster, 2, workers=4)
        first, *rest = old.replicators
        old.rows, old.scan_seconds = ROWS | UNPUSHED, 0.2
        await cluster.stop(first)
        assert not count_scans([old, other])
        await time_stop(cluster, *rest)
        assert other.rows == old.rows
        assert len(old.scanned_at) <= 2


def test_keyspaces_hand_over_together() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = ([SlowStore(ROWS, HOUR, keyspace) for keyspace in "ab"] for _ in range(2))
        for stores in old, new:
            await cluster.start_node(setup=partial(attach_all, stores))
        await asyncio.sleep(70)
        for store in old:
            store.rows, store.scan_seconds = ROWS | UNPUSHED, 4
        assert await time_stop(cluster, old[0].member) < 5
        assert [store.rows for store in new] == [ROWS | UNPUSHED] * 2


def test_rows_that_overflow_the_queue_during_the_copy_are_copied_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pushes, "QUEUED_BYTES_MAX", 1_000)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = await start(cluster, 2)
        old.scan_seconds = 1
        stop = asyncio.create_task(cluster.stop(old.member))
        await cluster.wait_until(lambda: bool(old.scanned_at))
        for number in range(50):
            old.put(f"late{number}")
        await stop
        assert new.rows == old.rows


def test_steady_writer_does_not_prolong_the_stop(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = await start(cluster, 2)
        old.scan_seconds, new.merge_seconds = 0.5, 0.02
        stop = asyncio.create_task(time_stop(cluster, old.member))
        for version in range(2, 500):
            if not stop.done():
                with suppress(LifecycleError):  # The store has been copied.
                    old.put("key0", version)
                await asyncio.sleep(0.01)
        assert (await stop < 4, WARNING in caplog.text) == (True, False)


def test_rows_that_are_pushed_too_late_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = ([SlowStore(ROWS, HOUR, keyspace, name=name) for keyspace in "ab"] for name in ("old", "new"))
        for stores in old, new:
            await cluster.start_node(setup=partial(attach_all, stores))
        await asyncio.sleep(70)
        old[1].scan_seconds, new[0].merge_seconds = 3, 100
        asyncio.get_running_loop().call_later(2, old[0].put, "late")
        await cluster.stop(old[0].member)
        assert "abandons 1 row" in caplog.text


def test_member_that_is_stopping_confirms_no_push() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, writer = await start(cluster, 2)
        old.scan_seconds = 4
        stop = asyncio.create_task(cluster.stop(old.member))
        await cluster.wait_until(lambda: bool(old.scanned_at))
        with pytest.raises(TimeoutError):
            await writer.replicator.deliver([("late", 1, "v")], timeout_seconds=1)
        await stop


@pytest.mark.parametrize("has_pushed", [False, True])
def test_store_that_was_never_ready_hands_over_only_if_it_has_pushed(has_pushed: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (source,) = await start(cluster, 1)
        wrong = SlowStore(UNPUSHED, HOUR)
        wrong.scan_seconds = 2
        start_task = asyncio.create_task(cluster.start_node(setup=wrong.attach, wait=False))
        await cluster.wait_until(lambda: bool(wrong.scanned_at))
        if has_pushed:
            wrong.put("pushed")
        await wrong.member.stop()
        await asyncio.gather(start_task, asyncio.sleep(10), return_exceptions=True)
        assert ("unpushed" in source.rows) == has_pushed


@pytest.mark.parametrize("is_noticed", [True, False])
def test_store_that_was_never_ready_hands_over_a_delivered_row_whose_writer_has_crashed(is_noticed: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        writer, other = await start(cluster, 2)
        new = SlowStore({}, HOUR)
        new.scan_seconds, other.merge = 15, fail
        await cluster.start_node(setup=new.attach, wait=False)
        await cluster.wait_until(lambda: bool(new.scanned_at))
        await writer.replicator.deliver([("delivered", 1, "v")])
        endpoint = writer.member.endpoint
        cluster.partition(writer.member, [other.member, new.member])
        await cluster.kill(writer.member)
        if is_noticed:
            await cluster.wait_until(lambda: not new.member.is_alive(endpoint))
        new.scan_seconds, other.merge = 0, other.store_rows
        assert not new.is_ready()
        await cluster.stop(new.member)
        assert "delivered" in other.rows


@pytest.mark.parametrize("has_confirmed", [True, False])
def test_wrong_database_is_handed_over_only_for_a_confirmed_push_and_another_stores_crash(has_confirmed: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, third = await start(cluster, 2)
        wrong = SlowStore(UNPUSHED, HOUR, name="wrong")
        wrong.scan_seconds = 15
        first, second = [await cluster.start_node(setup=wrong.attach, wait=False) for _ in range(2)]
        await cluster.wait_until(lambda: first.is_alive(second.endpoint))
        if has_confirmed:
            await source.replicator.deliver([("key0", *ROWS["key0"])], stores=2)
        crashed = second if has_confirmed else third.member
        await cluster.kill(crashed)
        await cluster.wait_until(lambda: not first.is_alive(crashed.endpoint))
        wrong.scan_seconds = 0
        await time_stop(cluster, *{first, second} - {crashed})
        assert source.rows == ROWS


def test_failed_scan_is_tried_only_once(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *_ = await start(cluster, 4)
        old.scan = fail
        await cluster.stop(old.member)
        assert (len(old.scanned_at), WARNING in caplog.text) == (1, True)


def test_next_store_is_asked_if_one_rejects_the_rows(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *others = await start(cluster, 3)
        old.rows |= UNPUSHED
        failed: list[Store] = []

        def fail_on_first_store(store: Store, rows: Any) -> None:
            failed.append(store)
            (fail if store is failed[0] else store.store_rows)(rows)

        for store in others:
            store.merge = partial(fail_on_first_store, store)
        await cluster.stop(old.member)
        assert (sum(store.rows == old.rows for store in others), WARNING in caplog.text) == (1, False)


@pytest.mark.parametrize(("workers", "position"), [(1, 0), (1, 1), (2, 0)])
def test_store_whose_database_fails_for_a_moment_is_asked_again(workers: int, position: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *others = await start(cluster, 3, workers=workers)
        new, crashed = others[position], others[1 - position]  # In one of the cases, the crashed store is asked last.
        await asyncio.gather(*map(cluster.kill, crashed.replicators))
        old.rows, new.merge = ROWS | UNPUSHED, fail
        asyncio.get_running_loop().call_later(3, setattr, new, "merge", new.store_rows)
        await time_stop(cluster, *old.replicators)
        assert new.rows == old.rows


@pytest.mark.parametrize("scan_seconds", [0, 2.5])
def test_store_that_keeps_rejecting_is_named_and_delays_the_stop_only_briefly(
    scan_seconds: float, caplog: pytest.LogCaptureFixture
) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = await start(cluster, 2)
        old.rows, old.scan_seconds, new.merge = ROWS | UNPUSHED, scan_seconds, fail
        assert await time_stop(cluster, old.member) < 7
        assert f"{new.member.endpoint} reports" in caplog.text


def test_worker_that_hands_over_to_its_own_store_still_delivers_its_pushes() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, other = await start(cluster, 2, workers=2)
        other.merge_seconds = 0.6
        for number in range(3):  # Each of these rows fills a call.
            old.put(f"large{number}", value="v" * 300_000)
        await cluster.stop(old.member)
        assert (other.rows == old.rows, count_scans([old, other])) == (True, 0)


def test_successor_that_leaves_before_it_confirms_a_late_push_has_not_taken_over(
    caplog: pytest.LogCaptureFixture,
) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = await start(cluster, 2)
        old.scan_seconds, new.merge_seconds = 1, 100
        stop = asyncio.create_task(cluster.stop(old.member))
        await cluster.wait_until(lambda: bool(old.scanned_at))
        old.put("late")
        await asyncio.sleep(2)
        await new.member.leave()
        await stop
        assert WARNING in caplog.text


def test_last_store_does_not_wait_and_warns_only_if_it_had_peers(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (alone,) = await start(cluster, 1)
        assert (await time_stop(cluster, alone.member) < 1, caplog.text) == (True, "")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        first, last = await start(cluster, 2)
        await cluster.stop(first.member)
        assert (await time_stop(cluster, last.member) < 1, caplog.text.count(WARNING)) == (True, 1)


def test_keyspace_that_no_other_member_has_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await cluster.start_node()
        (only,) = await start(cluster, 1)
        await cluster.stop(only.member)
        assert WARNING in caplog.text


def test_handover_that_is_cancelled_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, _ = await start(cluster, 2)
        old.scan_seconds = 100
        stop = asyncio.create_task(cluster.stop(old.member))
        await asyncio.sleep(1)
        next(
            task for task in asyncio.all_tasks() if task.get_name() == "gossiper attachments" and task.cancelling()
        ).cancel()
        await stop
        assert "interrupted" in caplog.text


@pytest.mark.parametrize(("was_connected", "seconds"), [(True, 0), (False, 2)])
def test_last_store_is_asked_again_if_it_falls_silent(
    was_connected: bool, seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [
        UnreachableError("", "not connected", may_have_run=False),
        UnreachableError("", "lost", may_have_run=was_connected),
    ]

    async def fail_twice(*arguments: Any) -> Any:
        if errors:
            await asyncio.sleep(seconds * (len(errors) - 1))
            raise errors.pop()
        return await request_take_over(*arguments)

    monkeypatch.setattr(handover, "request_take_over", fail_twice)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = await start(cluster, 2)
        old.rows |= UNPUSHED
        await cluster.stop(old.member)
        assert new.rows == old.rows


def script_successors(monkeypatch: pytest.MonkeyPatch, *outcomes: TakeOverReply | Exception) -> list[str]:
    """Give the first requests these outcomes, and the others none. Return the list of the endpoints that were asked."""
    asked: list[str] = []

    async def request(_member: AsyncGossiper, _keyspace: str, endpoint: str, _seconds: float) -> TakeOverReply:
        asked.append(endpoint)
        if len(asked) > len(outcomes):
            await asyncio.Event().wait()
        if isinstance(outcome := outcomes[len(asked) - 1], Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(handover, "request_take_over", request)
    return asked


async def start_workers(cluster: MemoryCluster, names: str) -> list[AsyncGossiper]:
    """Start a worker of an empty store for each letter. Only the first hands over, and has a minute for that."""
    for position, name in enumerate(names):
        store = Store({}, HOUR, name=name)
        store.replicator_type = partial(AsyncReplicator, hand_over=not position)
        await cluster.start_node(setup=store.attach, shutdown_grace_seconds=60)
    await cluster.converged()
    return list(cluster.nodes)


@pytest.mark.parametrize(
    ("names", "outcome", "count"),
    [
        pytest.param("ab", UnreachableError("", "refused", may_have_run=False), 1, id="ended"),
        pytest.param("abc", UnreachableError("", "lost", may_have_run=True), 2, id="silent, but not the last"),
    ],
)
def test_hopeless_request_is_not_repeated(
    names: str, outcome: TakeOverReply | Exception, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = script_successors(monkeypatch, outcome, TakeOverReply())

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *_ = await start_workers(cluster, names)
        await cluster.stop(old)
        assert len(asked) == len(set(asked)) == count


def test_only_one_worker_of_a_failing_store_is_asked_and_only_for_a_few_seconds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked = script_successors(monkeypatch, *[TakeOverReply("rejected")] * 9)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *_ = await start_workers(cluster, "abbb")
        await cluster.stop(old)
        assert asked == [asked[0]] * 5


def test_stores_that_stop_together_ask_different_successors(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = script_successors(monkeypatch, *[TakeOverReply()] * 5)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        members = [await cluster.start_node(setup=Store({}, HOUR).attach) for _ in range(5)]
        await cluster.converged()
        await time_stop(cluster, *members[1:])
        assert len(set(asked)) > 2


def test_successor_that_is_down_is_awaited_only_if_it_is_the_last(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    asked = script_successors(monkeypatch)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *_ = await start_workers(cluster, "abc")
        stop = asyncio.create_task(cluster.stop(old))
        await cluster.wait_until(lambda: len(asked) == 1)
        await cluster.kill(cluster.node(asked[0]))
        await cluster.wait_until(lambda: len(asked) == 2, timeout_seconds=30)
        await cluster.kill(cluster.node(asked[1]))
        await asyncio.sleep(40)
        assert (old.is_alive(asked[-1]), stop.done(), caplog.text.count("the stop waits")) == (False, False, 1)
        await stop


@pytest.mark.parametrize("ending", ["successor stops", "gossip ends"])
def test_wait_ends_if_no_copy_can_finish(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = script_successors(monkeypatch)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, other = await start_workers(cluster, "ab")
        stop = asyncio.create_task(time_stop(cluster, old))
        await cluster.wait_until(lambda: bool(asked))
        await (old._supervisor.current.runner.end_gossip() if ending == "gossip ends" else cluster.stop(other))
        assert await stop < 10


def test_queued_rows_go_first_and_cause_no_repair() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = old, new = await start(cluster, 2)
        new.merge_seconds = 0.2
        old.put("queued")
        await cluster.stop(old.member)
        assert (new.received, count_scans(stores)) == (["queued"], 2)


def test_store_that_was_never_ready_hands_over_the_rows_that_it_has_taken_over() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, broken, new = Store(ROWS, HOUR), Store(ROWS, HOUR), Store({}, HOUR)
        for store in old, broken:
            await cluster.start_node(setup=store.attach)
        old.scan = broken.scan = fail
        await cluster.start_node(setup=new.attach, wait=False)
        await cluster.converged()
        old.rows, old.scan = ROWS | UNPUSHED, old.list_rows
        await request_take_over(old.member, "kv", new.member.endpoint, 5)
        await cluster.kill(old.member)
        broken.scan = broken.list_rows
        assert not new.is_ready()
        await cluster.stop(new.member)
        assert broken.rows == old.rows


def test_interrupted_stop_ends_the_handover_and_is_announced(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, other = await start(cluster, 2)
        old.scan_seconds, endpoint = 100, old.member.endpoint
        with suppress(TimeoutError):
            await asyncio.wait_for(old.member.stop(), 1)
        await asyncio.sleep(2)
        view = other.member.member(endpoint)
        assert (view and view.status, "interrupted" in caplog.text) == ("shutdown", True)


@pytest.mark.parametrize(("count", "is_last"), [(2, False), (2, True), (1, False)])
def test_leave_warns_only_if_its_peers_have_gone(count: int, is_last: bool, caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *others = await start(cluster, count)
        if is_last:
            await cluster.stop(others[0].member)
        await old.member.leave()
        await cluster.stop(old.member)
        assert caplog.text.count(WARNING) == is_last


@pytest.mark.parametrize("count", [3, 6])
def test_restart_that_missed_writes_takes_three_scans_and_forwards_its_own_rows(count: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = returning, writer, *_ = await start(cluster, count, hand_over=False)
        await cluster.stop(returning.member)
        for number in range(10):
            writer.put(f"missed{number}")
        await asyncio.sleep(10)
        await cluster.restart(returning.member)
        await asyncio.sleep(70)
        assert (count_scans(stores), returning.rows) == (3, writer.rows)
        await cluster.stop(returning.member)
        returning.rows |= UNPUSHED
        await cluster.restart(returning.member)
        await asyncio.sleep(70)
        assert (count_scans(stores), all(store.rows == returning.rows for store in stores)) == (6, True)


@pytest.mark.parametrize("obstacle", ["too many rows", "copy deleted"])
def test_own_rows_that_cannot_be_forwarded_are_left_to_a_repair(obstacle: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_deleted_copy(*_: object) -> Iterator[Any]:
        yield from ()
        raise StoreError("not scanned")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        others = await start(cluster, 2)
        if obstacle == "too many rows":
            monkeypatch.setattr("antientropy.core.copies.add_tokens", lambda *_: None)
        else:
            monkeypatch.setattr("antientropy.replicator.copying.read_rows", read_deleted_copy)
        await cluster.start_node(setup=Store(ROWS | UNPUSHED, HOUR).attach)
        await cluster.wait_until(lambda: all("unpushed" in store.rows for store in others), timeout_seconds=45)


def test_takeover_only_pulls_and_fails_in_time_for_an_unknown_member() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = (Store(ROWS, HOUR) for _ in range(2))
        for store in old, new:
            await cluster.start_node(setup=store.attach)
        new.rows |= UNPUSHED
        assert await request_take_over(old.member, "kv", new.member.endpoint, 5) == TakeOverReply()
        assert old.rows == ROWS
        reply: Any = await old.member.call(new.member.endpoint, "replicator/kv/take_over", "127.0.0.9:7000")
        assert reply["fault"]


def test_unpushed_row_reaches_every_store_although_another_has_caught_up_with_it() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = first, second, third = await start(cluster, 3, hand_over=False)
        second.rows |= {"of the second": (1, "v")}
        third.rows |= {"of the third": (1, "v")}
        for store in stores:
            await cluster.stop(store.member)
            await cluster.restart(store.member)
            await asyncio.sleep(70)
            # Two stores that have a row could catch up with each other, and the third would never get it.
            assert all(sum(key in other.rows for other in stores) != 2 for key in store.rows)
        assert first.rows == second.rows == third.rows


def test_store_is_not_ready_with_a_copy_of_an_empty_founder() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        founder, late, new = Store({}, HOUR), Store(ROWS, HOUR), Store({}, HOUR)
        await cluster.start_node(setup=founder.attach)
        late.scan = fail
        asyncio.get_running_loop().call_later(5, setattr, late, "scan", late.list_rows)
        await cluster.start_node(setup=late.attach)
        await cluster.wait_until(late.is_ready)
        await cluster.start_node(setup=new.attach)
        await cluster.wait_until(new.is_ready)
        assert new.rows == ROWS


def test_scan_deletes_the_previous_copy_first(monkeypatch: pytest.MonkeyPatch) -> None:
    spools: list[Spool] = []
    create = Spool.__init__

    def check_and_create(spool: Spool, scope: Sequence[TokenRange]) -> None:
        assert all(other._file.closed for other in spools)
        create(spool, scope)
        spools.append(spool)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (store,) = await start(cluster, 1)
        monkeypatch.setattr(Spool, "__init__", check_and_create)
        await store.repair()
        await store.repair()
        assert len(spools) == 2


def test_deliver_names_a_rejection() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        writer, other = await start(cluster, 2)
        other.merge = fail
        with pytest.raises(TimeoutError, match=r"rejected.*outage"):
            await writer.replicator.deliver([("key", 1, "v")])


@pytest.mark.parametrize("command", ["drain", "decommission"])
async def test_nodetool_does_not_suggest_that_the_rows_are_safe(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    member = AsyncGossiper(GossipConfig.local())
    AsyncReplicator(member, "kv", list, print)
    async with member:
        result = await run_nodetool(capsys, "-h", member.endpoint, command)
    assert (result.status, "may be lost" in result.err, "can now be stopped" in result.out) == (0, True, False)


def test_push_that_arrives_during_the_copy_needs_no_second_one() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = await start(cluster, 2)
        old.scan_seconds = 1
        stop = asyncio.create_task(cluster.stop(old.member))
        await cluster.wait_until(lambda: bool(old.scanned_at))
        old.put("late")
        await stop
        assert (len(old.scanned_at), new.rows) == (1, old.rows)


def test_store_accepts_pushes_until_a_copy_has_succeeded() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = await start(cluster, 2)
        new.scan = fail
        stop = asyncio.create_task(cluster.stop(old.member))
        await asyncio.sleep(0.7)
        assert new.scanned_at
        old.put("late")
        new.scan = new.list_rows
        await stop
        assert new.rows == old.rows
