"""A run of pytest that has not isolated itself still does not join a development server."""

import subprocess
import sys
import threading
import uuid
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from antientropy import SharedMap
from gossiper import GossipConfig, Gossiper
from gossiper_tools.kvstore.devcluster.children import reserve_port
from peerkit.user_directory import open_user_directory

TEST = """
import subprocess, sys
from gossiper import Gossiper

def test_ports():
    listen = Gossiper({name!r}).config.listen
    assert listen != {listen!r}
    worker = "from gossiper import Gossiper; print(Gossiper({name!r}).config.listen)"
    assert subprocess.check_output([sys.executable, "-c", worker], text=True).strip() == listen
"""


@pytest.mark.slow
def test_tests_and_their_subprocesses_share_other_ports(tmp_path: Path) -> None:
    name = uuid.uuid4().hex
    (tmp_path / "test_shop.py").write_text(TEST.format(name=name, listen=Gossiper(name).config.listen))
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90, check=False)
    assert "1 passed" in result.stdout, result.stdout


def test_job_that_a_test_has_run_leaves_no_record_for_the_development_server(monkeypatch: pytest.MonkeyPatch) -> None:
    name, ran = uuid.uuid4().hex, threading.Event()
    monkeypatch.setenv("PYTEST_VERSION", pytest.__version__)
    with reserve_port() as port:
        member = Gossiper(GossipConfig.local(cluster_name=name, listen=f"127.0.0.1:{port}"))
        member.run_periodically("report", lambda _: ran.set(), interval_seconds=1)
        with member:
            assert ran.wait(60)
    saved = {path.name for path in open_user_directory().glob(f"{name}.*jobs")}
    assert saved == {f"{name}.test-jobs"}


def replace_flag(path: Path, value: str) -> object:
    """Start a member, set a flag, and return its previous value."""
    flags = SharedMap(member := Gossiper(GossipConfig.local()), "flags", path=path)
    with member:
        previous, flags["payments"] = flags.get("payments"), value
    return previous


@pytest.mark.parametrize(
    ("path", "read_by_server"), [("data", "real"), ("{project}/data", "real"), ("{tmp_path}/data", "fake")]
)
def test_test_does_not_write_to_a_map_file_of_the_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, read_by_server: str
) -> None:
    with TemporaryDirectory() as project, monkeypatch.context() as patch:
        (tests := Path(project, "tests")).mkdir()
        patch.chdir(tests)
        directory = Path(path.format(project=project, tmp_path=tmp_path / "pytest-of-user"))
        replace_flag(directory, "real")
        patch.setenv("PYTEST_VERSION", pytest.__version__)
        assert [replace_flag(directory, "fake") for _ in range(2)] == ["real", "fake"]
        patch.delenv("PYTEST_VERSION")
        assert replace_flag(directory, "") == read_by_server
