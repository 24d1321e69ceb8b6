"""Tests the streams of the in-memory network."""

from collections.abc import AsyncGenerator

import pytest

from gossiper.testing import run
from peerkit.rpc.fake_network import Fault, FaultKind, MemoryNetwork

CLIENT, SERVER = "127.0.0.1:7000", "127.0.0.1:7001"


@pytest.mark.parametrize("is_request", [True, False])
def test_stream_that_has_lost_a_message_fails_as_its_connection_would(is_request: bool) -> None:
    async def echo(_method: str, requests: AsyncGenerator[bytes], _source: str) -> AsyncGenerator[bytes]:
        async for request in requests:
            yield request

    async def send() -> AsyncGenerator[bytes]:
        yield b"ping"

    async def call() -> None:
        network = MemoryNetwork()
        network.serve(SERVER, "echo", lambda *_: b"", stream=echo)
        network.faults = lambda crossing: Fault(FaultKind.DROP) if crossing.is_request == is_request else None
        with pytest.raises(ConnectionResetError):
            await anext(network.stream(CLIENT, SERVER, "echo", "Echo", send()))

    run(call())
