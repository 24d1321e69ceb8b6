"""Tests of the command lines that operators take over from Cassandra: all keyspaces, -pr, and addresses from status."""

import asyncio
import json
import signal
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import combinations

import pytest
from commands import run_nodetool
from fake_repair import COMPLETED, STARTING, FakeRepairService, make_statistics, serve_repair_admin
from replicated_dicts import Store, fail, number_rows

from antientropy import RepairOptions, RepairState, RepairUpdate
from antientropy.errors import RepairRequestError, ServiceStoppedError
from gossiper import AsyncGossiper

Capture = pytest.CaptureFixture[str]
KEYSPACES = ("carts", "orders", "users")


@asynccontextmanager
async def start_members(count: int, *keyspaces: str, host: str = "127.0.0.1") -> AsyncIterator[list[dict[str, Store]]]:
    """Start members that know each other, and yield the stores of each by keyspace."""
    members: list[AsyncGossiper] = []
    stores = [{name: Store({}, keyspace=name, name=f"db{number}") for name in keyspaces} for number in range(count)]
    async with AsyncExitStack() as stack:
        for local_stores in stores:
            seeds = [member.endpoint for member in members]
            member = AsyncGossiper(
                "test", listen=f"{host}:0", interval_seconds=0.1, acceptable_pause_seconds=60, seeds=seeds
            )
            for store in local_stores.values():
                store.attach(member)
            members.append(await stack.enter_async_context(member))
        async with asyncio.timeout(30):
            while any(len(member.members(alive=True)) < count for member in members):
                await asyncio.sleep(0.02)
        yield stores


@pytest.mark.slow
async def test_options_apply_to_every_keyspace_and_one_failure_does_not_stop_the_others(capsys: Capture) -> None:
    async with start_members(2, *KEYSPACES) as (local, remote):
        command = ("-h", local["users"].member.endpoint, "repair")
        for store in local.values():
            store.rows = number_rows(3)

        def count_rows() -> list[int]:
            return [len(store.rows) for store in remote.values()]

        preview = await run_nodetool(capsys, *command, "--preview", "--exit-code", "--output", "json")
        results = [(result["keyspace"], result["rows_differing"]) for result in preview.json["keyspaces"]]
        assert (preview.status, results, count_rows()) == (3, [(name, 3) for name in KEYSPACES], [0, 0, 0])
        assert ((await run_nodetool(capsys, *command, "--key", "key1")).status, count_rows()) == (0, [1, 1, 1])
        named = await run_nodetool(capsys, *command, "users", "--output", "json")
        assert (named.json["keyspace"], count_rows()) == ("users", [1, 1, 3])

        remote["carts"].scan = fail
        result = await run_nodetool(capsys, *command)
        result.assert_error(1, "carts")
        assert ("orders" in result.err, count_rows()) == (False, [1, 3, 3])
        assert all(f"Keyspace {name}: " in result.out for name in KEYSPACES)

        remote["carts"].scan = remote["carts"].list_rows
        assert ((await run_nodetool(capsys, *command, "-pr")).status, count_rows()) == (0, [3, 3, 3])


@dataclass
class ScriptedService(FakeRepairService):
    """A service whose repairs end as ``endings`` says for their keyspace. With None, a repair never ends."""

    endings: dict[str, RepairUpdate | Exception | None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.keyspaces = tuple(self.endings)

    async def repair(self, keyspace: str, options: RepairOptions, **_: object) -> AsyncGenerator[RepairUpdate]:
        self.calls.append((keyspace,))
        yield replace(STARTING, message=f"Starting {keyspace}")
        ending = self.endings[keyspace] or await asyncio.Future[RepairUpdate]()
        if isinstance(ending, Exception):
            raise ending
        yield ending


#: The endings of a validation by their exit status, from best to worst.
ENDINGS: dict[int, RepairUpdate | Exception] = {
    0: replace(COMPLETED, statistics=make_statistics(rows_differing=0, pairs_equal=3)),
    3: COMPLETED,
    4: replace(COMPLETED, state=RepairState.PARTIAL),
    2: RepairRequestError("no such peer"),
    1: replace(COMPLETED, state=RepairState.FAILED),
    5: ServiceStoppedError("shutting down"),
}


@pytest.mark.parametrize(("better", "worse"), list(combinations(ENDINGS, 2)))
async def test_exit_status_is_the_worst_of_all_keyspaces(capsys: Capture, better: int, worse: int) -> None:
    for first, second in (better, worse), (worse, better):
        service = ScriptedService(endings={"a": ENDINGS[first], "b": ENDINGS[second]})
        async with serve_repair_admin(service) as port:
            result = await run_nodetool(capsys, "repair", "-vd", "--output", "json", port=port)
        assert result.status == worse
        assert [entry["keyspace"] for entry in result.json["keyspaces"]] == ["a", "b"]
        assert len(service.calls) == (1 if first == 5 else 2)
        assert ("keyspace b: " in result.err) is (second != 0 or first == 5)


@pytest.mark.slow
async def test_ctrl_c_starts_no_further_keyspace_and_keeps_the_results() -> None:
    service = ScriptedService(endings={"a": COMPLETED, "b": None, "c": COMPLETED})
    async with serve_repair_admin(service) as port, asyncio.timeout(60):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gossiper_tools.nodetool", "-p", str(port), "repair", "--output", "json"),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        assert process.stderr is not None
        await process.stderr.readuntil(b"Starting b\n")
        process.send_signal(signal.SIGINT)
        out, err = await process.communicate()
    assert (process.returncode, service.calls) == (130, [("a",), ("b",)])
    assert [entry["outcome"] for entry in json.loads(out)["keyspaces"]] == ["completed", "failed", "failed"]
    assert b"keyspace c: not started" in err


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["--validate", "--preview"])
async def test_check_that_compares_nothing_is_not_in_sync(capsys: Capture, mode: str) -> None:
    async with start_members(2, "kv") as (first, second):
        command = ("-h", second["kv"].member.endpoint, "repair", mode)
        not_primary = await run_nodetool(capsys, *command, "-pr", "--exit-code")
        await first["kv"].member.stop()
        async with asyncio.timeout(30):
            while len(second["kv"].member.members(alive=True)) > 1:
                await asyncio.sleep(0.02)
        results = [
            not_primary,
            await run_nodetool(capsys, *command),
            await run_nodetool(capsys, *command, "--exit-code"),
        ]
        report = (await run_nodetool(capsys, *command, "--output", "json")).json
    assert [result.status for result in results] == [0, 4 if mode == "--validate" else 0, 4]
    assert all(
        "Nothing" in result.out and "in sync" not in result.out and "success" not in result.out for result in results
    )
    assert report["pairs_compared"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
async def test_addresses_from_status_select_their_nodes(capsys: Capture, host: str) -> None:
    async with start_members(2, "kv", host=host) as (first, _):
        status = await run_nodetool(capsys, "-h", first["kv"].member.endpoint, "status")
        addresses = [line.split()[1] for line in status.out.splitlines() if line.startswith("UN")]
        assert len(addresses) == 2
        for address in addresses:
            for port in None, address.rpartition(":")[2]:
                info = await run_nodetool(capsys, "-h", address, "info", "--output", "json", port=port)
                assert info.json["endpoint"] == address
        assert (await run_nodetool(capsys, "-h", addresses[0], "repair", "-hosts", host)).status == 0
