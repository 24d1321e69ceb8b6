"""Runs pytest as a new contributor would, in environments that have only what the documentation asks for."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_pytest_works_after_the_command_that_it_names(tmp_path: Path) -> None:
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("PYTEST", "PYTHON"))}
    environment["PATH"] = f"{tmp_path / 'bin'}:{environment['PATH']}"
    environment["PIP_COMPILE"] = "0"  # Few of the installed modules are imported.

    def run(command: str, status: int = 0) -> str:
        result = subprocess.run(
            command, shell=True, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        assert result.returncode == status, result.stdout + result.stderr
        return (result.stdout + result.stderr).strip()

    subprocess.run([sys.executable, "-m", "venv", tmp_path], check=True)
    run("pip install -e . pytest pytest-benchmark")
    assert "1 passed" in run("pytest benchmarks -k phi")
    (message,) = run("pytest", pytest.ExitCode.USAGE_ERROR).splitlines()
    (install_command,) = re.findall("pip install .*", message)
    assert install_command in (ROOT / "README.md").read_text()

    run(install_command)
    assert "1 passed" in run("pytest tests --pdb -k test_serialized_merkle_tree")
    assert "3 workers" in run("pytest tests/project/formats -k test_serialized_merkle_tree")
