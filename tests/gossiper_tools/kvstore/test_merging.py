"""Tests that both clients merge concurrent requests, and that each keeps the outcome that it would have alone."""

import asyncio
import gc
import math
import os
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from kv_nodes import InProcessNodes, fails_with, wait_until

from antientropy.limits import VALUE_BYTES_MAX
from antientropy.sharding.batches import Batcher
from antientropy.sharding.core.placement import partition_of
from antientropy.sharding.errors import Reason, RequestError
from gossiper_tools.kvstore import (
    AsyncKeyValueClient,
    Consistency,
    KeyValueClient,
    KvStoreError,
    KvStoreNode,
    limits,
    merging,
)
from gossiper_tools.kvstore import client as client_module
from gossiper_tools.kvstore.errors import UnreachableError
from gossiper_tools.kvstore.service import KeyValueService
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb

BOTH_CLIENTS = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "async"])


class Setup:
    """A node whose calls are recorded, and whose requests wait or fail according to their first key."""

    node: KvStoreNode

    def __init__(self, nodes: InProcessNodes, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self.nodes, self._stack, self._monkeypatch = nodes, stack, monkeypatch
        self.batch_sizes: list[int] = []
        self.batch_error: grpc.StatusCode | None = None
        self.arrivals: Counter[bytes] = Counter()
        self.gates: defaultdict[bytes, asyncio.Event] = defaultdict(asyncio.Event)
        """The events for which the keys that start with ``held`` wait."""
        self.failures: dict[bytes, Exception] = {}
        """The error of the next request for each key."""
        self.queued_count = 0
        batch, submit = KeyValueService.Batch, Batcher.submit

        async def record_batch(service: KeyValueService, request: pb.BatchRequest, context: Any) -> AsyncIterator[Any]:
            self.batch_sizes.append(len(request.parts))
            if self.batch_error is not None:
                await context.abort(self.batch_error, "injected")
            async for response in batch(service, request, context):
                yield response

        async def count_queued(batcher: Batcher[Any, Any], request: Any) -> Any:
            self.queued_count += isinstance(request, tuple)  # The queues of the node hold other types.
            return await submit(batcher, request)

        monkeypatch.setattr(KeyValueService, "Batch", record_batch)
        monkeypatch.setattr(Batcher, "submit", count_queued)

    def watch(self, node: KvStoreNode) -> None:
        async def run(method: Callable[..., Any], keys: Sequence[bytes] | Mapping[bytes, Any], **options: Any) -> Any:
            key = next(iter(keys))
            self.arrivals[key] += 1
            if key.startswith(b"held"):
                await self.gates[key].wait()
            if key in self.failures:
                raise self.failures.pop(key)
            return await method(keys, **options)

        self.node = node
        for name in "read", "write":
            self._monkeypatch.setattr(node.sharded, name, partial(run, getattr(node.sharded, name)))

    async def connect(self, *, is_async: bool, timeout_seconds: float = 60) -> Callable[..., asyncio.Future[Any]]:
        """Return a function that starts a method of a new client."""
        address = self.node.addresses.clients
        self.client: Any
        if is_async:
            client = self.client = AsyncKeyValueClient(address, timeout_seconds=timeout_seconds)
            self._stack.push_async_callback(client.close)
            return lambda name, *args, **options: asyncio.create_task(getattr(client, name)(*args, **options))
        pool, loop = ThreadPoolExecutor(200), asyncio.get_running_loop()
        self._stack.push_async_callback(asyncio.to_thread, pool.shutdown)
        blocking = self.client = self._stack.enter_context(KeyValueClient(address, timeout_seconds=timeout_seconds))
        return lambda name, *args, **options: loop.run_in_executor(
            pool, partial(getattr(blocking, name), *args, **options)
        )

    async def occupy(self, start: Callable[..., asyncio.Future[Any]]) -> None:
        """Keep a put and a get in progress, so that the client merges all further requests."""
        calls = asyncio.gather(start("put", b"held", b""), start("get", b"held"), return_exceptions=True)
        self._stack.push_async_callback(asyncio.wait, [calls])
        self._stack.callback(self.gates[b"held"].set)
        await wait_until(lambda: self.arrivals[b"held"] == 2)

    async def block_queue(self, start: Callable[..., asyncio.Future[Any]], *request: Any) -> asyncio.Future[Any]:
        """Start a merged request for ``held first``, behind which the others queue until its gate opens."""
        self._monkeypatch.setattr(merging, "MERGE_WAIT_SECONDS", 60)
        await self.occupy(start)
        first = start(request[0], b"held first", *request[1:])
        await wait_until(lambda: self.arrivals[b"held first"])
        return first

    async def release_queue(self, first: asyncio.Future[Any], count: int) -> None:
        await wait_until(lambda: self.queued_count == 1 + count)
        self.gates[b"held first"].set()
        await first


@pytest.fixture
async def setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Setup]:
    async with InProcessNodes(tmp_path) as nodes, AsyncExitStack() as stack:
        setup = Setup(nodes, stack, monkeypatch)
        setup.watch(await nodes.start("a"))
        yield setup


