"""The floor of a command, which imports only gRPC: ``bare_client.py ADDRESS (call TEXT | scan | load FILE)``."""

import json
import marshal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import batched

import grpc

BATCH_ROWS = 1000


@contextmanager
def open_channel(address: str) -> Iterator[Callable[[bytes], bytes]]:
    """Yield a function that calls the server of :mod:`benchmarks.floors.bare_server`."""
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        yield partial(channel.unary_unary("/bare/call"), timeout=60)


def main(address: str, command: str, argument: str = "") -> None:
    with open_channel(address) as call:
        if command == "load":
            with open(argument, "rb") as file:  # noqa: PTH123 - pathlib would be another import
                for rows in batched(map(json.loads, file), BATCH_ROWS, strict=False):
                    call(marshal.dumps([(row["key"].encode(), row["value"].encode()) for row in rows]))
        elif command == "scan":
            after = b""
            while after is not None:
                page, after = marshal.loads(call(after))
                print("\n".join(f"{key.decode()}\t{value.decode()}" for key, value in page))
        else:
            print(call(argument.encode()).decode())


if __name__ == "__main__":
    main(*sys.argv[1:])
