"""The exception that reports a violated invariant."""

from collections.abc import Callable
from typing import TypeAlias


class Violation(Exception):  # noqa: N818 - a finding of the simulation, not an error by the caller
    """An invariant was violated. ``invariant`` is its short name, such as ``version_gap``."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(invariant, detail)
        self.invariant = invariant
        self.detail = detail

    def __str__(self) -> str:
        return f"{self.invariant}: {self.detail}"


Report: TypeAlias = Callable[[Violation], None]
"""A callback that reports a violation from places where the code under test would swallow an exception."""
