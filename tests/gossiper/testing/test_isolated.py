"""The isolation of an application's tests, by ``isolated()`` and by the pytest plugin."""

import asyncio
import os
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from example_programs import Programs

from antientropy import AsyncSharedMap, SharedMap
from gossiper import AsyncGossiper, GossipConfig, Gossiper, LifecycleError
from gossiper.member.sandbox import Sandbox
from gossiper.testing import BlockingCluster, isolated


@pytest.fixture(autouse=True)
def forget_members_of_other_tests() -> None:
    Sandbox.outsiders.clear()


def test_member_touches_neither_the_real_cluster_nor_its_files(tmp_path: Path) -> None:
    server = Gossiper(GossipConfig.local())
    real_flags = SharedMap(server, "flags", path=tmp_path)
    with server:
        real_flags["real"] = True
        with pytest.raises(LifecycleError, match="real cluster"), isolated():
            pass
        Sandbox.outsiders.clear()  # From here on, the server stands for another process.
        g = Gossiper("test", listen=server.endpoint, seeds=[server.endpoint], data_dir=tmp_path / "node")
        flags = SharedMap(g, "flags", path=tmp_path)
        files = {path: path.read_bytes() for path in tmp_path.iterdir()}
        for _ in range(2):
            with isolated():
                with g:
                    assert flags == {}
                    flags["test"] = True
                g.start()
                assert flags == {"test": True}
            assert not g.info().gossip_active
        with pytest.raises(LifecycleError, match="isolated"):
            g.start()
        with isolated(), BlockingCluster() as cluster:
            cluster.start_node(setup=lambda node: SharedMap(node, "other", path=tmp_path))
        assert len(server.members()) == 1
        assert {path: path.read_bytes() for path in tmp_path.iterdir()} == files


@pytest.mark.slow
async def test_members_that_start_together_meet_by_name_and_are_stopped() -> None:
    members = [AsyncGossiper(name) for name in ("shop", "shop", "shop", "other")]
    for member in members:
        AsyncSharedMap(member, "flags")
    with isolated():
        await asyncio.gather(*(member.start() for member in members))
        async with asyncio.timeout(60):
            while [len(member.members(alive=True)) for member in members] != [3, 3, 3, 1]:
                await asyncio.sleep(0.01)
    assert not any(member.info().gossip_active for member in members)
    await asyncio.gather(*(member.stop() for member in members))


APPLICATION = """
from antientropy import SharedMap
from gossiper import Gossiper

g = Gossiper("shop")
flags = SharedMap(g, "flags", path="data")

eager = Gossiper("eager")
SharedMap(eager, "eager", path="data")
eager.start()
"""
MODULE = """
import pytest
from application import Gossiper, flags, g

@pytest.fixture(scope="module")
def seeded():
    g.start()
    assert flags == {}
    flags["seeded"] = True

@pytest.mark.parametrize("number", range(2))
def test_shared(seeded, number):
    assert flags["seeded"]
    worker = Gossiper("shop")
    worker.start()
    assert worker.member(g.endpoint)
"""
PATCHES = """
import pytest
from application import flags, g

@pytest.fixture(autouse=True)
def start_in_teardown(monkeypatch):
    yield
    g.start()
    flags["left over"] = True

@pytest.mark.parametrize("is_used", [False, True] * 2)
def test_patch_is_undone_while_the_map_runs(monkeypatch, is_used):
    if is_used:
        g.start()
        assert flags == {}
        monkeypatch.setitem(flags, "sale", True)
"""


@pytest.mark.slow
def test_plugin_isolates_imports_and_fixtures_of_a_wider_scope(tmp_path: Path) -> None:
    for name, source in {
        "application": APPLICATION,
        "test_one": MODULE,
        "test_two": MODULE,
        "test_patches": PATCHES,
    }.items():
        (tmp_path / f"{name}.py").write_text(source)
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        programs.working_directory = tmp_path
        program = programs.start("log", "-m", "pytest", "-q", "-p", "gossiper.testing.plugin")
        assert program.process.wait(100) == 0
        assert not (tmp_path / "data").exists()

        (tmp_path / "conftest.py").write_text('import application\npytest_plugins = ["gossiper.testing.plugin"]')
        program = programs.start("too early", "-m", "pytest")
        assert program.process.wait(100) == pytest.ExitCode.USAGE_ERROR
        assert "real cluster" in program.log


