"""The examples do what they say: each runs as its users run it, with real processes, and one of them is killed."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from gossiper import GossipConfig, Gossiper
from gossiper_tools.kvstore.devcluster.children import reserve_port

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
pytestmark = pytest.mark.process
Eventually = Callable[..., None]


class Program:
    """A command in the directory of the examples, with all processes that it starts."""

    def __init__(self, log: Path, *command: str, **environment: str) -> None:
        self._log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, *command],
                cwd=EXAMPLES,
                env={**os.environ, "PYTHONPATH": f"{EXAMPLES.parent}:{log.parent}", **environment},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def log(self) -> str:
        return self._log.read_text()

    def end(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        print(f"--- {self._log.name}\n{self.log}")  # noqa: T201 - shown only when the test fails


class Programs:
    """The programs of one test. Their members form one cluster, which gossips ten times a second."""

    def __init__(self, directory: Path, ends: ExitStack) -> None:
        self._directory = directory
        self._ends = ends
        port = self.port()
        ports = f"127.0.0.1:{port}-{port + 19}"
        self.environment = {
            "GOSSIPER_LISTEN": ports,
            "GOSSIPER_SEEDS": ports,
            "GOSSIPER_SHADOW_TIMEOUT_SECONDS": "3600",  # nobody waits for the ports at which nobody listens
            "GOSSIPER_INTERVAL_SECONDS": "0.1",
            "HOME": str(directory),  # gunicorn keeps a socket there
        }

    def port(self) -> int:
        port: int = self._ends.enter_context(reserve_port()).getsockname()[1]
        return port

    def start(self, name: str, *command: str, **environment: str) -> Program:
        program = Program(self._directory / name, *command, **self.environment, **environment)
        self._ends.callback(program.end)
        return program


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    with ExitStack() as ends:
        yield Programs(tmp_path, ends)


#: Each request has a connection of its own, so that any worker may take it.
CLIENT = httpx.Client(timeout=5, headers={"connection": "close"})


def ask(method: str, url: str, **options: Any) -> Any:
    """The answer; None when there is none, or it is an error."""
    with suppress(httpx.TransportError):
        answer = CLIENT.request(method, url, **options)
        if answer.is_success:
            return answer.json()
    return None


def test_fastapi_workers_keep_the_counters_of_their_keys(programs: Programs, eventually: Eventually) -> None:
    port = programs.port()
    server = programs.start("uvicorn", "-m", "uvicorn", "fastapi_workers:app", "--workers", "2", "--port", str(port))

    def count(keys: str) -> dict[str, Any]:
        return {key: ask("POST", f"http://127.0.0.1:{port}/counters/{key}") for key in keys}

    def all_answer() -> bool:
        answers = count("abcdefgh").values()
        return all(answers) and len({answer["worker"] for answer in answers}) == 2

    eventually(all_answer, "two workers share the keys")
    # Whoever is asked: there is one counter for each key.
    before = [count("stuvwxyz") for _ in range(3)][-1]
    assert {answer["count"] for answer in before.values()} == {3}

    killed = re.findall(r"Started server process \[(\d+)\]", server.log)[0]
    os.kill(int(killed), signal.SIGKILL)
    eventually(lambda: server.log.count("Started server process") >= 3 and all_answer(), "another worker has its place")
    after = count("stuvwxyz")
    kept = {after[name]["worker"] for name in after if after[name]["count"] == 4}
    lost = {after[name]["worker"] for name in after if after[name]["count"] < 4}
    assert len(kept) == len(lost) == 1, "only the keys of the killed worker begin again"
    assert {name: answer["worker"] for name, answer in after.items()} == {
        name: answer["worker"] for name, answer in before.items()
    }


def test_flask_workers_forget_together(programs: Programs, eventually: Eventually, tmp_path: Path) -> None:
    port = programs.port()
    options = ("--preload", "--workers", "2", "--threads", "2", "--bind", f"127.0.0.1:{port}")
    server = programs.start("gunicorn", "-m", "gunicorn", *options, "flask_cache:app", PRICES=str(tmp_path / "db"))
    url = f"http://127.0.0.1:{port}"

    def both_say(price: str) -> bool:
        answers = [ask("GET", f"{url}/prices/tea") for _ in range(8)]
        return all(answers) and {(a["price"], a["worker"]) for a in answers} == {
            (price, worker) for worker in workers()
        }

    def workers() -> list[str]:
        return [endpoint for endpoint, alive in (ask("GET", f"{url}/members") or {}).items() if alive]

    eventually(lambda: len(workers()) == 2, "the workers see each other")
    ask("PUT", f"{url}/prices/tea", content="3")
    eventually(lambda: both_say("3"), "both have it")
    ask("PUT", f"{url}/prices/tea", content="4")
    eventually(lambda: both_say("4"), "both have forgotten the old price", 30)

    os.kill(int(re.findall(r"Booting worker with pid: (\d+)", server.log)[0]), signal.SIGKILL)
    eventually(lambda: server.log.count("Booting worker") == 3 and both_say("4"), "another worker has its place")


def test_a_fleet_has_one_scheduler(programs: Programs, eventually: Eventually, tmp_path: Path) -> None:
    jobs = str(tmp_path / "jobs.db")
    ports = programs.environment["GOSSIPER_SEEDS"]
    first = ports.partition("-")[0]
    fleet = [programs.start(f"worker{number}", "worker_fleet.py", jobs) for number in range(3)]

    def kill(endpoint: str) -> None:
        (worker,) = (worker for worker in fleet if worker.log.startswith(endpoint))
        worker.process.kill()
        fleet.remove(worker)

    def goes_on() -> None:
        done = [len(worker.log) for worker in fleet]
        eventually(lambda: all(len(worker.log) > before for worker, before in zip(fleet, done, strict=True)), "jobs")

    goes_on()
    with Gossiper(GossipConfig.local(cluster_name="jobs", seeds=(ports,))) as g:
        eventually(lambda: g.leader("worker"), "the leader is known")
        leader = g.leader("worker")
        assert leader is not None
        for endpoint in {leader.endpoint, first}:
            kill(endpoint)
        goes_on()
        eventually(lambda: (g.leader("worker") or leader).endpoint != leader.endpoint, "another one plans")

        # Who starts now takes the address of the first one, and finds the others through their ports.
        fleet.append(programs.start("worker3", "worker_fleet.py", jobs))
        goes_on()
        eventually(lambda: g.is_alive(first), "it and the others have met")
        for worker in fleet:
            worker.process.terminate()
        assert {worker.process.wait(30) for worker in fleet} == {0}
        eventually(lambda: g.leader("worker") is None, "they have said goodbye")


def test_multiprocessing_as_documented(programs: Programs, eventually: Eventually, tmp_path: Path) -> None:
    text = (EXAMPLES.parent / "docs/in-a-web-service.md").read_text()
    (block,) = (block for block in re.findall(r"(?s)```python\n(.*?)```", text) if "import multiprocessing" in block)
    (tmp_path / "fleet.py").write_text(block.replace("GossipConfig(", "GossipConfig.from_env("))
    parent = programs.start("fleet", "-m", "fleet")
    pairs = 3 * 2
    eventually(lambda: len(set(re.findall(r".* sees .*", parent.log))) == pairs, "all see all")


HANGING = """
import time
from pathlib import Path
import inference_server
from inference_server import app

