"""A pytest plugin that selects the fast tests by default, and keeps them from importing the modules of slow tests."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from scripts.check import FAST_TESTS, PARALLEL_OPTIONS

_SLOW_MODULE: Final = re.compile(rb"^pytestmark = .*\bpytest\.mark\.slow\b", re.MULTILINE)


def pytest_load_initial_conftests(early_config: pytest.Config, args: list[str]) -> None:
    """Run the same tests as ``make test`` if no path is given. Options on the command line take precedence."""
    if not early_config.known_args_namespace.file_or_dir:
        args[:0] = ["-m", FAST_TESTS, *PARALLEL_OPTIONS]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Ignore a module that has only slow tests, because it may import packages that ``make test`` does not install."""
    is_fast_run = config.getoption("markexpr") == FAST_TESTS
    if is_fast_run and collection_path.suffix == ".py" and _SLOW_MODULE.search(collection_path.read_bytes()):
        return True
    return None
