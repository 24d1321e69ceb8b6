"""Defines a case, and times it at two sizes beside its floor."""

import gc
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from enum import IntEnum
from statistics import median
from typing import Final

from benchmarks.support.common import Json, read_cpu_seconds

#: The large size of a case is this multiple of the small one.
SIZE_FACTOR: Final = 10
#: The factor by which a cost may grow faster than its job. It covers logarithms, cache misses and noise, and is well
#: below the ``SIZE_FACTOR`` that the next higher order of growth would add.
GROWTH_MARGIN: Final = 3


class Growth(IntEnum):
    """The exponent with which the work of a job grows with its size. Logarithmic growth counts as constant."""

    CONSTANT = 0
    LINEAR = 1
    QUADRATIC = 2


@dataclass(frozen=True)
class Workload:
    """One operation at one size, through the library's interface and as a bare program."""

    run: Callable[[], object]
    run_floor: Callable[[], object]
    pids: tuple[int, ...] = ()
    """The running processes that do a part of the work of ``run``."""
    start_turn: Callable[[], object] = lambda: None
    """A function that is called before each turn, and is not timed."""


@dataclass(frozen=True)
class Case:
    """A feature to time."""

    name: str
    size: int
    """The small size."""
    unit: str
    """The things that the size counts."""
    growth: Growth
    calls: int
    """The number of operations in one timed turn."""
    prepare: Callable[[int], AbstractContextManager[Workload]]


def define_case(
    name: str, size: int, unit: str, growth: Growth, *, calls: int = 1
) -> Callable[[Callable[[int], Iterator[Workload]]], Case]:
    """Return a decorator that makes a case of a generator, which yields the workload for a size and then cleans up."""
    return lambda prepare: Case(name, size, unit, growth, calls, contextmanager(prepare))


def _read_total_seconds(pids: tuple[int, ...]) -> float:
    """Return the CPU time of all threads of this process, of its children that have exited, and of ``pids``."""
    import resource  # noqa: PLC0415 - the tests import this module on Windows too

    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime + read_cpu_seconds(pids)


def _time_calls(function: Callable[[], object], calls: int, pids: tuple[int, ...] = ()) -> float:
    start_seconds = _read_total_seconds(pids)
    for _ in range(calls):
        function()
    return (_read_total_seconds(pids) - start_seconds) / calls


def _time_turn(workload: Workload, calls: int) -> tuple[float, float]:
    workload.start_turn()
    return _time_calls(workload.run, calls, workload.pids), _time_calls(workload.run_floor, calls)


def measure_case(case: Case, size: int, turns: int) -> Json:
    """Time a case at ``size`` and at its large size. All four programs take turns, after one turn that is discarded."""
    with case.prepare(size) as small, case.prepare(SIZE_FACTOR * size) as large:
        # Otherwise, a collection during a turn would also pay for the objects of the other three programs.
        gc.collect()
        gc.freeze()
        samples = [[_time_turn(workload, case.calls) for workload in (small, large)] for _ in range(1 + turns)]
    return summarize(case, size, samples[1:])


def summarize(case: Case, size: int, samples: list[list[tuple[float, float]]]) -> Json:
    """Return the result of a case. Each turn has the seconds of the interface and of its floor, for both sizes."""
    sizes = [
        {
            "size": each_size,
            "seconds": median(seconds for seconds, _ in pairs),
            "floor_seconds": median(floor_seconds for _, floor_seconds in pairs),
            "ratio": median(seconds / floor_seconds for seconds, floor_seconds in pairs),
        }
        for each_size, pairs in zip((size, SIZE_FACTOR * size), zip(*samples, strict=True), strict=True)
    ]
    return {
        "name": case.name,
        "unit": case.unit,
        "small": sizes[0],
        "large": sizes[1],
        "growth": median(large[0] / small[0] for small, large in samples),
        "job_growth": SIZE_FACTOR**case.growth,
    }


def has_excessive_growth(result: Json) -> bool:
    """Return True if the cost of a case has grown much more than its job."""
    return bool(result["growth"] > GROWTH_MARGIN * result["job_growth"])
