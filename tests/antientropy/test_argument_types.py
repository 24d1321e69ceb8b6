"""Tests that the public classes reject an argument of the wrong type, and name it."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from antientropy import (
    AsyncReplicator,
    AsyncSharedMap,
    ConfigError,
    FixedMembership,
    LmdbRowStore,
    MemoryRowStore,
    MerkleTree,
    RepairConfig,
    RepairOptions,
    Replicator,
    Row,
    SchedulerSettings,
    SharedMap,
    TokenRange,
    next_version,
    token_of,
)
from gossiper import AsyncGossiper, Gossiper

Store = MemoryRowStore | LmdbRowStore
#: The wrong values by the name of the argument.
WrongValues = Mapping[str, Any]

PEER = "127.0.0.2:7100"
ROW = Row(b"key", 1, b"value")
TREE = MerkleTree({"key": "value"})
NOT_BOOL: list[object] = ["false", 1, None]
NOT_INT: list[object] = ["1", 1.0, True, None]
NOT_BYTES: list[object] = ["key", 1, bytearray(b"key")]
NOT_STRINGS: list[object] = [PEER, PEER.encode(), [7100], None]
NOT_RANGES: list[object] = [TokenRange(0, 1), [(0, 1)], None]
NOT_ROWS: list[object] = [ROW, [ROW, (b"other", 1, b"")], None]
MAP_ARGUMENTS: WrongValues = {"name": [b"flags", None], "path": [1, b"maps"], "clock": [1.0, None]}
REPLICATOR_ARGUMENTS: WrongValues = {
    "keyspace": [b"kv", None],
    "scan": [[]],
    "merge": [None],
    "store": [1],
    "interval_seconds": ["1", True],
    "serve_stale": NOT_BOOL,
}


def with_gossiper(cls: Any, gossiper_class: Any) -> Callable[..., object]:
    return lambda **arguments: cls(gossiper_class("toy", listen="127.0.0.1:0"), **arguments)


#: Each function with valid arguments, the error that it raises, and the wrong values.
FUNCTIONS: dict[str, tuple[Callable[..., object], type[Exception], WrongValues]] = {
    "RepairOptions": (
        RepairOptions,
        TypeError,
        {"mode": ["preview", None], "token_ranges": NOT_RANGES, "parent_id": [1], "strategy": [None]}
        | dict.fromkeys(["peers", "datacenters"], NOT_STRINGS)
        | dict.fromkeys(["primary_only", "full", "force", "trace", "further_keys"], NOT_BOOL),
    ),
    "TokenRange": (partial(TokenRange, first=0, last=1), TypeError, {"first": NOT_INT, "last": NOT_INT}),
    "Row": (
        partial(Row, key=b"key", version=1, value=b""),
        TypeError,
        {"key": NOT_BYTES, "version": NOT_INT, "value": [*NOT_BYTES, None], "deleted": NOT_BOOL},
    ),
    "MemoryRowStore": (MemoryRowStore, TypeError, {"value_bytes_max": NOT_INT}),
    "LmdbRowStore": (
        partial(LmdbRowStore, path="store"),
        TypeError,
        {"path": [1, None], "map_bytes_max": NOT_INT, "durable": NOT_BOOL, "value_bytes_max": NOT_INT},
    ),
    "salvage": (partial(LmdbRowStore.salvage, path="store", on_row=print), TypeError, {"path": [1], "on_row": [[]]}),
    "FixedMembership": (
        partial(FixedMembership, local_endpoint="127.0.0.1:7100", replicas=[PEER]),
        ConfigError,
        {"local_endpoint": [7100, None], "replicas": NOT_STRINGS},
    ),
    "RepairConfig": (RepairConfig, ConfigError, {"rpc_timeout_seconds": ["1", True], "version_at": [1]}),
    "SchedulerSettings": (
        SchedulerSettings,
        ConfigError,
        {"enabled": NOT_BOOL, "period_seconds": ["1", True, None], "windows": NOT_STRINGS},
    ),
    "MerkleTree": (MerkleTree, TypeError, {"pairs": [None, "ab", {"key": 1}]}),
    "diff": (TREE.diff, TypeError, {"other": [TREE.to_bytes()]}),
    "hash_children": (TREE.hash_children, TypeError, {"nodes": NOT_RANGES}),
    "diff_children": (
        partial(TREE.diff_children, nodes=[], hashes=TREE.hash_children([])),
        TypeError,
        {"nodes": NOT_RANGES, "hashes": ["MKT", 12, None]},
    ),
    "keys_in": (TREE.keys_in, TypeError, {"ranges": NOT_RANGES}),
    "from_bytes": (MerkleTree.from_bytes, TypeError, {"data": ["MKT", None]}),
    "SharedMap": (partial(with_gossiper(SharedMap, Gossiper), name="flags"), TypeError, MAP_ARGUMENTS),
    "AsyncSharedMap": (partial(with_gossiper(AsyncSharedMap, AsyncGossiper), name="flags"), TypeError, MAP_ARGUMENTS),
    "Replicator": (
        partial(with_gossiper(Replicator, Gossiper), keyspace="kv", scan=list, merge=print),
        TypeError,
        REPLICATOR_ARGUMENTS,
    ),
    "AsyncReplicator": (
        partial(with_gossiper(AsyncReplicator, AsyncGossiper), keyspace="kv", scan=list, merge=print),
        TypeError,
        REPLICATOR_ARGUMENTS,
    ),
    "next_version": (next_version, ValueError, {"stored": ["1", 1.0, True]}),
    "token_of": (token_of, TypeError, {"key": ["key", 1, None]}),
}
#: The valid arguments and the wrong values for each method of a store.
METHODS: dict[str, tuple[dict[str, object], WrongValues]] = {
    "put": (
        {"key": b"key", "value": b"", "version_min": 1},
        {"key": NOT_BYTES, "value": NOT_BYTES, "version_min": NOT_INT},
    ),
    "get": ({}, {"key": NOT_BYTES}),
    "get_many": ({"keys": [b"key"]}, {"keys": [b"key", ["key"], None], "bytes_max": ["1", 1.0]}),
    "apply": ({"rows": [ROW]}, {"rows": NOT_ROWS, "from_repair": NOT_BOOL}),
    "write": ({"rows": [ROW]}, {"rows": NOT_ROWS, "write_backs": NOT_ROWS}),
    "scan": ({}, {"token_range": [(0, 1)], "after_key": NOT_BYTES, "limit": NOT_INT, "bytes_max": ["1"]}),
    "drop_range": ({}, {"token_range": [(0, 1), None]}),
    "read_metadata": ({}, {"name": [b"name"]}),
    "write_metadata": ({"name": "name", "value": b""}, {"name": [b"name"], "value": NOT_BYTES}),
    "partition_of": ({}, {"key": ["key", 1]}),
}


@pytest.fixture(params=["memory", "lmdb"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    store = MemoryRowStore() if request.param == "memory" else LmdbRowStore(tmp_path, durable=False)
    yield store
    store.close()


def assert_rejected(function: Callable[..., object], error: type[Exception], wrong_values: WrongValues) -> None:
    for name, values in wrong_values.items():
        for value in values:
            with pytest.raises(error, match=rf"\b{name}:? must be"):
                function(**{name: value})


@pytest.mark.parametrize("name", FUNCTIONS)
def test_wrong_type_is_rejected_by_name(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert_rejected(*FUNCTIONS[name])
    assert not (tmp_path / "store").exists()


@pytest.mark.parametrize("method", METHODS)
def test_store_rejects_a_wrong_type_before_it_writes(store: Store, method: str) -> None:
    arguments, wrong_values = METHODS[method]
    assert_rejected(partial(getattr(store, method), **arguments), TypeError, wrong_values)
    assert (store.row_count, store.interrupted_write_count) == (0, 0)


def test_lists_become_tuples() -> None:
    peers: Any = [PEER]
    ranges: Any = [TokenRange(0, 1)]
    windows: Any = ["22:00-06:00"]
    options = RepairOptions(peers=peers, token_ranges=ranges)
    assert (options.peers, options.token_ranges) == ((PEER,), (TokenRange(0, 1),))
    assert SchedulerSettings(period_seconds=86_400, windows=windows).windows == ("22:00-06:00",)


def test_numpy_integers_are_accepted_and_do_not_overflow(store: Store) -> None:
    highest: Any = np.uint64(2**64 - 1)
    assert TokenRange(highest, highest).last + 1 == 2**64
    assert store.put(b"key", b"", version_min=highest).version + 1 == 2**64


def test_partition_is_the_first_byte_of_the_token(store: Store) -> None:
    keys = [b"key%d" % number for number in range(20)]
    assert list(map(store.partition_of, keys)) == [token_of(key).to_bytes(8)[0] for key in keys]
