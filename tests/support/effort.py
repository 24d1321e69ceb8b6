"""Sizes and cases of expensive tests, which do less in ``make test`` than in ``make soak``."""

from __future__ import annotations

import os
from typing import Final, TypeVar

T = TypeVar("T")

#: True in ``make soak``, which runs every test file that uses Hypothesis or this module.
IS_SOAK: Final = bool(os.environ.get("NEW_EXAMPLES"))
_SOAK_FACTOR: Final = 4


def scale_for_soak(count: int) -> int:
    """Return `count` examples or seeds, or four times as many in ``make soak``."""
    return count * _SOAK_FACTOR if IS_SOAK else count


def add_for_soak(*cases: T) -> tuple[T, ...]:
    """Return `cases` in ``make soak``, and nothing otherwise. They must be variants of cases that always run."""
    return cases if IS_SOAK else ()


def only_in_soak(test: T) -> T:
    """Collect `test` only in ``make soak``. Use this for checks of our own tools, never for a documented promise."""
    vars(test)["__test__"] = IS_SOAK
    return test
