"""The floor of a repair: a program that is told which rows a replica has missed, and copies them.

It reads those rows from one LMDB file and verifies their checksums, and sends them through one gRPC stream. It then
hashes each, reads the row that it replaces, and commits once. It searches for nothing, and keeps no index.
"""

import asyncio
import struct
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from itertools import batched
from random import Random
from statistics import median
from typing import Any, Final

import grpc
import lmdb
from xxhash import xxh3_64_digest, xxh3_128_digest

from benchmarks.support.rows import VALUE_BYTES

#: A key with its token, a version and a value.
_ROW: Final = struct.Struct(f"24s8s{VALUE_BYTES}s")
_CHUNK_ROWS: Final = 4_096


def _build_record(key: bytes, version: bytes, value: bytes) -> bytes:
    payload = version + xxh3_128_digest(key + version + xxh3_128_digest(value)) + value
    return payload + xxh3_64_digest(payload)


def _read(transaction: Any, keys: Sequence[bytes]) -> list[bytes]:
    records = [record for _, record in transaction.cursor().getmulti(keys)]
    assert all(record.endswith(xxh3_64_digest(record[:-8])) for record in records)
    return records


def _fill(environment: Any, keys: Sequence[bytes], version: int, rng: Random) -> None:
    with environment.begin(write=True) as transaction:
        transaction.cursor().putmulti(
            (key, _build_record(key, version.to_bytes(8), rng.randbytes(VALUE_BYTES))) for key in keys
        )


async def _time_copy(source: Any, target: Any, keys: Sequence[bytes]) -> float:
    async def send() -> AsyncIterator[bytes]:
        for page in batched(keys, _CHUNK_ROWS, strict=False):
            with source.begin() as transaction:
                pairs = zip(page, _read(transaction, page), strict=True)
                yield b"".join([key + record[:8] + record[24:-8] for key, record in pairs])

    async def receive(chunks: AsyncIterator[bytes], _context: object) -> bytes:
        records = {row[0]: _build_record(*row) async for chunk in chunks for row in _ROW.iter_unpack(chunk)}
        with target.begin(write=True) as transaction:
            assert all(map(bytes.__gt__, records.values(), _read(transaction, [*records])))
            transaction.cursor().putmulti(records.items())
        return b"%d" % len(records)

    server = grpc.aio.server()
    handlers: dict[str, Any] = {"Copy": grpc.stream_unary_rpc_method_handler(receive)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("bare", handlers)])
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}") as channel:
        await server.start()
        await channel.channel_ready()
        copy: Any = channel.stream_unary("/bare/Copy")
        started_at = time.process_time()
        assert int(await copy(send(), timeout=60)) == len(keys)
        seconds = time.process_time() - started_at
    await server.stop(None)
    return seconds


def time_bare_repair(row_count: int, missed_count: int, runs: int) -> float:
    """Return the median CPU time of copying ``missed_count`` updates to a store of ``row_count`` rows."""
    rng, times = Random(1), []
    keys = sorted(xxh3_64_digest(key := b"user%012d" % number) + key for number in range(row_count))
    with (
        tempfile.TemporaryDirectory(prefix="benchmark-") as directory,
        lmdb.open(f"{directory}/source", map_size=2**34) as source,
        lmdb.open(f"{directory}/target", map_size=2**34) as target,
    ):
        for environment in source, target:
            _fill(environment, keys, 0, rng)
        for run in range(runs):
            _fill(source, missed := sorted(rng.sample(keys, missed_count)), run + 1, rng)
            times.append(asyncio.run(_time_copy(source, target, missed)))
    return median(times)
