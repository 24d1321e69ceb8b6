"""Scenarios over real gRPC connections, which outlive address changes: partitions, load balancers and moved nodes."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from relays import Relay, are_all_alive, create_member, wait_until

from gossiper import AsyncGossiper
from gossiper_tools.kvstore.devcluster.children import reserve_port


@pytest.mark.slow
async def test_members_reconnect_after_partition() -> None:
    async with AsyncExitStack() as stack:
        members: list[AsyncGossiper] = []
        relays: list[Relay] = []
        for _ in range(2):
            port = stack.enter_context(reserve_port())
            relays.append(Relay(port))
            seeds = tuple(known.endpoint for known in members)
            new_member = create_member(port, advertise=await relays[-1].serve(stack), seeds=seeds)
            members.append(await stack.enter_async_context(new_member))
        a, b = members
        await wait_until(lambda: are_all_alive(a, b))
        for relay in relays:
            relay.is_cut = True
        await wait_until(lambda: not a.is_alive(b.endpoint) and not b.is_alive(a.endpoint))
        await a.publish({"side": "left"})
        for relay in relays:
            relay.heal()
        await wait_until(lambda: are_all_alive(a, b))
        await wait_until(lambda: (view := b.member(a.endpoint)) is not None and view.get("side") == "left")


@pytest.mark.slow
async def test_members_seeded_by_load_balancer_form_one_cluster() -> None:
    """The members form one cluster even if the first starts alone and requests are routed back to their senders."""
    async with AsyncExitStack() as stack:
        ports = [stack.enter_context(reserve_port()) for _ in range(3)]
        balancer = Relay(ports[0])
        seed = await balancer.serve(stack)
        members = [create_member(port, seeds=(seed,)) for port in ports]
        await stack.enter_async_context(members[0])
        balancer.ports = tuple(ports[1:])
        await asyncio.gather(*(stack.enter_async_context(new_member) for new_member in members[1:]))
        balancer.ports = tuple(ports)
        await wait_until(lambda: are_all_alive(*members))


@pytest.mark.slow
async def test_members_that_swap_addresses_are_found_once_names_are_updated(tmp_path: Path) -> None:
    """Members find each other again, although existing connections still lead to the previously resolved addresses."""
    async with AsyncExitStack() as stack:
        ports = [stack.enter_context(reserve_port()) for _ in range(3)]
        names = [Relay(port) for port in ports]
        endpoints = [await name.serve(stack) for name in names]

        async def start(number: int, port: int) -> AsyncGossiper:
            settings = {"advertise": endpoints[number], "data_dir": tmp_path / str(number), "seeds": (endpoints[0],)}
            return await stack.enter_async_context(create_member(port, **settings))

        a, b, c = [await start(number, port) for number, port in enumerate(ports)]
        await wait_until(lambda: are_all_alive(a, b, c))
        await asyncio.gather(b.stop(), c.stop())
        b, c = await start(1, ports[2]), await start(2, ports[1])
        mismatches = "gossiper_echo_mismatches_total"
        await wait_until(lambda: a.metrics.value(mismatches) > 0)
        names[1].ports, names[2].ports = names[2].ports, names[1].ports
        await wait_until(lambda: are_all_alive(a, b, c))