@BOTH_CLIENTS
async def test_lone_caller_is_not_queued(setup: Setup, *, is_async: bool) -> None:
    start = await setup.connect(is_async=is_async)
    for _ in range(2):
        version = await start("put", b"key", b"value")
        assert (await start("get", b"key")).version == version
    assert (setup.queued_count, setup.batch_sizes) == (0, [])


@BOTH_CLIENTS
async def test_puts_share_a_call_and_get_their_own_versions(setup: Setup, *, is_async: bool) -> None:
    start = await setup.connect(is_async=is_async)
    first = await setup.block_queue(start, "put", b"")
    rows = [(b"key %d" % (number % 3), b"%d" % number) for number in range(12)]
    puts = [start("put", *row) for row in rows]
    await setup.release_queue(first, len(puts))
    writes = sorted(zip(await asyncio.gather(*puts), rows, strict=True))
    assert setup.batch_sizes == [1, 12]
    assert len({(key, version) for version, (key, _) in writes}) == 12
    newest = {key: (value, version) for version, (key, value) in writes}
    assert {row.key: (row.value, row.version) async for row in setup.node.sharded.scan() if row.key in newest} == newest


@BOTH_CLIENTS
async def test_gets_share_a_call_whose_results_exceed_a_message(setup: Setup, *, is_async: bool) -> None:
    values = {b"large": bytes(VALUE_BYTES_MAX), b"small": b"1", b"empty": b"", b"deleted": None}
    await setup.node.sharded.write(values)
    start = await setup.connect(is_async=is_async)
    first = await setup.block_queue(start, "get")
    keys = [*values, b"missing", *[b"large"] * 8]
    gets = [start("get", key, consistency=list(Consistency)[number % 2]) for number, key in enumerate(keys)]
    await setup.release_queue(first, len(gets))
    assert [row and row.value for row in await asyncio.gather(*gets)] == [values.get(key) for key in keys]
    assert setup.batch_sizes == [1, len(keys)]
    assert setup.arrivals[b"missing"] == 1


async def test_merged_calls_stay_within_the_size_limit(setup: Setup) -> None:
    start = await setup.connect(is_async=True)
    await setup.occupy(start)
    value = bytes(limits.MERGED_REQUEST_BYTES_MAX - 16)
    puts = [start("put", b"%d" % number, value) for number in range(300)]
    await asyncio.gather(*puts, *(start("put", b"large", bytes(VALUE_BYTES_MAX)) for _ in range(3)))
    assert (sum(setup.batch_sizes), max(setup.batch_sizes)) == (300, limits.MERGED_REQUESTS_MAX)


@BOTH_CLIENTS
async def test_bad_request_fails_alone_and_is_not_repeated(setup: Setup, *, is_async: bool) -> None:
    reasons = Reason.ROW_REJECTED, Reason.REPLICA_FAILURE, Reason.WRITE_TIMEOUT, Reason.OUTCOME_UNKNOWN
    setup.failures = {reason.encode(): RequestError(f"about {reason}", reason) for reason in reasons}
    start = await setup.connect(is_async=is_async)
    first = await setup.block_queue(start, "put", b"")
    puts = {key: start("put", key, b"value") for key in (b"", b"good", *setup.failures)}
    await setup.release_queue(first, len(puts))
    assert await puts[b"good"] > 0
    with fails_with("invalid_request"):
        await puts[b""]
    for reason in reasons:
        with fails_with(reason, match=f"about {reason}"):
            await puts[reason.encode()]
        assert setup.node.gossiper.metrics.value("kvstore_request_errors_total", operation="write", reason=reason) == 1
    assert {setup.arrivals[key] for key in puts} == {1}
    assert setup.batch_sizes == [1, len(puts)]


