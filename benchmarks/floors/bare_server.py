"""The gRPC server of the floors, which has no interceptors, no protobuf and no event loop."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc

from benchmarks.floors.bare_client import open_channel

Handler = Callable[[bytes], bytes]


@contextmanager
def serve(handler: Handler) -> Iterator[str]:
    """Handle the calls of :mod:`benchmarks.floors.bare_client` in a thread, and yield the server's address."""
    with ThreadPoolExecutor(1) as executor:
        server = grpc.server(executor)
        methods: dict[str, Any] = {"call": grpc.unary_unary_rpc_method_handler(lambda request, _: handler(request))}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("bare", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(None).wait()


@contextmanager
def serve_and_connect(handler: Handler) -> Iterator[Handler]:
    """Yield a function that calls ``handler`` through gRPC."""
    with serve(handler) as address, open_channel(address) as call:
        yield call
