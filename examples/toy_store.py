"""A replicated dict. Run it in several terminals, and type `put KEY VALUE`, `get KEY` or `delete KEY`."""

import sys
import threading
import time

from antientropy import Replicator
from gossiper import Gossiper

rows: dict[str, tuple[int, str | None]] = {}  # The version and the value of each key. None is a deletion.
lock = threading.Lock()


def merge(changes: list[tuple[str, int, str | None]]) -> None:
    with lock:
        rows.update({key: (version, value) for key, version, value in changes if version > rows.get(key, (-1,))[0]})


def put(key: str, value: str | None) -> None:
    with lock:  # The new version exceeds the stored one, even if that came from a clock that is ahead.
        rows[key] = max(time.time_ns(), rows.get(key, (0,))[0] + 1), value
        replicator.push([(key, *rows[key])])  # This never waits.


g = Gossiper("toy")
replicator = Replicator(g, "kv", lambda: [(key, *row) for key, row in rows.copy().items()], merge)
with g:
    for line in sys.stdin:
        match line.split():
            case ["put", key, value]:
                put(key, value)
            case ["delete", key]:
                put(key, None)
            case ["get", key]:
                print(rows.get(key, (0, None))[1], flush=True)
