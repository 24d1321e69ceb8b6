"""A map keeps its values through defaults, through the workers of gunicorn, and through the end of a child."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from example_programs import Programs, request_json

from antientropy import SharedMap
from gossiper import GossipConfig, Gossiper
from gossiper.testing import BlockingCluster

APP = """
import json, os
from antientropy import SharedMap
from gossiper import Gossiper

g = Gossiper("shop")
flags = SharedMap(g, "flags")

def app(environ, respond):
    g.start()
    g.wait_joined()
    if environ["REQUEST_METHOD"] == "PUT":
        flags["sale"] = True
    respond("200 OK", [])
    return [json.dumps([os.getpid(), flags.copy()]).encode()]
"""
CHILD = """
import multiprocessing, sys, threading, time
from antientropy import SharedMap
from gossiper import GossipConfig, Gossiper

def work(seed):
    g = Gossiper(GossipConfig.local(seeds=(seed,)))
    flags = SharedMap(g, "flags")
    g.start()
    g.wait_joined()
    threading.Timer(0.5, flags.update, [dict.fromkeys(map(str, range(2000)), "v")]).start()

if __name__ == "__main__":
    child = multiprocessing.get_context(sys.argv[1]).Process(target=work, args=[sys.argv[2]])
    child.start()
    child.join()
    sys.exit(child.exitcode)
"""
POOL = """
import multiprocessing, sys
from antientropy import SharedMap
from gossiper import GossipConfig, Gossiper

def work(seed):
    g = Gossiper(GossipConfig.local(seeds=(seed,)))
    flags = SharedMap(g, "flags")
    g.start()
    g.wait_joined()
    flags.update(dict.fromkeys(map(str, range(10_000)), "v" * 200))

if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        pool.map(work, sys.argv[1:])
"""


@pytest.mark.parametrize("first", ["write", "default", "write after a deletion"])
def test_later_default_loses_to_a_value_that_has_not_arrived(first: str, blocking_cluster: BlockingCluster) -> None:
    maps, offsets = list[SharedMap](), iter([0, 60])

    def setup(member: Gossiper) -> None:
        offset = next(offsets)
        maps.append(SharedMap(member, "flags", clock=lambda: time.time() + offset))

    members = [blocking_cluster.start_node(setup=setup) for _ in range(2)]
    one, two = maps
    keys = [f"key{number}" for number in range(20)]
    if first == "write after a deletion":
        one.update(dict.fromkeys(keys, "old"))
        blocking_cluster.wait_until(lambda: len(two) == len(keys))
        one.clear()
        blocking_cluster.wait_until(lambda: not two)
    blocking_cluster.partition(*members)
    for key in keys:
        (one.setdefault if first == "default" else one.__setitem__)(key, "cluster")
        assert (two.setdefault(key, "default"), two.setdefault(key, "other")) == ("default", "default")
    blocking_cluster.heal()
    blocking_cluster.wait_until(lambda: one.copy() == two.copy())
    assert set(two.values()) == {"cluster"}


@pytest.mark.slow
def test_map_without_a_path_lasts_as_long_as_its_gunicorn_master(
    tmp_path: Path, eventually: Callable[..., None]
) -> None:
    (tmp_path / "shop.py").write_text(APP)
    with ExitStack() as stack:
        programs = Programs(tmp_path, stack)
        url = f"http://{(address := f'127.0.0.1:{programs.port()}')}/"

        def read_from_new_worker(old_pid: int) -> Any:
            replies: list[Any] = [None]

            def is_answered() -> bool:
                replies[0] = request_json("GET", url)
                return replies[0] is not None and replies[0][0] != old_pid

            eventually(is_answered, "a new worker replies", 90)
            return replies[0]

        for name in "first", "second":
            command = "-m", "gunicorn", "shop:app", "--max-requests", "4", "--bind", address
            master = programs.start(name, *command, XDG_STATE_HOME=str(tmp_path)).process
            pid, flags = read_from_new_worker(0)
            assert flags == {}
            eventually(lambda: request_json("PUT", url))
            master.send_signal(signal.SIGHUP)
            for _ in "reload", "max_requests":
                pid, flags = read_from_new_worker(pid)
                assert flags == {"sale": True}
            master.terminate()
            master.wait(60)
            assert len(list(tmp_path.rglob("flags.sqlite3"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_child_delivers_the_last_writes_of_its_threads(method: str, tmp_path: Path) -> None:
    (script := tmp_path / "child.py").write_text(CHILD)
    flags = SharedMap(g := Gossiper(GossipConfig.local()), "flags")
    with g:
        result = subprocess.run(
            [sys.executable, script, method, g.endpoint], capture_output=True, timeout=90, check=True
        )
        assert (len(flags), b"Traceback" in result.stderr) == (2000, False)
        assert [view.status for view in g.members() if view.endpoint != g.endpoint] == ["shutdown"]


@pytest.mark.slow
def test_worker_of_a_pool_loses_no_write(tmp_path: Path) -> None:
    (script := tmp_path / "pool.py").write_text(POOL)
    flags = SharedMap(g := Gossiper(GossipConfig.local()), "flags")
    with g:
        subprocess.run([sys.executable, script, g.endpoint], capture_output=True, timeout=90, check=True)
        assert len(flags) == 10_000
