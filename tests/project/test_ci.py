"""Tests the CI workflow, the installation of the programs that tests need, and the rule that CI skips nothing."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from scripts import programs, soak

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
WORKFLOW = ROOT / ".github" / "workflows" / "ci.yml"


@pytest.mark.skipif(shutil.which("actionlint") is None, reason="actionlint is not installed")
def test_actionlint_accepts_the_workflow() -> None:
    result = subprocess.run(["actionlint", WORKFLOW], text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_skipped_tests_and_modules_fail_in_ci(tmp_path: Path) -> None:
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_module')")
    (tmp_path / "test_functions.py").write_text(
        "import pytest\n"
        "def test_call(): pytest.skip('no browser')\n"
        "@pytest.mark.skip\ndef test_marker(): pass\n"
        "@pytest.mark.xfail\ndef test_known_failure(): assert False\n"
    )
    variables = {"PYTHONPATH": f"{ROOT}:{ROOT}/tests/support", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "skips", "--continue-on-collection-errors"]
    result = subprocess.run(
        command, cwd=tmp_path, env={**variables, "TEST_NO_SKIPS": "1"}, text=True, capture_output=True, check=False
    )
    assert result.returncode == 1
    assert "1 failed, 1 xfailed, 2 errors" in result.stdout
    assert "no browser" in result.stdout


def test_soak_forbids_skipped_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Mock(return_value=Mock(returncode=0))
    monkeypatch.delenv("TEST_NO_SKIPS", raising=False)
    monkeypatch.setattr(sys, "argv", ["soak"])
    monkeypatch.setattr(subprocess, "run", run)
    assert soak.main() == 0
    assert {call.kwargs["env"].get("TEST_NO_SKIPS") for call in run.call_args_list} == {"1"}


#: Stand-ins that record their arguments. apt lacks a real chromium and refuses Prometheus, and micromamba fails.
FAKE_TOOLS = {
    "sudo": 'shift; exec "$@"',
    "apt-cache": '[ $2 = chromium ] && v="(none)" || v=1.0; printf "$2:\\n  Installed: (none)\\n  Candidate: $v\\n"',
    "apt-get": 'case "$*" in *prometheus*) exit 100;; *install*) "$POLICY"; echo "policy $?" >> "$LOG";; esac',
    "systemctl": "",
    "micromamba": "exit 1",
    "go": "",
}


@pytest.fixture
def command_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace the installers with `FAKE_TOOLS`, and return the file that records their calls."""
    for name, body in FAKE_TOOLS.items():
        (tmp_path / name).write_text(f'#!/bin/sh\necho "{name} $*" >> "$LOG"\n{body}\n')
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("LOG", str(tmp_path / "log"))
    monkeypatch.setenv("POLICY", str(tmp_path / "policy"))
    monkeypatch.delenv("TEST_NO_INSTALL", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(programs, "_POLICY_PATH", tmp_path / "policy")
    monkeypatch.setattr(programs, "list_missing", lambda: ["chromium", "prometheus", "redis-server", "kustomize"])
    return tmp_path / "log"


def test_installation_continues_after_failures_and_starts_no_service(command_log: Path) -> None:
    programs.install_programs()
    log = command_log.read_text()
    assert re.findall(r"(?m)^apt-get .*--no-remove (.*)", log) == ["prometheus", "redis-server"]
    assert re.findall(r"(?m)^policy (.*)", log) == ["101"]
    assert not command_log.with_name("policy").exists()
    assert re.search(r"(?ms)^systemctl disable redis-server$.*^micromamba .*^go install \S+kustomize", log)


def test_postgresql_is_neither_started_nor_enabled(command_log: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "list_missing", lambda: ["postgres"])
    programs.install_programs()
    assert command_log.read_text().endswith("--no-remove postgresql\npolicy 101\nsystemctl disable postgresql\n")


def test_existing_service_policy_is_kept(command_log: Path) -> None:
    command_log.with_name("policy").write_text("the administrator's")
    programs.install_programs()
    assert command_log.with_name("policy").read_text() == "the administrator's"


def test_apt_is_not_used_if_sudo_needs_a_password(command_log: Path) -> None:
    command_log.with_name("sudo").write_text("#!/bin/sh\nexit 1")
    programs.install_programs()
    assert "apt" not in command_log.read_text().replace(str(ROOT), "")


def test_opting_out_installs_nothing_and_prints_one_line(
    command_log: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TEST_NO_INSTALL", "1")
    programs.install_programs()
    assert not command_log.exists()
    (line,) = capsys.readouterr().out.splitlines()
    assert "chromium" in line
