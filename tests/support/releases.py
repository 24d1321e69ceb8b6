"""Provides the code of the last release, from the commit that ``tests/data/last_release.txt`` names.

A tag would not do, because forks and shallow clones often lack it.
"""

import subprocess
from pathlib import Path

import pytest
from pages import ROOT
from skips import find_program


def extract_last_release(directory: Path) -> None:
    """Write the files of the last release to ``directory``, or skip the test if git does not have them."""
    commit = (ROOT / "tests" / "data" / "last_release.txt").read_text().strip()
    archive = subprocess.run([find_program("git"), "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(
            f"this test needs the last release, commit {commit[:8]}; use a clone with the full history, or run "
            f"`git fetch --unshallow` ({archive.stderr.decode().strip()})"
        )
    subprocess.run(["tar", "-xf", "-", "-C", directory], input=archive.stdout, check=True)