def run_model(prompt):
    while "model" in prompt and Path("{path}").exists():
        time.sleep(0.1)
    return prompt

@app.middleware("http")
async def hang_the_loop(request, call_next):
    while b"loop" in await request.body() and Path("{path}").exists():
        time.sleep(0.1)
    return await call_next(request)

inference_server.run_model = run_model
inference_server.SLOW_SECONDS = 0.5
"""


def test_the_router_leaves_out_who_hangs_drains_or_has_ended(
    programs: Programs, eventually: Eventually, tmp_path: Path
) -> None:
    hangs = tmp_path / "hangs"
    (tmp_path / "hanging.py").write_text(HANGING.format(path=str(hangs)))
    ports = [programs.port(), programs.port()]
    servers = [
        programs.start(
            f"server{port}",
            *("-m", "uvicorn", "hanging:app", "--port", str(port)),
            GOSSIPER_STATES=f"model=llama,http=http://127.0.0.1:{port}",
        )
        for port in ports
    ]
    port = programs.port()
    programs.start("router", "-m", "uvicorn", "inference_router:app", "--port", str(port))

    def states() -> list[str]:
        return sorted((ask("GET", f"http://127.0.0.1:{port}/servers") or {}).values())

    def used() -> set[str]:
        """Who answers in ten conversations."""
        url = f"http://127.0.0.1:{port}/llama"
        answers = [ask("POST", f"{url}/{conversation}", json="Hi") for conversation in range(10)]
        return {answer["server"] if answer else "nobody" for answer in answers}

    eventually(lambda: len(used() - {"nobody"}) == 2, "both servers are used")
    for what, reason in (("model", "the model is hung"), ("loop", "its event loop has been blocked")):
        hangs.touch()
        with suppress(httpx.ReadTimeout):
            CLIENT.post(f"http://127.0.0.1:{ports[0]}/generate", json=f"hang the {what}", timeout=0.5)
        eventually(lambda reason=reason: any(reason in state for state in states()), "the hanging one is seen")
        (other,) = used()
        assert other != "nobody"
        hangs.unlink()
        eventually(lambda: states() == ["serving", "serving"], "it works again")

    CLIENT.post(f"http://127.0.0.1:{ports[1]}/drain")
    eventually(lambda: states() == ["draining", "serving"], "the other one drains")
    (first,) = used()
    assert first not in {other, "nobody"}
    servers[0].process.kill()
    eventually(lambda: states() == ["draining", "down"], "the death is seen")
    assert used() == {"nobody"}
