"""Start, stop, crash and cancellation of one member, and limits on its requests."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, GossipConfig, LocalStateError, NotRunningError, PeerProtocolError, TransportError
from gossiper.core.engine import ECHOS_UNDER_WAY_MAX
from gossiper.core.messages import (
    EchoRequest,
    EndpointState,
    GossipDigestAck2,
    GossipDigestSyn,
    Reply,
    Request,
    Sender,
    VersionedValue,
)
from gossiper.core.versions import version_of
from gossiper.limits import SENDS_IN_FLIGHT_MAX, SENDS_IN_FLIGHT_PER_PEER_MAX
from gossiper.member.persistence import MemberFiles
from gossiper.testing import MemoryTransport, VirtualClock
from gossiper.testing.virtual_loop import START_WALL_SECONDS
from gossiper.transport.base import Handler

ALONE = "10.0.0.1:7000"


def lone(cluster: Members, directory: Path, **settings: object) -> AsyncGossiper:
    """A member that is not started."""
    config = GossipConfig(cluster_name="test", listen=ALONE, data_dir=directory, **settings)  # type: ignore[arg-type]
    return AsyncGossiper(config, transport=MemoryTransport(cluster.network, ALONE), clock=VirtualClock().now)


def other_tasks() -> set[asyncio.Task[object]]:
    """All but the test itself."""
    return asyncio.all_tasks() - {asyncio.current_task()}


def files_of(member: AsyncGossiper) -> dict[str, bytes]:
    """All files in its data directory."""
    assert member.config.data_dir is not None
    return {str(path): path.read_bytes() for path in member.config.data_dir.rglob("*") if path.is_file()}


# -- start ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("who", ["start", "all tasks", "stop", "abort"])
@pytest.mark.parametrize("turns", [0, 1, 2, 3, 4, 5, 20])
@cluster_of(0, thread_seconds=0.1)
async def test_a_start_that_is_cancelled_or_stopped_leaves_nothing_behind(
    cluster: Members, tmp_path: Path, turns: int, who: str
) -> None:
    """However far it had come: the address and the directory are free for another one afterwards."""
    member = lone(cluster, tmp_path, seeds=("10.0.0.2:7000",))  # which is not there, so the start takes a while
    starting = asyncio.create_task(member.start())
    for _ in range(turns):
        await asyncio.sleep(0.03)
    if who == "stop":
        await asyncio.gather(member.stop(), member.stop())
    elif who == "abort":
        await asyncio.gather(member.abort())
    else:
        for task in other_tasks() if who == "all tasks" else {starting}:
            task.cancel()
    (result,) = await asyncio.gather(starting, return_exceptions=True)
    assert isinstance(result, NotRunningError if who in {"stop", "abort"} else asyncio.CancelledError | None)
    await member.stop()
    await asyncio.sleep(0.2)  # the thread ends
    assert other_tasks() == set()
    async with lone(cluster, tmp_path) as again:
        assert [view.endpoint for view in again.members()] == [again.endpoint]


@cluster_of(1)
async def test_a_start_that_fails_leaves_nothing_behind(cluster: Members, tmp_path: Path) -> None:
    assert cluster.nodes[0].endpoint == ALONE
    second = lone(cluster, tmp_path)
    with pytest.raises(LocalStateError, match="in use"):
        await second.start()
    await second.stop()
    with MemberFiles(tmp_path) as files:
        assert files.load().generation is None, "nobody heard of it, so none was used; and it is unlocked"


@cluster_of(0)
async def test_a_member_starts_once(cluster: Members, tmp_path: Path) -> None:
    member = lone(cluster, tmp_path)
    await member.abort()
    results = await asyncio.gather(member.start(), member.start(), return_exceptions=True)
    assert [type(result) for result in results if result is not None] == [LocalStateError]
    assert member.info().gossip_active, "the second call did not harm the first"
    await member.stop()


# -- stop and crash ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("grace_seconds", [0.25, 2.0])
@cluster_of(0)
async def test_a_stop_waits_for_a_peer_that_hangs_as_long_as_its_grace(cluster: Members, grace_seconds: float) -> None:
    settings = {"shutdown_grace_seconds": grace_seconds, "rpc_timeout_seconds": 30.0}
    a, b, c, d = [await cluster.start_node(**settings) for _ in range(4)]
    await cluster.converged()
    loop = asyncio.get_running_loop()
    begun = loop.time()
    await cluster.stop(d)
    assert loop.time() == begun, "nobody has to be waited for"
    cluster.network.hang(c.endpoint)
    stopping = asyncio.create_task(cluster.stop(a))
    await asyncio.sleep(0.1)
    stopping.cancel()
    await asyncio.wait([stopping])
    assert loop.time() == pytest.approx(begun + 0.1), "who cancels a stop does not wait for it"
    await a.stop()
    assert loop.time() == pytest.approx(begun + grace_seconds)
    await cluster.see(a, "down", "shutdown", by=[b], within_seconds=0)


@pytest.mark.parametrize("is_stopping", [False, True])
@cluster_of(2)
async def test_a_crash_says_nothing_and_writes_nothing(cluster: Members, is_stopping: bool) -> None:
    a, b = cluster.nodes
    await b.publish({"key": "1"})
    if is_stopping:
        cluster.network.hang(a.endpoint)
        stopping = asyncio.create_task(b.stop())
        await asyncio.sleep(0.5)
    files = files_of(b)
    await b.abort()
    await b.abort()
    await b.stop()
    assert await b.wait_stopped() is None
    assert files_of(b) == files
    if is_stopping:
        await stopping
        cluster.network.resume(a.endpoint)
    else:
        assert cluster.words(a, b) == {"alive", "NORMAL"}, "nobody was told"
    await cluster.see(b, "down", by=[a])


@cluster_of(2)
async def test_who_stops_does_not_gossip_again(cluster: Members) -> None:
    a, b = cluster.nodes
    cluster.network.hang(a.endpoint)
    stopping = asyncio.create_task(b.stop())
    await asyncio.sleep(0.1)
    with pytest.raises(NotRunningError):
        await b.enable_gossip()
    cluster.network.resume(a.endpoint)
    await stopping


@cluster_of(1, thread_seconds=0.1)
async def test_gossip_is_not_switched_on_in_a_member_that_stopped_meanwhile(cluster: Members) -> None:
    (member,) = cluster.nodes
    await member.disable_gossip()
    enabling = asyncio.create_task(member.enable_gossip())
    await asyncio.sleep(0.05)
    await member.stop()
    with pytest.raises(NotRunningError):
        await enabling


@cluster_of(0)
async def test_a_transport_that_cannot_stop_leaves_the_directory_free(
    cluster: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    transport, member = silent(data_dir=tmp_path)  # type: ignore[arg-type]
    await member.start()
    closed_in_thread: list[bool] = []
    files = member._runner.files
    close = files.close

    def record() -> None:
        closed_in_thread.append(asyncio._get_running_loop() is None)
        close()

    monkeypatch.setattr(files, "close", record)
    monkeypatch.setattr(transport, "stop", None)
    with pytest.raises(TypeError):
        await member.stop()
    assert closed_in_thread == [True], "it waits for writes, so the event loop does not"
    with MemberFiles(tmp_path) as again:
        assert again.load().generation == member.generation


@cluster_of(0)
async def test_a_member_that_ends_by_a_defect_says_so(cluster: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail() -> None:
        await asyncio.sleep(5)
        raise ZeroDivisionError

    _, member = silent()
    monkeypatch.setattr(member._runner.seeds, "run", fail)
    await member.start()
    failure = await member.wait_stopped()
    assert failure is not None
    assert "ZeroDivisionError" in failure
    with pytest.raises(ExceptionGroup):
        await member.stop()


@cluster_of(0)
async def test_a_generation_that_no_thread_can_write_is_tried_again(
    cluster: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    transport, member = silent()
    async with member:
        with monkeypatch.context() as patch:
            patch.setattr(member._runner.files, "store_generation", raise_no_thread)
            seen = member.generation + 10
            state = EndpointState(ALONE, seen, 1000, 1, 0, 0, ())
            assert transport.handler is not None
            transport.handler(GossipDigestAck2(Sender("test", 1, "10.0.0.2:7000", seen), (state,)))
            await asyncio.sleep(1)
            assert member.generation < seen
        await asyncio.sleep(10)
        assert member.generation > seen
        assert member.metrics.value("gossiper_generations_not_persisted_total") == 1


def raise_no_thread(*_: object) -> None:
    """As Python does when the process may have no more of them."""
    raise RuntimeError("can't start new thread")


# -- requests under way -----------------------------------------------------------------------------------------------


class SilentTransport:
    """Its peers take every request and never answer."""

    def __init__(self) -> None:
        self.handler: Handler | None = None
        self.sent: Counter[type[Request]] = Counter()
        self.under_way: Counter[tuple[str, type[Request]]] = Counter()
        self.most = 0
        self.most_of_a_kind = 0
        self.is_broken = False

    async def start(self, handler: Handler) -> str:
        self.handler = handler
        return ALONE

    async def disconnect(self, peer: str) -> None:
        return

    async def stop(self, grace_seconds: float) -> None:
        return

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        if self.is_broken:
            raise ValueError("a defect of the transport")
        kind = (peer, type(request))
        self.sent[type(request)] += 1
        self.under_way[kind] += 1
        self.most = max(self.most, self.under_way.total())
        self.most_of_a_kind = max(self.most_of_a_kind, self.under_way[kind])
        try:
            await asyncio.sleep(timeout_seconds)
            raise TransportError(f"{peer}: no answer", reason="deadline")
        finally:
            self.under_way[kind] -= 1

    def introduce(self, first: int, count: int) -> None:
        """As if 10.0.0.2 told of ``count`` endpoints from 10.1.0.``first`` on."""
        generation, version = int(START_WALL_SECONDS), version_of(1, 0)
        values = (("STATUS", VersionedValue(version, "NORMAL")),)
        states = tuple(
            EndpointState(f"10.1.0.{number}:7000", generation, 1000, 1, 0, version, values)
            for number in range(first, first + count)
        )
        assert self.handler is not None
        self.handler(GossipDigestAck2(Sender("test", 1, "10.0.0.2:7000", generation), states))


def silent(**settings: float) -> tuple[SilentTransport, AsyncGossiper]:
    """A member whose peers never answer."""
    transport = SilentTransport()
    config = GossipConfig(cluster_name="test", listen=ALONE, **settings)  # type: ignore[arg-type]
    return transport, AsyncGossiper(config, transport=transport, clock=VirtualClock().now)


@cluster_of(0)
async def test_a_peer_that_hangs_has_few_requests_of_a_kind_under_way(cluster: Members) -> None:
    transport, member = silent(interval_seconds=0.1, rpc_timeout_seconds=5.0)
    async with member:
        transport.introduce(1, 1)
        await asyncio.sleep(20)
        assert transport.most_of_a_kind == SENDS_IN_FLIGHT_PER_PEER_MAX
        assert transport.sent[GossipDigestSyn] <= 20 / 5 * SENDS_IN_FLIGHT_PER_PEER_MAX
    assert transport.under_way.total() == 0


@cluster_of(0)
async def test_all_requests_under_way_are_bounded(cluster: Members) -> None:
    transport, member = silent(interval_seconds=0.1, rpc_timeout_seconds=30.0)
    async with member:
        for block in range(6):
            transport.introduce(1 + 40 * block, 40)
            await asyncio.sleep(1)
        assert transport.under_way.total() == ECHOS_UNDER_WAY_MAX
        await asyncio.sleep(25)
        assert transport.most == SENDS_IN_FLIGHT_MAX
        assert member.metrics.value("gossiper_sends_skipped_total") > 0
        assert EchoRequest in {kind for _, kind in transport.under_way}
    assert other_tasks() == set()


@cluster_of(0)
async def test_a_member_whose_tasks_were_cancelled_answers_no_request(cluster: Members) -> None:
    """As when an event loop ends."""
    transport, member = silent()
    await member.start()
    for task in other_tasks():
        task.cancel()
    for number in range(1, 10):
        await asyncio.sleep(0)
        with pytest.raises(PeerProtocolError, match="not_running"):
            transport.introduce(number, 1)
    await member.stop()


@cluster_of(0)
async def test_a_defect_of_the_transport_is_counted_and_gossip_goes_on(cluster: Members) -> None:
    transport, member = silent()
    transport.is_broken = True
    async with member:
        transport.introduce(1, 1)
        await asyncio.sleep(10.5)
        assert member.info().gossip_active
        assert member.metrics.value("gossiper_rounds_total") == 11
        assert member.metrics.value("gossiper_internal_errors_total") >= 10
