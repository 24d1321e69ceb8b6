"""The wheel, not the checkout: what ``pip install .`` gives a user.

Method: build the wheel, install it with the newest dependencies into a clean environment, and use it from an empty
directory, so that nothing of the checkout can be found. The newest dependencies also prove that the generated code,
made for the oldest supported protobuf and grpcio, works with what users get today.
"""

from __future__ import annotations

import os
import subprocess
import sys
import venv
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("gossiper", "antientropy", "gossiper_tools", "peerkit")
COMMANDS = ("kvstore", "nodetool", "gossiper", "antientropy")

pytestmark = [pytest.mark.wheel, pytest.mark.process, pytest.mark.timeout(300)]


@dataclass(frozen=True)
class Installation:
    """A clean environment with the wheel in it."""

    wheel: Path
    programs: Path
    elsewhere: Path

    def run(self, *command: str, timeout_seconds: float = 30) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(self.programs / command[0]), *command[1:]],
            cwd=self.elsewhere,
            env=self.environment(),
            text=True,
            capture_output=True,
            check=False,
            timeout=timeout_seconds,
        )

    def environment(self) -> dict[str, str]:
        """Ours, but for what could lead back to the checkout."""
        return {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "VIRTUAL_ENV"))}


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    scratch = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(scratch / "dist")]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True, timeout=60)
    (wheel,) = (scratch / "dist").glob("*.whl")
    # The pip of the checks installs into it: to make one there takes longer than all of the wheel.
    venv.create(scratch / "venv", with_pip=False)
    programs = scratch / "venv" / "bin"
    elsewhere = scratch / "elsewhere"
    elsewhere.mkdir()
    installed = Installation(wheel=wheel, programs=programs, elsewhere=elsewhere)
    # Of what is installed little is imported: that is compiled then.
    pip = [sys.executable, "-m", "pip", "--python", str(programs / "python"), "--quiet", "--disable-pip-version-check"]
    install = [*pip, "install", "--no-compile", str(wheel)]
    result = subprocess.run(
        install, cwd=elsewhere, env=installed.environment(), text=True, capture_output=True, check=False, timeout=240
    )
    assert result.returncode == 0, f"pip could not install the wheel (is there a network?): {result.stderr}"
    return installed


def test_it_holds_the_packages_and_nothing_else(installation: Installation) -> None:
    with zipfile.ZipFile(installation.wheel) as archive:
        names = archive.namelist()
    tops = {name.split("/")[0] for name in names}
    assert {top for top in tops if not top.endswith(".dist-info")} == set(PACKAGES)
    assert {f"{package}/py.typed" for package in PACKAGES} <= set(names)
    assert any(name.endswith(".dist-info/licenses/LICENSE") for name in names)
    for source in (ROOT / "proto").rglob("*.proto"):
        stem = source.relative_to(ROOT / "proto").with_suffix("").as_posix()
        assert {f"{stem}_pb2.py", f"{stem}_pb2.pyi", f"{stem}_pb2_grpc.py", f"{stem}_pb2_grpc.pyi"} <= set(names)


#: What modules may miss whose users install an extra.
EXTRAS = ("cryptography", "psycopg", "pymysql")


def test_every_module_can_be_imported(installation: Installation) -> None:
    program = (
        "import importlib, pkgutil, sys, warnings\n"
        "warnings.simplefilter('error')\n"
        f"for package in {PACKAGES!r}:\n"
        "    top = importlib.import_module(package)\n"
        "    assert 'site-packages' in top.__file__, top.__file__\n"
        "    for module in pkgutil.walk_packages(top.__path__, package + '.'):\n"
        # Helpers for a user's own tests need the user's pytest.
        "        name = module.name\n"
        "        if not (name.endswith(('__main__', 'testing.plugin')) or name.startswith('antientropy.testing')):\n"
        "            try:\n"
        "                importlib.import_module(module.name)\n"
        "            except Exception as error:\n"
        "                missing = getattr(error, 'name', None) or getattr(error.__cause__, 'name', None)\n"
        f"                assert missing in {EXTRAS!r}, error\n"
    )
    result = installation.run("python", "-c", program)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_commands_say_how_they_are_used(installation: Installation, command: str) -> None:
    result = installation.run(command, "--help")
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("Usage:")


NODE = """
import pathlib, sys
from gossiper_tools.kvstore.devcluster.processes import LocalNode
node = LocalNode(pathlib.Path(sys.argv[1]), replication_factor=1, interval_seconds=0.1)
node.start()
with node.client() as client:
    client.put(b"greeting", b"hello")
    print(client.get(b"greeting").value.decode(), node.alive_count(), node.stop())
node.close()
"""


def test_a_node_can_be_run_and_asked(installation: Installation, tmp_path: Path) -> None:
    result = installation.run("python", "-c", NODE, str(tmp_path / "node"), timeout_seconds=120)
    assert (result.returncode, result.stdout) == (0, "hello 1 0\n"), result.stderr