@pytest.mark.slow
async def test_key_without_a_quorum_fails_alone(setup: Setup) -> None:
    node, _ = await setup.nodes.start_cluster("b", "c", replication_factor=1)
    setup.watch(node)
    await setup.nodes.stop("c")
    start = await setup.connect(is_async=True)
    await setup.occupy(start)
    keys, roster = [b"%d" % number for number in range(40)], node.sharded.roster
    is_local = [roster.members[roster.owners[partition_of(key)][0]].endpoint == node.addresses.peers for key in keys]
    assert set(is_local) == {False, True}
    for request in ("put", b"value"), ("get",):
        results = await asyncio.gather(*(start(request[0], key, *request[1:]) for key in keys), return_exceptions=True)
        assert [not isinstance(result, KvStoreError) for result in results] == is_local
    assert setup.batch_sizes == [40, 40]


@BOTH_CLIENTS
async def test_slow_key_blocks_neither_its_call_nor_the_next(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, *, is_async: bool
) -> None:
    start = await setup.connect(is_async=is_async)
    first = await setup.block_queue(start, "put", b"")
    slow, fast = start("put", b"held slow", b""), start("put", b"fast", b"")
    monkeypatch.setattr(merging, "MERGE_WAIT_SECONDS", limits.MERGE_WAIT_SECONDS)
    await setup.release_queue(first, 2)
    await fast
    await start("put", b"next", b"")
    assert setup.batch_sizes == [1, 2, 1]
    assert not slow.done()
    setup.gates[b"held slow"].set()
    assert await slow > 0


async def test_cancelled_request_affects_no_other(setup: Setup) -> None:
    start = await setup.connect(is_async=True)
    first = await setup.block_queue(start, "put", b"")
    queued, sent, kept = (start("put", key, b"") for key in (b"queued", b"held sent", b"held kept"))
    await wait_until(lambda: setup.queued_count == 4)
    queued.cancel()
    await setup.release_queue(first, 3)
    await wait_until(lambda: setup.arrivals[b"held sent"])
    sent.cancel()
    for key in b"held sent", b"held kept":
        setup.gates[key].set()
    assert await kept > 0
    assert sent.cancelled()
    assert not setup.arrivals[b"queued"]


async def test_call_ends_on_the_node_when_its_last_caller_is_cancelled(setup: Setup) -> None:
    start = await setup.connect(is_async=True, timeout_seconds=600)
    await setup.occupy(start)
    slow, fast = start("get", b"held slow"), start("get", b"fast")
    await fast
    slow.cancel()
    await wait_until(lambda: not setup.node._service._merged)


@pytest.mark.slow
@BOTH_CLIENTS
async def test_request_that_times_out_ends_on_the_node(setup: Setup, *, is_async: bool) -> None:
    start = await setup.connect(is_async=is_async, timeout_seconds=1)
    other = client_module._build_get(b"other", Consistency.QUORUM)
    with setup.client._merger.track(other), pytest.raises(UnreachableError, match="timed out"):
        await start("get", b"held")
    assert setup.queued_count == 1
    errors = partial(setup.node.gossiper.metrics.value, "kvstore_request_errors_total", operation="get")
    await wait_until(lambda: errors(reason="cancelled") == setup.arrivals[b"held"])
    await wait_until(lambda: not setup.node._service._merged)


async def test_call_lasts_until_the_deadline_of_its_last_caller(monkeypatch) -> None:
    monkeypatch.setattr(merging, "_LATE_SECONDS_MAX", 600)
    timeouts = []

    async def send(_request: pb.BatchRequest, timeout_seconds: float, _deliver: object) -> None:
        timeouts.append(timeout_seconds)

    merger, now = merging.Merger(send), asyncio.get_running_loop().time()
    operation = client_module._build_get(b"key", Consistency.QUORUM)
    calls = [merger.submit(operation, now + seconds) for seconds in (-1, 1000)]
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert timeouts == [pytest.approx(1000, abs=500)]
    assert all(isinstance(error, KvStoreError) for error in errors), "a request without a result must not be repeated"


@BOTH_CLIENTS
async def test_only_a_request_that_a_stopping_node_has_rejected_is_repeated(setup: Setup, *, is_async: bool) -> None:
    setup.failures[b"rejected"] = RequestError("this node is draining", Reason.STOPPING)
    start = await setup.connect(is_async=is_async)
    first = await setup.block_queue(start, "put", b"")
    puts = [start("put", key, b"") for key in (b"rejected", b"applied")]
    await setup.release_queue(first, 2)
    await asyncio.gather(*puts)
    assert (setup.arrivals[b"rejected"], setup.arrivals[b"applied"]) == (2, 1)
    await setup.node._service.requests.stop_serving("draining")
    with fails_with("stopping"):
        await start("put", b"late", b"")
    assert not setup.arrivals[b"late"]


