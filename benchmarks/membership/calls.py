"""Measure the rate of sequential direct calls between two processes, relative to a bare grpc.aio unary call.

Usage: ``python -m benchmarks.membership.calls [--calls N] [--repetitions N] [--json]``

Both kinds of call echo a short value to an async handler, in plaintext on loopback. They take turns, and the result is
the median of the ratios. By default a member's protocol has its own thread, which costs each call four thread switches.
The bare calls run in processes of their own, because a second event loop that uses gRPC would slow them down.
"""

import asyncio
import multiprocessing
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from multiprocessing.connection import Connection
from typing import Any, Final

import grpc.aio

from benchmarks.support.common import create_parser, format_table, print_result
from gossiper import AsyncGossiper

KINDS: Final = ("bare grpc.aio", "default", "own_thread=False")
_WAIT_SECONDS: Final = 120.0
Call = Callable[[str], Awaitable[Any]]


async def echo(value: Any, _context: object = None) -> Any:
    """Return ``value``."""
    return value


@asynccontextmanager
async def open_peer(kind: str) -> AsyncIterator[tuple[str, Call]]:
    """Yield the endpoint of an echo server, and a function that calls the one at another endpoint."""
    if kind != KINDS[0]:
        member = AsyncGossiper("bench", listen="127.0.0.1:0", plaintext=True, own_thread=kind == "default")
        member.handler("echo")(echo)
        async with member:
            yield member.endpoint, lambda endpoint: member.call(endpoint, "echo", "user:42")
        return
    server = grpc.aio.server()
    methods: dict[str, Any] = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("bench", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    stubs: dict[str, Any] = {}

    async def call(endpoint: str) -> Any:
        if endpoint not in stubs:
            stubs[endpoint] = grpc.aio.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]).unary_unary(
                "/bench/Echo"
            )
        return await stubs[endpoint](b"user:42", timeout=5)

    yield f"127.0.0.1:{port}", call


async def serve(kind: str, pipe: Connection) -> None:
    """Send the local endpoint through ``pipe``, and then the rate for each endpoint and count that it receives."""
    async with open_peer(kind) as (own_endpoint, call):
        pipe.send(own_endpoint)
        while pipe.readable:
            endpoint, count = await asyncio.to_thread(pipe.recv)
            await call(endpoint)
            started_at = time.perf_counter()
            for _ in range(count):
                await call(endpoint)
            pipe.send(count / (time.perf_counter() - started_at))


def run_peer(kind: str, pipe: Connection) -> None:
    """Run :func:`serve` until the process is killed."""
    asyncio.run(serve(kind, pipe))


def receive(pipe: Connection) -> Any:
    """Return the next message of a peer, or raise ``TimeoutError``."""
    if not pipe.poll(_WAIT_SECONDS):
        raise TimeoutError("a process of the benchmark does not reply")
    return pipe.recv()


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--calls", type=int, default=2_000, help="calls per repetition (default: %(default)s)")
    parser.add_argument("--repetitions", type=int, default=7, help="turns of each kind (default: %(default)s)")
    options = parser.parse_args()
    if min(options.calls, options.repetitions) < 1:
        parser.error("--calls and --repetitions must be at least 1")
    context = multiprocessing.get_context("spawn")
    rates: dict[str, list[float]] = {kind: [] for kind in KINDS}
    with ExitStack() as stack:

        def start(kind: str) -> tuple[Connection, str]:
            pipe, child_pipe = context.Pipe()
            process = context.Process(target=run_peer, args=(kind, child_pipe))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            return pipe, receive(pipe)

        peers = {kind: (start(kind), start(kind)) for kind in KINDS}
        for _ in range(options.repetitions):
            for kind, ((client, _), (_, endpoint)) in peers.items():
                client.send((endpoint, options.calls))
                rates[kind].append(receive(client))
    ratios = {
        kind: statistics.median(own / bare for own, bare in zip(rates[kind], rates[KINDS[0]], strict=True))
        for kind in KINDS
    }
    rows = [[kind, statistics.median(rates[kind]), ratios[kind]] for kind in KINDS]
    table = format_table(["sequential calls", "per second", "relative"], rows)
    print_result({"rates": rates, "ratios": ratios}, table, as_json=options.json)


if __name__ == "__main__":
    main()
