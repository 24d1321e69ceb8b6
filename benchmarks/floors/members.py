"""The running members on which the cases operate."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Final, NoReturn

from benchmarks.gossip.large_table import _build_state
from benchmarks.support.common import Json
from benchmarks.support.engines import add_members
from gossiper import Gossiper
from gossiper.testing import MemoryNetwork
from gossiper.transport.memory import MemoryTransport
from gossiper_tools.kvstore.devcluster.children import wait_until

#: The gossip interval of a member with a filled table. No round and no timeout then falls into a measurement.
_INTERVAL_SECONDS: Final = 60
_ENDPOINT: Final = "127.0.0.1:7000"
PUBLISHES_PER_INTERVAL: Final = 15


class _SilentTransport(MemoryTransport):
    """A transport whose peers never reply. A refused connection would make the member investigate them."""

    async def send(self, *_arguments: object, **_options: object) -> NoReturn:
        await asyncio.Event().wait()
        raise AssertionError("nothing sets the event")

    watch = send


@contextmanager
def run_member_among(count: int, *, has_listener: bool = False) -> Iterator[Gossiper]:
    """Run a member that considers ``count`` members alive, including itself. The others exist only in its table."""
    member = Gossiper(
        "benchmark",
        listen="127.0.0.1:0" if has_listener else _ENDPOINT,
        transport=None if has_listener else _SilentTransport(MemoryNetwork(), _ENDPOINT),
        plaintext=True,
        interval_seconds=_INTERVAL_SECONDS,
    )
    member.start()
    try:
        member.wait_joined()
        runner, rng = member._runner, Random(1)  # noqa: SLF001 - forming a cluster of this size would take minutes
        endpoints = [f"127.1.{number >> 8}.{number & 255}:7000" for number in range(1, count)]
        states = [_build_state(number, endpoint, runner.clock(), rng) for number, endpoint in enumerate(endpoints)]
        runner.access.run_between_changes(lambda: add_members(runner.engine.state, states))
        yield member
        assert len(member.members(alive=True)) == count, "the table has changed during the measurement"
    finally:
        member.abort()


def start_interval(member: Gossiper) -> None:
    """Advance the member's heartbeat, which lets it publish ``PUBLISHES_PER_INTERVAL`` times without waiting."""
    runner = member._runner  # noqa: SLF001 - a real round would take a minute, and send messages
    runner.access.run_between_changes(runner.engine.local.tick)


@contextmanager
def run_pair(set_up: Callable[[Gossiper], object]) -> Iterator[tuple[Gossiper, Gossiper]]:
    """Run two members that communicate through gRPC. ``set_up`` receives each before its start."""
    first = Gossiper("benchmark", listen="127.0.0.1:0", plaintext=True)
    set_up(first)
    with first:
        second = Gossiper("benchmark", listen="127.0.0.1:0", plaintext=True, seeds=[first.endpoint])
        set_up(second)
        with second:
            wait_until(
                lambda: all(len(member.members(serving=True)) == 2 for member in (first, second)),
                "the members do not see each other",
            )
            yield first, second


def copy_table(member: Gossiper) -> dict[str, Json]:
    """Return the member's view as plain data by endpoint, on which the floors operate."""
    return {
        view.endpoint: {
            "endpoint": view.endpoint,
            "alive": view.alive,
            "serving": view.serving,
            "generation": view.generation,
            "values": dict(view.metadata),
        }
        for view in member.members()
    }
