"""The floor of a put: a node that sends kvstore's messages over bare ``grpc.aio``, and commits them to LMDB.

Usage: ``python -m benchmarks.support.bare_store DIRECTORY ADDRESS PEER PEER``

A put reads the stored row here and on one peer. It then commits on all three nodes, and returns after two commits.
"""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import grpc
import lmdb

SERVICE: Final = "bare"
#: The start of a request, which contains its key.
_KEY: Final = slice(12)


async def serve(directory: str, address: str, *peers: str) -> None:
    """Serve the methods Write, Read and Commit until the process ends."""
    environment, writer = lmdb.open(directory, map_size=2**30), ThreadPoolExecutor(1)
    channels = [grpc.aio.insecure_channel(peer, [("grpc.http2.bdp_probe", 0)]) for peer in peers]
    read_peer: Any = channels[0].unary_unary(f"/{SERVICE}/Read")
    commit_peers: list[Any] = [channel.unary_unary(f"/{SERVICE}/Commit") for channel in channels]
    running: set[asyncio.Future[bytes]] = set()

    def store(request: bytes) -> bytes:
        with environment.begin(write=True) as transaction:
            transaction.put(request[_KEY], request)
        return b""

    async def read(key: bytes, _context: object = None) -> bytes:
        with environment.begin() as transaction:
            return bytes(transaction.get(key, b""))[_KEY]

    async def commit(request: bytes, _context: object = None) -> bytes:
        return await asyncio.get_running_loop().run_in_executor(writer, store, request)

    async def write(request: bytes, _context: object) -> bytes:
        await read(request[_KEY])
        await read_peer(request[_KEY], timeout=30, wait_for_ready=True)
        calls = [commit(request), *(call(request, timeout=30, wait_for_ready=True) for call in commit_peers)]
        for future in (futures := [*map(asyncio.ensure_future, calls)]):
            running.add(future)
            future.add_done_callback(running.discard)
        results = asyncio.as_completed(futures)
        await (await anext(results))
        return await (await anext(results))

    methods = {"Write": write, "Read": read, "Commit": commit}
    handlers: dict[str, Any] = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
    server = grpc.aio.server(options=[("grpc.http2.bdp_probe", 0)])
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, handlers)])
    server.add_insecure_port(address)
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
