"""How soon do real processes know that one of them is gone, and what does a member cost, beside others?

``python -m benchmarks.processes [--nodes N] [--block-seconds S] [--json]``. Members of this library, of kinship and of
memberlist, one after the other, with their default settings; Linux only. They share a network namespace, in which each
has an address of its own. Once all know all others and have been idle for a while, some processes are killed. Then the
event loops of others stand still, and meanwhile some hosts stop: their processes do no more, and their packets vanish.
What counts is the time until the last live member knows. A healthy member is convicted if anybody ever says so.
"""

from __future__ import annotations

import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks.common import ROOT, Json, cpu_seconds, parser, say, show, table
from benchmarks.peers import BUILD, MEMBERLIST, PYTHON, skipped_if_unavailable

NETWORK: Final = "10.77.0.0/16"
START_SECONDS_MAX: Final = 120.0
#: After this, a death counts as not known.
KNOWN_SECONDS_MAX: Final = 40.0
IDLE_SECONDS: Final = 10.0
#: One of so many members is killed; as many hosts stop, and as many members are blocked.
SHARE: Final = 10
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")

Command = Sequence[str]


@contextmanager
def network() -> Iterator[Command]:
    """A network namespace; a command with the words that this gives before it runs there."""
    with subprocess.Popen(["unshare", "--map-root-user", "--net", "cat"], stdin=subprocess.PIPE) as holder:
        inside = ("nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials")
        while Path(f"/proc/{holder.pid}/comm").read_text() != "cat\n":
            time.sleep(0.01)
        for command in (
            "link set lo up",
            f"route add local {NETWORK} dev lo",
            "link add hole type veth peer name bottom",
            "link set bottom up",
            "link set hole arp off up",
        ):
            subprocess.run([*inside, "ip", *command.split()], check=True)
        yield inside