@BOTH_CLIENTS
async def test_failed_call_is_not_repeated(setup: Setup, *, is_async: bool) -> None:
    setup.batch_error = grpc.StatusCode.UNAVAILABLE
    start = await setup.connect(is_async=is_async)
    await setup.occupy(start)
    with pytest.raises(UnreachableError):
        await start("put", b"key", b"")
    assert (setup.batch_sizes, setup.arrivals[b"key"]) == ([1], 0)


@BOTH_CLIENTS
async def test_older_node_receives_single_requests(setup: Setup, *, is_async: bool) -> None:
    setup.batch_error = grpc.StatusCode.UNIMPLEMENTED
    start = await setup.connect(is_async=is_async)
    await setup.occupy(start)
    version = await start("put", b"key", b"value")
    assert (await start("get", b"key")).version == version
    assert (setup.batch_sizes, setup.arrivals[b"key"]) == ([1], 2)


async def test_node_limits_the_requests_of_merged_calls(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CLIENT_RPCS_MAX", 3)
    start = await setup.connect(is_async=True)
    await setup.occupy(start)
    slow, fast = start("put", b"held slow", b""), [start("put", b"fast", b"") for _ in range(2)]
    await asyncio.gather(*fast)
    await wait_until(lambda: len(setup.node._service._merged) == 1)
    for put in [start("put", b"surplus", b"") for _ in range(3)]:
        with fails_with("overloaded"):
            await put
    await asyncio.gather(*(start("put", b"admitted", b"") for _ in range(2)))
    setup.gates[b"held slow"].set()
    await slow
    assert not setup.arrivals[b"surplus"]


async def test_timeout_on_the_node_moves_the_client(setup: Setup) -> None:
    setup.failures[b"key"] = RequestError("too few replicas responded", Reason.READ_TIMEOUT)
    start = await setup.connect(is_async=True)
    await setup.occupy(start)
    with fails_with("read_timeout"):
        await start("get", b"key")
    await wait_until(lambda: not setup.client._stubs.endpoints)


async def test_closing_client_sends_its_queued_requests(setup: Setup) -> None:
    start = await setup.connect(is_async=True)
    first = await setup.block_queue(start, "put", b"")
    queued = start("put", b"key", b"")
    await wait_until(lambda: setup.queued_count == 2)
    closing = start("close")
    await asyncio.sleep(0)
    setup.gates[b"held"].set()
    await setup.release_queue(first, 1)
    await closing
    assert await queued > 0


async def test_caller_does_not_wait_for_the_later_deadline_of_another(monkeypatch):
    monkeypatch.setattr(merging, "_LATE_SECONDS_MAX", 0)
    merger, now = merging.Merger(lambda *_: asyncio.Event().wait()), time.monotonic()
    operation = client_module._build_get(b"key", Consistency.QUORUM)
    early, late = (asyncio.create_task(merger.submit(operation, now + seconds)) for seconds in (0.1, 600))
    with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE"):
        await asyncio.wait_for(early, 60)
    assert late.cancel()
    await merger.close()


async def test_failure_of_an_abandoned_call_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def send(*_: object) -> None:
        callers.pop().cancel()
        raise KvStoreError("nobody waits for this")

    merger = merging.Merger(send)
    callers = [asyncio.create_task(merger.submit(client_module._build_get(b"key", Consistency.QUORUM), math.inf))]
    await asyncio.wait(callers)
    await merger.close()
    gc.collect()
    assert "nobody waits" not in caplog.text


FORK_PROGRAM = """
import os, sys
from concurrent.futures import ThreadPoolExecutor
from gossiper_tools.kvstore import KeyValueClient

def put_concurrently():
    with KeyValueClient(sys.argv[1], timeout_seconds=60) as client, ThreadPoolExecutor(8) as pool:
        list(pool.map(client.put, [b"key"] * 40, [b""] * 40))

put_concurrently()
if pid := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
put_concurrently()
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
async def test_forked_child_merges_in_threads_of_its_own(setup: Setup) -> None:
    command = [sys.executable, "-c", FORK_PROGRAM, setup.node.addresses.clients]
    await asyncio.to_thread(subprocess.run, command, check=True, timeout=120)
    assert setup.arrivals[b"key"] == 80


async def test_burst_of_thousands_of_gets_waits_in_the_client(setup):
    start = await setup.connect(is_async=True, timeout_seconds=300)
    first = await setup.block_queue(start, "get")
    gets = [start("get", b"key") for _ in range(2_500)]
    await asyncio.sleep(0)
    setup.gates[b"held first"].set()
    await first
    assert await asyncio.gather(*gets) == [None] * len(gets)
