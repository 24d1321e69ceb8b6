"""Runs one node of a Dynamo-style key-value store, whose rows are sharded over all nodes and kept in LMDB.

Start three or more with `python sharded_store.py DIRECTORY --listen ... --http ... --admin ... --seed ...`. Clients
PUT, GET and DELETE `/rows/KEY` on any node, and operators use nodetool. See docs/sharding.md.
"""

import argparse
import asyncio
import json
import logging
import signal
import struct
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes

import grpc.aio

from antientropy import (
    VALUE_BYTES_MAX,
    AntiEntropyError,
    Channels,
    LmdbRowStore,
    RepairConfig,
    Row,
    RowRejectedError,
    ShardedNode,
    check_row,
)
from gossiper import AsyncGossiper, GossipConfig, GossipError

CALL_SECONDS_MAX = 5.0
HEADER = struct.Struct(">Q?H")  # The version, the tombstone flag and the length of the key.


def version_at(seconds: float) -> int:
    return int(seconds * 1_000_000)


# --- Membership, placement, repair and administration ---


def create_node(options: argparse.Namespace, store: LmdbRowStore) -> ShardedNode:
    settings = {name: getattr(options, name) for name in ("listen", "seeds", "rack", "tls", "replace", "data_dir")}
    gossiper = AsyncGossiper(GossipConfig.from_env(cluster_name="sharded-store", **settings))
    config = RepairConfig(
        version_at=version_at,
        bytes_per_second=options.throttle,
        propagation_delay_seconds=options.propagation_delay,
        purge_interval_seconds=min(10, options.propagation_delay),
    )
    return ShardedNode(gossiper, store, replication_factor=options.copies, config=config, listen_admin=options.admin)


def find_replicas(node: ShardedNode, key: bytes, *, for_write: bool) -> tuple[list[str], int]:
    """Return the live nodes to call for a key, and the number of them that must succeed."""
    replicas = node.write_replicas(key) if for_write else node.read_replicas(key)
    return list(filter(node.gossiper.is_alive, replicas)), node.roster.replication_factor // 2 + 1


async def run(options: argparse.Namespace) -> str | None:
    """Serve until a signal arrives or the node is decommissioned. Return the reason if the node has failed."""
    with LmdbRowStore(options.data_dir / "rows") as store:
        node = create_node(options, store)
        coordinator = Coordinator(node)
        node.gossiper.add_service(coordinator.register)
        async with node, serve_clients(coordinator, options.http):
            return await until_signal(asyncio.create_task(node.wait_stopped()))


# --- Reads and writes ---


class QuorumError(Exception):
    """Too few replicas succeeded. A write may still have been stored by some of them."""


def encode_row(row: Row) -> bytes:
    return HEADER.pack(row.version, row.deleted, len(row.key)) + row.key + row.value


def decode_row(data: bytes) -> Row:
    version, deleted, key_length = HEADER.unpack_from(data)
    key_end = HEADER.size + key_length
    return Row(data[HEADER.size : key_end], version, data[key_end:], deleted)


class Coordinator:
    """Sends reads and writes to the replicas of their keys, and serves those of other nodes on the gossiper's port."""

    def __init__(self, node: ShardedNode) -> None:
        self.node = node
        self._channels = Channels(node.gossiper.credentials)  # It verifies each peer.

    async def write(self, row: Row) -> None:
        check_row(row)
        await self._call_replicas("Write", row.key, encode_row(row))

    async def read(self, key: bytes) -> bytes | None:
        rows = [decode_row(reply) for reply in await self._call_replicas("Read", key, key) if reply]
        newest = max(rows, key=lambda row: (row.version, row.digest), default=None)
        return None if newest is None or newest.deleted else newest.value

    async def _call_replicas(self, method: str, key: bytes, request: bytes) -> list[bytes]:
        replicas, quorum = find_replicas(self.node, key, for_write=method == "Write")
        results = await asyncio.gather(*(self._call(endpoint, method, request) for endpoint in replicas))
        replies = [result for result in results if isinstance(result, bytes)]
        if len(replies) < quorum:
            errors = "".join(f"; {result}" for result in results if isinstance(result, str))
            errors += "; the other replicas are down or still filling" if len(replicas) < quorum else ""
            raise QuorumError(f"{len(replies)} replicas succeeded, but {quorum} are required{errors}")
        return replies

    async def _call(self, endpoint: str, method: str, request: bytes) -> bytes | str:
        """Return the reply of a replica, or the reason why there is none."""

        def send(channel: Any, seconds: float) -> Any:
            return channel.unary_unary(f"/store.Replica/{method}")(request, timeout=seconds)

        try:
            return bytes(await self._channels.call(endpoint, send, CALL_SECONDS_MAX))
        except grpc.aio.AioRpcError as error:
            return f"{endpoint}: {error.details()}"

    async def close(self) -> None:
        await self._channels.close()

    def register(self, server: grpc.aio.Server) -> None:
        methods = {"Write": self._handle_write, "Read": self._handle_read}
        handlers: Any = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("store.Replica", handlers)])

    async def _handle_write(self, request: bytes, context: Any) -> bytes:
        try:
            await self.node.apply([decode_row(request)])
        except (AntiEntropyError, struct.error) as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        return b""

    async def _handle_read(self, key: bytes, context: Any) -> bytes:
        try:
            row = await self.node.get(key)
        except AntiEntropyError as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        return b"" if row is None else encode_row(row)


