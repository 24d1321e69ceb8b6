"""Run tests against mutants in forked processes. Mutants exist only in memory.

One pytest session per module collects the tests. A fork of it runs them unmutated and records the lines that each test
executes. Each mutant then gets a fork that replaces the code of the module's functions and runs the covering tests,
fastest first. A mutant of code that runs at import time gets a new session instead, which imports the mutated source.
"""

import gc
import importlib
import inspect
import os
import pickle
import signal
import sys
import tempfile
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any, Final
from unittest import mock

import hypothesis
import pytest
from _pytest.runner import runtestprotocol

from scripts.mutation.mutants import Mutant

#: A test may use this multiple of its unmutated time, plus a margin. CPU time does not depend on the machine's load.
TIMEOUT_FACTOR: Final = 5
CPU_MARGIN_SECONDS: Final = 2.0
#: The wall-clock limit only catches deadlocks, which use no CPU. Its margin is wide enough for a loaded machine.
WALL_MARGIN_SECONDS: Final = 30.0
#: The CPU limit for importing a mutant and collecting the tests.
IMPORT_CPU_SECONDS_MAX: Final = 20.0
_PYTEST_OPTIONS: Final = (
    *("-q", "--assert=plain", "--timeout=0"),
    *("-pno:randomly", "-pno:xdist", "-pno:benchmark", "-pno:cacheprovider"),
)


class BaselineError(Exception):
    """Raised when the tests fail on unmutated code."""


@dataclass(frozen=True, slots=True)
class _Baseline:
    """The measurements of one test on unmutated code."""

    lines: frozenset[int]
    cpu_seconds: float
    wall_seconds: float


def _run_forked[Result](function: Callable[[], Result]) -> Result | signal.Signals:
    """Return the result of ``function`` in a child process, or the signal that terminated the child."""
    with tempfile.TemporaryFile() as channel:
        pid = os.fork()
        if pid == 0:
            try:
                try:
                    payload = pickle.dumps(function())
                except Exception as error:  # noqa: BLE001 - the parent raises it
                    error.add_note(traceback.format_exc())
                    payload = pickle.dumps(error)
                channel.write(payload)
                channel.flush()
            finally:
                os._exit(0)
        try:
            _, status = os.waitpid(pid, 0)
        except BaseException:
            os.kill(pid, signal.SIGKILL)
            raise
        if os.WIFSIGNALED(status):
            return signal.Signals(os.WTERMSIG(status))
        channel.seek(0)
        result: Result = pickle.load(channel)  # noqa: S301 - written by our own child
    if isinstance(result, Exception):
        raise result
    return result


def _limit_time(cpu_seconds: float, wall_seconds: float) -> None:
    """Set CPU and wall-clock time limits. The kernel enforces them, so a mutant cannot intercept the timeout."""
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
    signal.setitimer(signal.ITIMER_REAL, wall_seconds)


def _classify(failure: str | signal.Signals) -> str:
    """Return a mutant's outcome, given the failure report of its tests or the signal that ended them."""
    if not failure:
        return "survived"
    return "timeout" if failure in {signal.SIGPROF, signal.SIGALRM} else "killed"


def _check_baseline(run_tests: Callable[[], str], situation: str) -> None:
    """Run unmutated tests in a child process, and raise a BaselineError that says how they failed."""
    failure = _run_forked(run_tests)
    if isinstance(failure, signal.Signals):
        raise BaselineError(f"{situation}, the tests were terminated by {failure.name}")
    if failure:
        raise BaselineError(f"{situation}, {failure}")


