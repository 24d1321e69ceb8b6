"""The sizes of randomized tests, which try more examples in ``make soak``."""

import os
from collections.abc import Iterable
from typing import Any, Final

import pytest

#: True in ``make soak``, which runs every test file that uses Hypothesis or ``scale_for_soak``.
IS_SOAK: Final = bool(os.environ.get("NEW_EXAMPLES"))


def scale_for_soak(count: int, factor: int = 4) -> int:
    """Return `count` examples or seeds, or `factor` times as many in ``make soak``."""
    return count * factor if IS_SOAK else count


def in_soak(*cases: object) -> list[Any]:
    """Return the parameters of further cases, which only ``make soak`` runs. A tuple holds several arguments."""
    marks = pytest.mark.slow, pytest.mark.soak
    return [pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=marks) for case in cases]


def one_in_ci(name: str, names: Iterable[str]) -> list[Any]:
    """Return `names` as parameters, of which CI runs only `name`."""
    return [name, *in_soak(*(other for other in names if other != name))]