# --- The HTTP interface and the command line ---


async def handle_request(coordinator: Coordinator, method: str, path: str, body: bytes) -> tuple[HTTPStatus, bytes]:
    if (method, path) == ("GET", "/status"):
        status, store = coordinator.node.status(), coordinator.node.store
        report = {"rows": store.row_count, "tombstones": store.tombstone_count}
        report |= {
            name: getattr(status, name) for name in ("owned", "incoming", "outgoing", "rows_streamed", "blocker")
        }
        return HTTPStatus.OK, json.dumps(report).encode() + b"\n"
    if not path.startswith("/rows/") or "?" in path:
        return HTTPStatus.BAD_REQUEST, b"the path must be /rows/KEY or /status, without a query\n"
    key = unquote_to_bytes(path.removeprefix("/rows/"))
    try:
        if method == "GET":
            value = await coordinator.read(key)
            return (HTTPStatus.NOT_FOUND, b"") if value is None else (HTTPStatus.OK, value)
        await coordinator.write(Row(key, version_at(time.time()), body, deleted=method == "DELETE"))
    except RowRejectedError as error:
        return HTTPStatus.BAD_REQUEST, f"{error}\n".encode()
    except QuorumError as error:
        return HTTPStatus.SERVICE_UNAVAILABLE, f"{error}\n".encode()
    return HTTPStatus.NO_CONTENT, b""


@asynccontextmanager
async def serve_clients(coordinator: Coordinator, port: int) -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()

    class Handler(BaseHTTPRequestHandler):
        timeout = CALL_SECONDS_MAX

        def respond(self) -> None:
            length = self.headers.get("Content-Length", "") if self.command == "PUT" else "0"
            is_valid = length.isdecimal() and int(length) <= VALUE_BYTES_MAX
            if not is_valid or len(body := self.rfile.read(int(length))) != int(length):
                self.send_error(HTTPStatus.BAD_REQUEST, f"expected a complete value of up to {VALUE_BYTES_MAX} bytes")
                return
            request = handle_request(coordinator, self.command, self.path, body)
            status, reply = asyncio.run_coroutine_threadsafe(request, loop).result()
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(reply)

        do_GET = do_PUT = do_DELETE = respond  # noqa: N815 - http.server looks up these names

    server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    server.daemon_threads = False  # Closing the server then waits for the requests in progress.
    threading.Thread(target=server.serve_forever).start()
    logging.getLogger("store").info("serving clients at http://127.0.0.1:%d", server.server_port)
    try:
        yield
    finally:
        await asyncio.to_thread(server.shutdown)
        await asyncio.to_thread(server.server_close)
        await coordinator.close()


async def until_signal(task: asyncio.Task[str | None]) -> str | None:
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signal_number, task.cancel)
    with suppress(asyncio.CancelledError):
        return await task
    return None


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("data_dir", type=Path, help="the directory for the rows and the identity of this node")
    parser.add_argument("--listen", default="127.0.0.1:7000", help="the host:port for other nodes")
    parser.add_argument("--http", type=int, default=8000, help="the loopback port for clients")
    parser.add_argument("--admin", default="7199", help="the port for nodetool")
    parser.add_argument("--seed", dest="seeds", action="append", default=[], help="the host:port of a node to join")
    parser.add_argument("--rack", default="rack1", help="the rack or availability zone of this node")
    parser.add_argument("--replication-factor", dest="copies", type=int, default=3, help="the copies of each row")
    parser.add_argument("--tls", type=Path, help="the certificate directory of this node, instead of GOSSIPER_SECRET")
    parser.add_argument("--replace", help="the host ID or endpoint of a dead node whose partitions this one takes")
    parser.add_argument("--throttle", type=float, default=64 * 2**20, help="the limit on repair, in bytes per second")
    parser.add_argument("--propagation-delay", type=float, default=3600, help="the seconds until a write is too late")
    return parser.parse_args()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        sys.exit(asyncio.run(run(parse_options())))
    except (AntiEntropyError, GossipError, OSError) as error:
        sys.exit(str(error))