class Cluster:
    """Members of one library. ``command`` starts one; its endpoint and that of the first member are added."""

    def __init__(self, command: Command, nodes: int, inside: Command, log: Path) -> None:
        self.endpoints = [f"10.77.{number // 250}.{number % 250 + 1}:7000" for number in range(nodes)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.seen: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
        """When each member saw something first, by what it was ("up" or "down") and who."""
        self.gone: dict[str, float] = {}
        """When the others were killed or stopped."""
        self._command = command
        self._inside = inside
        self._log = log

    def start(self) -> float:
        """Start the first member, then all others at once; seconds until all know all."""
        first, *others = self.endpoints
        began = time.time()
        self._spawn(first)
        self.wait_known("up", [first], [first], START_SECONDS_MAX)
        for endpoint in others:
            self._spawn(endpoint, first)
        return max(self.wait_known("up", self.endpoints, self.endpoints, START_SECONDS_MAX)) - began

    def _spawn(self, endpoint: str, *seeds: str) -> None:
        command = [*self._inside, *self._command, endpoint, *seeds]
        with self._log.open("ab") as log:
            self.processes[endpoint] = subprocess.Popen(command, stdout=log, stderr=subprocess.DEVNULL)

    def wait_known(self, what: str, whom: Sequence[str], observers: Sequence[str], seconds_max: float) -> list[float]:
        """When the last observer knew of each; infinity: not in time."""
        end = time.time() + seconds_max
        unfinished = ""
        with self._log.open() as log:
            while True:
                *lines, unfinished = (unfinished + log.read()).split("\n")
                for line in lines:
                    at, observer, event, endpoint = line.split()
                    self.seen[event, endpoint].setdefault(observer, float(at))
                known = [
                    max(self.seen[what, endpoint].get(observer, math.inf) for observer in observers)
                    for endpoint in whom
                ]
                if max(known) < math.inf or time.time() > end:
                    return known
                time.sleep(0.2)

    def lose(self, endpoints: Sequence[str], stop: Callable[[str], None], blocked: Sequence[str] = ()) -> list[float]:
        """``stop`` some members, one a second; seconds until all others knew of each, but for ``blocked`` ones."""
        for endpoint in endpoints:
            self.gone[endpoint] = time.time()
            stop(endpoint)
            time.sleep(1.0)
        observers = [endpoint for endpoint in self.endpoints if endpoint not in {*self.gone, *blocked}]
        known = self.wait_known("down", endpoints, observers, KNOWN_SECONDS_MAX)
        return [at - self.gone[endpoint] for endpoint, at in zip(endpoints, known, strict=True)]

    def kill(self, endpoint: str) -> None:
        """As ``kill -9``."""
        self.processes[endpoint].kill()

    def stop_host(self, endpoint: str) -> None:
        """From now on it does nothing, and what is sent to it is lost."""
        self.processes[endpoint].send_signal(signal.SIGSTOP)
        route = f"ip route add {endpoint.partition(':')[0]}/32 dev hole table local"
        subprocess.run([*self._inside, *route.split()], check=True)

    def healthy_convicted(self) -> int:
        """Members of which anybody said that they are down, and they were not."""
        return sum(
            what == "down" and min(seen.values(), default=math.inf) < self.gone.get(endpoint, math.inf)
            for (what, endpoint), seen in self.seen.items()
        )

    def close(self) -> None:
        """End all processes."""
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()


def measure(command: Command, nodes: int, block_seconds: float) -> Json:
    """Everything about the members that ``command`` starts; ``block_seconds`` is 0 if they have no event loop."""
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory, network() as inside:
        cluster = Cluster(command, nodes, inside, Path(directory, "events"))
        try:
            return {**_start_and_idle(cluster), **_lose_some(cluster, block_seconds)}
        finally:
            cluster.close()


def _start_and_idle(cluster: Cluster) -> Json:
    started = cluster.start()
    pids = [process.pid for process in cluster.processes.values()]
    start_cpu = cpu_seconds(pids)
    time.sleep(IDLE_SECONDS / 2)
    before = cpu_seconds(pids)
    time.sleep(IDLE_SECONDS)
    idle = (cpu_seconds(pids) - before) / IDLE_SECONDS
    memory = statistics.median(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return {
        "start_seconds": started,
        "start_cpu_seconds": start_cpu / len(pids),
        "idle_cpu_percent": 100 * idle / len(pids),
        "memory_mb": memory * PAGE_BYTES / 1e6,
    }


def _lose_some(cluster: Cluster, block_seconds: float) -> Json:
    share = math.ceil(len(cluster.endpoints) / SHARE)
    killed, stopped, sleeping, (computing, *_) = (
        cluster.endpoints[1 + number * share :][:share] for number in range(4)
    )
    kill_seconds = cluster.lose(killed, cluster.kill)
    block_end = time.time() + block_seconds
    if block_seconds:
        for endpoint in sleeping:
            cluster.processes[endpoint].send_signal(signal.SIGUSR1)
        cluster.processes[computing].send_signal(signal.SIGUSR2)
    stop_seconds = cluster.lose(stopped, cluster.stop_host, [*sleeping, computing] if block_seconds else [])
    time.sleep(max(0.0, block_end - time.time()))
    cluster.wait_known("up", cluster.endpoints[:1], cluster.endpoints[:1], 1.0)
    return {
        "kill_seconds": kill_seconds,
        "stopped_host_seconds": stop_seconds,
        "blocked": len(sleeping) + 1 if block_seconds else 0,
        "healthy_convicted": cluster.healthy_convicted(),
    }


def python_member(library: str, block_seconds: float) -> Command:
    """The program for members in Python."""
    program = Path(__file__).parent / "peers" / "python" / "member.py"
    return [sys.executable, "-P", str(program), library, str(block_seconds)]


def importing(what: str) -> Json:
    """What it costs to import something in a new process: the least of five times."""
    code = f"import time; {what}; print(time.process_time(), open('/proc/self/statm').read().split()[1])"
    runs = [subprocess.check_output([sys.executable, "-c", code], text=True).split() for _ in range(5)]
    seconds, pages = (min(map(float, column)) for column in zip(*runs, strict=True))
    return {"import_cpu_seconds": seconds, "import_mb": pages * PAGE_BYTES / 1e6}


def as_text(result: Json) -> str:
    """A column for each library."""

    def two(seconds: Sequence[float]) -> str:
        return f"{statistics.median(seconds):.1f} / {max(seconds):.1f}"

    columns = result["members"]
    rows: dict[str, Callable[[Json], object]] = {
        "start until all know all, s": lambda column: column["start_seconds"],
        "`kill -9`, until all know: median / max, s": lambda column: two(column["kill_seconds"]),
        "stopped host, until all know: median / max, s": lambda column: two(column["stopped_host_seconds"]),
        "members with a blocked event loop": lambda column: column["blocked"] or "-",
        "healthy members convicted": lambda column: column["healthy_convicted"],
        "CPU of an idle member, %": lambda column: column["idle_cpu_percent"],
        "memory of a member, MB": lambda column: column["memory_mb"],
        "import alone: CPU, s": lambda column: column.get("import_cpu_seconds", "-"),
        "import alone: memory, MB": lambda column: column.get("import_mb", "-"),
    }
    head = [f"{result['nodes']} processes", *(column["title"] for column in columns)]
    return table(head, [[title, *map(cell, columns)] for title, cell in rows.items()])


def main() -> None:
    """Entry point."""
    options = parser(__doc__)
    options.add_argument("--nodes", type=int, default=20, help="default: 20; two cores bear 40 to 50")
    options.add_argument("--block-seconds", type=float, default=60.0)
    given = options.parse_args()
    results: list[Json] = []

    def run(title: str, command: Command, block_seconds: float = 0.0) -> None:
        say(f"{title}: {given.nodes} processes")
        results.append({"title": title, **measure(command, given.nodes, block_seconds)})

    def run_python(title: str, library: str, member: str) -> None:
        run(title, python_member(library, given.block_seconds), given.block_seconds)
        results[-1].update(importing(f"from {library} import {member}"))

    os.environ["PYTHONDONTWRITEBYTECODE"] = ""  # whoever installs a package has it compiled once
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), str(BUILD / "python" / "packages")])
    run_python("here", "gossiper", "AsyncGossiper")
    with skipped_if_unavailable(PYTHON):
        PYTHON.make()
        run_python(PYTHON.title, "kinship", "Cluster")
    with skipped_if_unavailable(MEMBERLIST):
        MEMBERLIST.make()
        run(MEMBERLIST.title, [str(BUILD / "memberlist" / "bin" / "member")])
    result = {"nodes": given.nodes, "members": results}
    show(result, as_text(result), as_json=given.json)


if __name__ == "__main__":
    main()
