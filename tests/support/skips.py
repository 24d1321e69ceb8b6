"""A pytest plugin that finds the programs which ``make test-slow`` installs, and can forbid skipped tests.

If ``TEST_NO_SKIPS`` is set, a test or a module that would be skipped fails instead. ``make soak`` and CI set it.
"""

import os
import shutil
from collections.abc import Generator

import pytest

from scripts.programs import get_search_path

os.environ["PATH"] = get_search_path()
#: Read once, because tests change the environment.
_ARE_SKIPS_FORBIDDEN = bool(os.environ.get("TEST_NO_SKIPS"))


def find_program(name: str) -> str:
    """Return the path of a program. If it is not installed, skip the test."""
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed")
    return path


def _fail_if_skipped[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    if _ARE_SKIPS_FORBIDDEN and report.skipped and isinstance(report.longrepr, tuple):  # An xfail has no tuple.
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr[2]} (a skip is a failure in `make soak` and CI)"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_if_skipped((yield))
