"""Tests the built wheel, as installed by ``pip install .``, rather than the source checkout.

The wheel is installed with the newest dependencies into a clean environment and used from an empty directory, so that
nothing can be imported from the checkout. This also verifies that the code generated for the oldest supported protobuf
and grpcio works with the current releases.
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
    """A clean virtual environment in which the wheel is installed."""

    wheel: Path
    bin_directory: Path
    working_directory: Path

    def run(self, *command: str, timeout_seconds: float = 30) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(self.bin_directory / command[0]), *command[1:]],
            cwd=self.working_directory,
            env=self.environment(),
            text=True,
            capture_output=True,
            check=False,
            timeout=timeout_seconds,
        )

    def environment(self) -> dict[str, str]:
        """Return the current environment without the variables that could expose the checkout."""
        return {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "VIRTUAL_ENV"))}


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    scratch = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(scratch / "dist")]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True, timeout=60)
    (wheel,) = (scratch / "dist").glob("*.whl")
    # Reuse the test environment's pip, because bootstrapping a new one takes longer than installing the wheel.
    venv.create(scratch / "venv", with_pip=False)
    bin_directory = scratch / "venv" / "bin"
    working_directory = scratch / "elsewhere"
    working_directory.mkdir()
    target = Installation(wheel=wheel, bin_directory=bin_directory, working_directory=working_directory)
    # Skip bytecode compilation, because only a few of the installed modules are ever imported.
    pip = [
        sys.executable,
        "-m",
        "pip",
        "--python",
        str(bin_directory / "python"),
        "--quiet",
        "--disable-pip-version-check",
    ]
    install = [*pip, "install", "--no-compile", str(wheel)]
    result = subprocess.run(
        install,
        cwd=working_directory,
        env=target.environment(),
        text=True,
        capture_output=True,
        check=False,
        timeout=240,
    )
    assert result.returncode == 0, f"pip could not install the wheel (check the network connection): {result.stderr}"
    return target


def test_wheel_contains_only_the_expected_packages(installation: Installation) -> None:
    with zipfile.ZipFile(installation.wheel) as archive:
        names = archive.namelist()
    top_level_names = {name.split("/")[0] for name in names}
    assert {top for top in top_level_names if not top.endswith(".dist-info")} == set(PACKAGES)
    assert {f"{package}/py.typed" for package in PACKAGES} <= set(names)
    assert any(name.endswith(".dist-info/licenses/LICENSE") for name in names)
    for source in (ROOT / "proto").rglob("*.proto"):
        stem = source.relative_to(ROOT / "proto").with_suffix("").as_posix()
        assert {f"{stem}_pb2.py", f"{stem}_pb2.pyi", f"{stem}_pb2_grpc.py", f"{stem}_pb2_grpc.pyi"} <= set(names)


#: Optional dependencies. A module may fail to import if one of these is missing.
EXTRAS = ("cryptography", "psycopg", "pymysql")


def test_every_module_can_be_imported(installation: Installation) -> None:
    program = (
        "import importlib, pkgutil, sys, warnings\n"
        "warnings.simplefilter('error')\n"
        f"for package in {PACKAGES!r}:\n"
        "    top = importlib.import_module(package)\n"
        "    assert 'site-packages' in top.__file__, top.__file__\n"
        "    for module in pkgutil.walk_packages(top.__path__, package + '.'):\n"
        # The testing helpers require pytest, which users install themselves.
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
def test_commands_print_usage(installation: Installation, command: str) -> None:
    result = installation.run(command, "--help")
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("Usage:")


NODE_SCRIPT = """
import pathlib, sys
from gossiper_tools.kvstore.devcluster.processes import LocalNode
node = LocalNode(pathlib.Path(sys.argv[1]), replication_factor=1, interval_seconds=0.1)
node.start()
with node.client() as client:
    client.put(b"greeting", b"hello")
    print(client.get(b"greeting").value.decode(), node.alive_count(), node.stop())
node.close()
"""


def test_installed_node_starts_and_serves_requests(installation: Installation, tmp_path: Path) -> None:
    result = installation.run("python", "-c", NODE_SCRIPT, str(tmp_path / "node"), timeout_seconds=120)
    assert (result.returncode, result.stdout) == (0, "hello 1 0\n"), result.stderr