@pytest.mark.slow
def test_plugin_isolates_the_import_of_a_conftest_below_the_root(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["gossiper.testing.plugin"]')
    (tmp_path / "early").mkdir()
    (tmp_path / "early/conftest.py").write_text("import os\nassert os.environ['GOSSIPER_ISOLATED'] == '1'")
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        programs.working_directory = tmp_path
        program = programs.start("log", "-m", "pytest", "early")
        assert program.process.wait(100) == pytest.ExitCode.NO_TESTS_COLLECTED, program.log


def test_job_runs_without_the_members_that_production_requires(eventually: Callable[..., None]) -> None:
    tenures: list[object] = []
    with isolated(), Gossiper("shop", min_members=3) as g:
        g.run_while_leader("job", tenures.append)
        eventually(lambda: tenures)


COMMAND = """
import os, sys, warnings
warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns about a fork beside threads.
from antientropy import SharedMap
from gossiper import Gossiper

g = Gossiper("shop")
flags = SharedMap(g, "flags", path="data")
g.start()
if os.fork() == 0:
    sys.exit()  # The child must neither stop the member nor delete its files.
os.wait()
assert os.listdir(os.environ["TMPDIR"])
print(flags.copy())
flags.clear()
flags["from the test"] = True
"""
STARTS_SUBPROCESSES = """
import os, subprocess, sys

def test_command(tmp_path):
    for _ in range(2):
        environment = os.environ | {"TMPDIR": str(tmp_path)}
        command = subprocess.run([sys.executable, "command.py"], capture_output=True, text=True, env=environment)
        assert (command.returncode, command.stdout, command.stderr.count("\\n")) == (0, "{}\\n", 1), command.stderr
        assert "GOSSIPER_ISOLATED" in command.stderr
        assert list(tmp_path.iterdir()) == []

def test_nodetool():
    arguments = ["-m", "gossiper_tools.nodetool", "--cluster", "shop", "deleteentry", "flags", "real"]
    nodetool = subprocess.run([sys.executable, *arguments], capture_output=True, text=True)
    assert (nodetool.returncode, "isolated" in nodetool.stderr) == (2, True)
"""


@pytest.mark.slow
def test_subprocess_of_a_test_touches_neither_the_development_server_nor_its_files(tmp_path: Path) -> None:
    (tmp_path / "command.py").write_text(COMMAND)
    (tmp_path / "test_subprocesses.py").write_text(STARTS_SUBPROCESSES)
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        programs.working_directory = tmp_path
        server = Gossiper("shop", listen=programs.environment["GOSSIPER_LISTEN"])
        flags = SharedMap(server, "flags", path=tmp_path / "data")
        with server:
            flags["real"] = True
            program = programs.start("log", "-m", "pytest", "-q", "-p", "gossiper.testing.plugin")
            assert program.process.wait(100) == 0, program.log
            assert (flags.copy(), len(server.members())) == ({"real": True}, 1)


OUTSIDE_THE_PLUGIN = """
import atexit, subprocess, sys
pytest_plugins = ["gossiper.testing.plugin"]
SOURCE = "import antientropy, gossiper; g = gossiper.Gossiper('shop'); m = antientropy.SharedMap(g, 'm', path='data')"

def write():
    subprocess.run([sys.executable, "-c", SOURCE + "; g.start(); m['a'] = 1; g.stop(); print('has written')"])

"""


@pytest.mark.slow
@pytest.mark.parametrize("call", ["write()", "atexit.register(write)"])
def test_variable_isolates_what_runs_before_and_after_the_plugin(call: str, tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(OUTSIDE_THE_PLUGIN + call)
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        programs.working_directory = tmp_path
        programs.environment["GOSSIPER_ISOLATED"] = "1"
        program = programs.start("log", "-m", "pytest", "-s")
        assert program.process.wait(100) == pytest.ExitCode.NO_TESTS_COLLECTED, program.log
        assert "has written" in program.log
        assert not (tmp_path / "data").exists()


def test_variable_is_set_only_during_the_context_and_is_no_setting() -> None:
    with isolated():
        with isolated():
            Gossiper("shop")
        assert os.environ["GOSSIPER_ISOLATED"] == "1"
    assert "GOSSIPER_ISOLATED" not in os.environ


@pytest.mark.parametrize("value", ["0", "false", ""])
def test_other_values_of_the_variable_isolate_nothing(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPER_ISOLATED", value)
    with Gossiper("shop", listen="127.0.0.1:0") as g:
        assert g.info().interval_seconds == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    ["gossiper run --cluster-name shop", "gossiper_tools.kvstore serve --data-dir data --listen-clients 127.0.0.1:0"],
)
def test_server_that_a_test_starts_keeps_its_options(
    command: str, tmp_path: Path, eventually: Callable[..., None]
) -> None:
    with ExitStack() as exit_stack, isolated():
        programs = Programs(tmp_path, exit_stack)
        programs.working_directory, programs.environment = tmp_path, {}
        address = f"127.0.0.1:{programs.port()}"
        server = programs.start("log", "-m", *command.split(), "--listen", address)
        eventually(lambda: "started" in server.log)
        assert address in server.log