@contextmanager
def _trace_lines(path: Path) -> Iterator[set[int]]:
    """Record the lines of ``path`` that any thread executes."""
    lines: set[int] = set()
    filename = str(path)

    def trace_line(frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            lines.add(frame.f_lineno)
        return trace_line

    def trace_call(frame: FrameType, _event: str, _: object) -> Any:
        return trace_line if frame.f_code.co_filename == filename else None

    threading.settrace(trace_call)
    sys.settrace(trace_call)
    try:
        yield lines
    finally:
        sys.settrace(None)


def _walk_functions(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of the top-level functions and of the methods in a compiled module."""
    for constant in code.co_consts:
        if not isinstance(constant, CodeType):
            continue
        if constant.co_name.startswith("<generic parameters"):  # This scope holds the code of ``def f[T]``.
            yield from _walk_functions(constant)
        elif not constant.co_name.startswith("<"):
            yield from [constant] if constant.co_flags & inspect.CO_OPTIMIZED else _walk_functions(constant)


def _run_test(item: pytest.Item, following: pytest.Item | None) -> str:
    """Run one test and return its failure report, or an empty string if it passed."""
    reports = runtestprotocol(item, log=False, nextitem=following)
    return "".join(f"{item.nodeid} failed\n{report.longreprtext}" for report in reports if report.failed)


class _Plugin:
    """A pytest plugin that replaces the test loop with a callback and disables Hypothesis shrinking."""

    def __init__(self, callback: Callable[[list[pytest.Item]], None]) -> None:
        self._callback = callback
        self.error: Exception | None = BaselineError("pytest could not collect the tests; run them with pytest")

    def pytest_collection(self) -> None:
        phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate)
        hypothesis.settings.register_profile("mutate", hypothesis.settings(), phases=phases, database=None)
        hypothesis.settings.load_profile("mutate")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.items and not session.testsfailed:
            self.error = None
            try:
                self._callback(session.items)
            except Exception as error:  # noqa: BLE001 - raised after the session; pytest would only print it
                self.error = error
        return True


class Runner:
    """Tests the mutants of one source file. The calling process must not have imported that file."""

    def __init__(self, path: Path, source: str, tests: list[str], report: Callable[[Mutant, str], None]) -> None:
        self._path, self._source, self._tests, self._report = path, source, tests, report
        self._baselines: dict[str, _Baseline] = {}

    def run(self, mutants: list[Mutant]) -> dict[str, str]:
        """Return "killed", "timeout", "survived" or "unreached" for each mutant id.

        Raises:
            BaselineError: A test fails on the unmutated code.
        """
        # The children exit without cleaning up, so all of their temporary files go into one directory.
        with tempfile.TemporaryDirectory(prefix="mutate-") as path, mock.patch.object(tempfile, "tempdir", path):
            result = _run_forked(partial(self._run_in_shared_session, mutants))
            if isinstance(result, signal.Signals):
                raise BaselineError(f"the test session was terminated by {result.name}")
            outcomes, self._baselines, dependencies = result
            remaining = [mutant for mutant in mutants if mutant.id not in outcomes]
            if remaining:
                outcomes |= self._run_import_time_mutants(remaining, dependencies)
        return outcomes

    def _run_import_time_mutants(self, mutants: list[Mutant], dependencies: list[str]) -> dict[str, str]:
        for name in dependencies:  # imported once here instead of once per mutant
            with suppress(ImportError), warnings.catch_warnings(action="ignore"):
                importlib.import_module(name)
        _check_baseline(partial(self._run_in_new_session, self._source), "in a new pytest session")
        outcomes = {}
        for mutant in mutants:
            outcomes[mutant.id] = _classify(_run_forked(partial(self._run_in_new_session, mutant.apply(self._source))))
            self._report(mutant, outcomes[mutant.id])
        return outcomes

    def _compile(self, source: str) -> CodeType:
        with warnings.catch_warnings(action="ignore"):
            return compile(source, str(self._path), "exec", dont_inherit=True)

    def _start_session(self, source: str, tests: list[str], callback: Callable[[list[pytest.Item]], None]) -> None:
        """Collect ``tests`` with ``source`` substituted for the file under test, and pass them to ``callback``."""
        get_code, code = SourceFileLoader.get_code, self._compile(source)

        def get_replaced_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            return code if Path(loader.path) == self._path else get_code(loader, name)

        plugin = _Plugin(callback)
        with open(os.devnull, "w") as null:  # noqa: PTH123 - not a path of the project
            os.dup2(null.fileno(), sys.stdout.fileno())
            os.dup2(null.fileno(), sys.stderr.fileno())
        with mock.patch.object(SourceFileLoader, "get_code", get_replaced_code):
            pytest.main([*_PYTEST_OPTIONS, "--tb=line", *tests], plugins=[plugin])
        if plugin.error is not None:
            raise plugin.error

    def _run_in_shared_session(self, mutants: list[Mutant]) -> tuple[dict[str, str], dict[str, _Baseline], list[str]]:
        """Test the mutants in function bodies. Return their outcomes, the baselines and the third-party imports."""
        outcomes: dict[str, str] = {}

        def run_mutants(items: list[pytest.Item]) -> None:
            name = ".".join(self._path.relative_to(Path.cwd()).with_suffix("").parts)
            module = importlib.import_module(name)
            sys.settrace(None)
            originals = list(_walk_functions(self._compile(self._source)))
            gc.unfreeze()  # tests/conftest.py freezes the imported modules, which hides them from get_objects().
            functions = [found for found in gc.get_objects() if type(found) is FunctionType]
            functions = [found for found in functions if found.__globals__ is vars(module)]
            gc.freeze()
            baselines = _run_forked(partial(self._measure, items, vars(module)))
            if isinstance(baselines, signal.Signals):
                raise BaselineError(f"the unmutated tests were terminated by {baselines.name}")
            self._baselines = baselines
            # Reordering or forking must not fail a test, or every mutant would count as killed.
            _check_baseline(partial(self._run_until_failure, items), "when sorted by duration")
            for mutant in mutants:
                codes = list(_walk_functions(self._compile(mutant.apply(self._source))))
                is_compatible = [code.co_freevars for code in codes] == [code.co_freevars for code in originals]
                if is_compatible and import_lines.isdisjoint(mutant.statement_lines):
                    replacements = dict(zip(originals, codes, strict=True))
                    outcomes[mutant.id] = self._run_with_replaced_code(mutant, items, functions, replacements)
                    self._report(mutant, outcomes[mutant.id])

        with _trace_lines(self._path) as import_lines:
            self._start_session(self._source, self._tests, run_mutants)
        files = {name: str(getattr(module, "__file__", "")) for name, module in list(sys.modules.items())}
        return outcomes, self._baselines, [name for name, file in files.items() if "site-packages" in file]

    def _measure(self, items: list[pytest.Item], namespace: dict[str, Any]) -> dict[str, _Baseline]:
        baselines = {}
        for item, following in zip(items, [*items[1:], None], strict=True):
            for value in namespace.values():
                if hasattr(value, "cache_clear"):  # a cache hit would hide that this test depends on the function
                    value.cache_clear()
            _limit_time(0, float(item.config.getini("timeout")) * TIMEOUT_FACTOR)
            cpu, wall = time.process_time(), time.monotonic()
            with _trace_lines(self._path) as lines:
                failure = _run_test(item, following)
            if failure:
                raise BaselineError(failure)
            baselines[item.nodeid] = _Baseline(frozenset(lines), time.process_time() - cpu, time.monotonic() - wall)
        return baselines

    def _run_with_replaced_code(
        self, mutant: Mutant, items: list[pytest.Item], functions: list[FunctionType], codes: dict[CodeType, CodeType]
    ) -> str:
        covering = [item for item in items if not self._baselines[item.nodeid].lines.isdisjoint(mutant.statement_lines)]
        if not covering:
            return "unreached"

        def run() -> str:
            for function in functions:
                function.__code__ = codes.get(function.__code__, function.__code__)
            return self._run_until_failure(covering)

        return _classify(_run_forked(run))

    def _run_in_new_session(self, source: str) -> str:
        """Import ``source`` and run the tests. Return the first failure report, or an empty string."""
        failures: list[str] = []
        _limit_time(IMPORT_CPU_SECONDS_MAX, IMPORT_CPU_SECONDS_MAX * TIMEOUT_FACTOR)
        # A mutant that breaks the import is killed. One that fails a test may also leak a resource, which pytest raises
        # as a warning when the session ends.
        try:
            self._start_session(source, self._tests, lambda items: failures.append(self._run_until_failure(items)))
        except (BaselineError, pytest.PytestUnraisableExceptionWarning, ExceptionGroup) as error:
            failures.append(repr(error))
        return failures[0]

    def _run_until_failure(self, items: list[pytest.Item]) -> str:
        """Run the tests, fastest first. Return the first failure report, or an empty string."""
        # A mutated constant can change the id of a parametrized test, which then gets the limits of the slowest test.
        slowest = max(self._baselines.values(), key=lambda baseline: baseline.cpu_seconds)
        items = sorted(items, key=lambda item: self._baselines.get(item.nodeid, slowest).cpu_seconds)
        for item, following in zip(items, [*items[1:], None], strict=True):
            baseline = self._baselines.get(item.nodeid, slowest)
            # Adding the slowest test allows for shared fixtures and lazy imports, which the first test to run pays for.
            _limit_time(
                TIMEOUT_FACTOR * baseline.cpu_seconds + slowest.cpu_seconds + CPU_MARGIN_SECONDS,
                TIMEOUT_FACTOR * baseline.wall_seconds + slowest.wall_seconds + WALL_MARGIN_SECONDS,
            )
            if failure := _run_test(item, following):
                return failure
        return ""
