"""Tests that both clients leave a node that has timed out, although it still accepts connections."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest
from namespaces import require_loopback_network

from gossiper_tools.kvstore import AsyncKeyValueClient, KeyValueClient, KvStoreError
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from peerkit.rpc.servers import listen, new_server
from peerkit.tls.credentials import load_user_tls

#: The first address is not the lowest, as after a name server's shuffle.
ADDRESSES = ["127.0.0.3", "127.0.0.2", "127.0.0.4"]
DEADLINE = grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"
KEEPALIVE = grpc.StatusCode.UNAVAILABLE, "Stream removed (ping timeout)"
NO_QUORUM = grpc.StatusCode.UNAVAILABLE, "too few replicas are up"


class Node(pb_grpc.KeyValueServiceServicer):
    """A node that replies with its address, unless ``failures`` has a status for it."""

    def __init__(self, address: str, failures: dict[str, tuple[grpc.StatusCode, str]]) -> None:
        self._address, self._failures = address, failures

    async def Get(self, request: Any, context: Any) -> pb.GetResponse:  # noqa: N802 - defined by the service
        if self._address in self._failures:
            await context.abort(*self._failures[self._address])
        return pb.GetResponse(found=True, value=self._address.encode())

    async def Scan(self, request: Any, context: Any) -> AsyncIterator[pb.ScanResponse]:  # noqa: N802 - as above
        yield pb.ScanResponse()
        await self.Get(request, context)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("operation", "failure", "should_move"),
    [("get", DEADLINE, True), ("scan", KEEPALIVE, True), ("get", NO_QUORUM, False)],
)
async def test_client_moves_to_each_other_address_only_after_a_timeout(
    free_port: int, monkeypatch: pytest.MonkeyPatch, operation: str, failure: Any, *, should_move: bool, is_async: bool
) -> None:
    require_loopback_network()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [(0, 0, 0, "", (address, 0)) for address in ADDRESSES])
    failures: dict[str, tuple[grpc.StatusCode, str]] = {}
    async with AsyncExitStack() as stack:
        for address in ADDRESSES:
            server = new_server(calls_max=10, tls=load_user_tls())
            pb_grpc.add_KeyValueServiceServicer_to_server(Node(address, failures), server)
            await listen(server, f"{address}:{free_port}", load_user_tls())
            await server.start()
            stack.push_async_callback(server.stop, None)
        name = f"store.test:{free_port}"
        client = await stack.enter_async_context(AsyncKeyValueClient(name, timeout_seconds=60))
        blocking_client = stack.enter_context(KeyValueClient(name, timeout_seconds=60))

        async def get() -> str:
            row = await (client.get(b"k") if is_async else asyncio.to_thread(blocking_client.get, b"k"))
            assert row is not None
            return row.value.decode()

        async def scan() -> object:
            return (
                [row async for row in client.scan()]
                if is_async
                else await asyncio.to_thread(list, blocking_client.scan())
            )

        reached = [await get()]
        for _ in range(2):
            failures[reached[-1]] = failure
            with pytest.raises(KvStoreError):
                await (get() if operation == "get" else scan())
            failures.clear()
            reached.append(await get())
    assert len(set(reached)) == (3 if should_move else 1)
