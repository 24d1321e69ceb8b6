"""Publishing, events and direct calls, through the blocking ``Gossiper``."""

import asyncio
import json
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import count, islice
from queue import SimpleQueue
from typing import Final

from xxhash import xxh3_64_intdigest

from benchmarks.floors.bare_server import serve_and_connect
from benchmarks.floors.members import PUBLISHES_PER_INTERVAL, copy_table, run_member_among, run_pair, start_interval
from benchmarks.floors.timing import Growth, Workload, define_case


@contextmanager
def _run_bare_publisher(on_change: Callable[[object], None]) -> Iterator[Callable[[dict[str, str]], int]]:
    """Yield a function that lets the event loop of another thread store and hash values, and returns their version."""
    state: dict[str, tuple[int, str, int]] = {}
    versions, replies = count(), SimpleQueue[int]()

    def store(values: dict[str, str]) -> None:
        version = next(versions)
        for key, value in values.items():
            state[key] = version, value, xxh3_64_intdigest(f"{key} {value}".encode())
        on_change(values)
        replies.put(version)

    def publish(values: dict[str, str]) -> int:
        loop.call_soon_threadsafe(store, values)
        return replies.get()

    with closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield publish
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


@define_case("publish", 100, "members", Growth.CONSTANT, calls=PUBLISHES_PER_INTERVAL)
def publish_value(size: int) -> Iterator[Workload]:
    with run_member_among(size) as member, _run_bare_publisher(lambda _: None) as publish:
        changes = ({"load": str(number)} for number in count())
        yield Workload(
            lambda: member.publish(next(changes)),
            lambda: publish(next(changes)),
            start_turn=lambda: start_interval(member),
        )


@define_case("event", 100, "members", Growth.CONSTANT, calls=PUBLISHES_PER_INTERVAL)
def receive_event(size: int) -> Iterator[Workload]:
    """A value is published, and a subscriber reads its event."""
    queue = SimpleQueue[object]()
    with (
        run_member_among(size) as member,
        closing(member.events()) as events,
        _run_bare_publisher(queue.put) as publish,
    ):
        events.discard_pending()
        changes = ({"load": str(number)} for number in count())
        yield Workload(
            lambda: (member.publish(next(changes)), next(events)),
            lambda: (publish(next(changes)), queue.get()),
            start_turn=lambda: start_interval(member),
        )


@define_case("subscribe", 100, "members", Growth.LINEAR, calls=10)
def subscribe(size: int) -> Iterator[Workload]:
    """A new subscriber reads the two events that introduce each peer."""
    with run_member_among(size) as member:
        table = copy_table(member)

        def run() -> object:
            with closing(member.events()) as events:
                return list(islice(events, 2 * (size - 1)))

        def run_floor() -> object:
            queue = deque((kind, record) for _, record in sorted(table.items()) for kind in ("joined", "alive"))
            return [queue.popleft() for _ in range(len(queue))]

        yield Workload(run, run_floor)


@define_case("call", 100, "strings", Growth.LINEAR, calls=50)
def call_peer(size: int) -> Iterator[Workload]:
    """A handler returns the list that it receives. The times include both members."""
    value = [f"user:{number}" for number in range(size)]
    with (
        run_pair(lambda member: member.handler("echo")(lambda value: value)) as (client, server),
        serve_and_connect(lambda request: json.dumps(json.loads(request)).encode()) as call,
    ):
        assert client.call(server.endpoint, "echo", value) == value
        yield Workload(
            lambda: client.call(server.endpoint, "echo", value), lambda: json.loads(call(json.dumps(value).encode()))
        )


CASES: Final = (publish_value, receive_event, subscribe, call_peer)
