"""Tests that the largest valid requests fit the limits of their methods, and that no others take much memory."""

# The stubs do not allow a dict in place of a nested message.
# mypy: disable-error-code="arg-type, list-item, misc"

import asyncio
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from antientropy import limits as repair_limits
from antientropy.sharding import limits as store_limits
from antientropy.sharding.v1 import cluster_pb2
from antientropy.v1 import repair_pb2
from gossiper import limits as gossip_limits
from gossiper.v1 import calls_pb2
from gossiper_tools.kvstore.v1 import kvstore_pb2
from peerkit.rpc.request_limits import PARSED_BYTES_MAX, estimate_list_bytes, get_request_bytes_max

MIB = 1024 * 1024
KEY = bytes(repair_limits.KEY_BYTES_MAX)
LAST = 2**64 - 1
SPAN = {"first_token": LAST, "tokens_after": LAST}
RANGES = range(repair_limits.RANGES_PER_REPAIR_MAX)
OPERATIONS = range(store_limits.ROWS_PER_OPERATION_MAX)
KEYS = store_limits.KEYS_PER_REQUEST_MAX
ARGUMENTS = gossip_limits.CALL_ARGUMENTS_MAX
LARGEST_REQUESTS: dict[str, Callable[[], Any]] = {
    "/antientropy.v1.RepairPeerService/Validate": lambda: repair_pb2.ValidateRequest(
        ranges=[
            {**SPAN, "root_digest": bytes(32), "row_count": LAST, "purge_watermarks": bytes(16), "replicas_hash": LAST}
            for _ in RANGES
        ]
    ),
    "/antientropy.v1.RepairPeerService/Finish": lambda: repair_pb2.FinishRequest(
        repaired=[{**SPAN, "replicas_hash": LAST, "repaired_at": 1.0, "store_ids": [1] * 32} for _ in RANGES],
        strays=[{**SPAN, "replicas_hash": LAST} for _ in RANGES],
    ),
    "/antientropy.v1.RepairPeerService/Push": lambda: repair_pb2.PushRequest(
        rows={"content": bytes(repair_limits.PIECE_BYTES_MAX), "columns": bytes(32 * repair_limits.CHUNK_ROWS_MAX)}
    ),
    "/gossiper.v1.CallService/Call": lambda: calls_pb2.CallRequest(
        arguments=[bytes(gossip_limits.CALL_BYTES_MAX // ARGUMENTS + 1)] * ARGUMENTS
    ),
    "/kvstore.v1.ClusterService/Read": lambda: cluster_pb2.ReplicaReadRequest(
        operations=[{"view": LAST, "kind": 1, "keys": [KEY]} for _ in OPERATIONS]
    ),
    "/kvstore.v1.ClusterService/Write": lambda: cluster_pb2.ReplicaWriteRequest(
        operations=[
            {"view": LAST, "rows": {"keys": [KEY], "versions": [LAST], "values": [bytes(521)], "deleted": [False]}}
            for _ in OPERATIONS
        ]
    ),
    "/kvstore.v1.KeyValueService/Write": lambda: kvstore_pb2.WriteRequest(
        mutations=[{"key": KEY, "value": bytes(store_limits.REQUEST_BYTES_MAX // KEYS - len(KEY))}] * KEYS
    ),
}


@pytest.mark.parametrize("method", LARGEST_REQUESTS)
def test_largest_valid_request_fits(method: str) -> None:
    request = LARGEST_REQUESTS[method]()
    assert request.ByteSize() <= (get_request_bytes_max(method) or 0)
    assert request.ByteSize() + estimate_list_bytes(request) <= PARSED_BYTES_MAX


def test_elements_are_counted_at_every_depth() -> None:
    one = estimate_list_bytes(kvstore_pb2.WriteRequest(mutations=[{"key": KEY}]))
    nested = cluster_pb2.ReplicaWriteRequest(operations=[{"rows": {"keys": [b""] * 3, "versions": [1] * 2}}] * 2)
    assert estimate_list_bytes(nested) == 12 * one > 0
    assert (
        estimate_list_bytes(cluster_pb2.ExchangeRosterRequest(roster={"removed": {"a": 1}, "members": [{}]})) == 2 * one
    )


SERVER = """
import asyncio, sys
from antientropy import ApplicationStore, RepairConfig, RepairService
async def main():
    stores, config = {"kv": ApplicationStore(list, print)}, RepairConfig(plaintext=True)
    async with RepairService(stores, config=config, placement=lambda _: [], listen=sys.argv[1]):
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
@pytest.mark.parametrize("size_bytes", [MIB, 4 * MIB])
async def test_16_requests_full_of_empty_ranges_take_less_than_200_mib(size_bytes: int, free_port: int) -> None:
    endpoint = f"127.0.0.1:{free_port}"
    server = await asyncio.create_subprocess_exec(
        sys.executable, "-c", SERVER, endpoint, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )

    def read_peak_bytes() -> int:
        return int(Path(f"/proc/{server.pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024

    try:
        assert server.stdout is not None
        await server.stdout.readline()
        before = read_peak_bytes()
        async with grpc.aio.insecure_channel(endpoint) as channel:
            validate: Any = channel.unary_unary("/antientropy.v1.RepairPeerService/Validate")
            calls = [validate(b"\x32\x00" * (size_bytes // 2), timeout=120) for _ in range(16)]
            assert {await call.code() for call in calls} == {grpc.StatusCode.RESOURCE_EXHAUSTED}
        assert read_peak_bytes() - before < 200 * MIB
    finally:
        await server.communicate(b"")
