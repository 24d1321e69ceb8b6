"""Tests an ``ApplicationRowStore`` under a ``RepairService`` without a gossiper."""

from contextlib import AsyncExitStack

from dict_database import DictDatabase
from repair_cluster import Clock, make_rows, wait_until

from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairService, RepairState, Row
from antientropy.repair.rpc.memory import MemoryPeerTransport, serve
from gossiper.testing import run
from peerkit.rpc.fake_network import MemoryNetwork

ENDPOINTS = ("127.0.0.1:7100", "127.0.0.2:7100")


def test_existing_table_is_repaired_and_purged_with_one_scan() -> None:
    database, peer, clock = DictDatabase(), MemoryRowStore(), Clock()
    database.save([(row.key, 1, row.value) for row in make_rows(20)] + [(b"deleted here", 2, None)])
    peer.apply(
        [*make_rows(20, version=2, start=10), Row(b"deleted here", 1, b"old"), Row(b"key0", 2, b"", deleted=True)]
    )
    expected = {*make_rows(9, start=1), *make_rows(20, version=2, start=10)}

    async def repair_and_purge() -> None:
        network, services = MemoryNetwork(), []
        async with AsyncExitStack() as stack:
            stack.push_async_callback(network.close)
            for endpoint, store in zip(ENDPOINTS, (stack.enter_context(database.open()), peer), strict=True):
                service = RepairService(
                    {"kv": store},
                    FixedMembership(endpoint, ENDPOINTS),
                    RepairConfig(version_at=int, propagation_delay_seconds=0, purge_interval_seconds=1),
                    transport=MemoryPeerTransport(network, endpoint),
                    clock=clock,
                )
                serve(network, endpoint, service._engine.peer_service)
                services.append(await stack.enter_async_context(service))
            for service in (*services, *services):  # A purge needs two repairs, and each side coordinates.
                assert (await service.run("kv")).state is RepairState.COMPLETED
                clock.offset_seconds += 10
            await wait_until(lambda: len(database.rows) == peer.row_count == len(expected))

    run(repair_and_purge())
    assert {Row(*row) for row in database.rows.values()} == set(peer.scan()) == expected
    assert database.scan_count == 1
