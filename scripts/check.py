"""Runs the project's checks for ``make check``, ``make test`` and ``make test-slow``.

Usage: ``python -m scripts.check [--tests fast|slow] [-- PYTEST ARGUMENT ...]``. Without ``--tests``, all static
checks run. With it, the tests and the static checks of that kind run concurrently. Every check runs even if another
one fails, so that all errors are reported together.
"""

import argparse
import io
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scripts.programs import install_programs

ROOT = Path(__file__).resolve().parent.parent
FAST_TESTS = "not slow"
SLOW_TESTS = "slow and not soak"
PARALLEL_OPTIONS = ("-n", "3", "--dist", "loadfile", "--no-loadscope-reorder", "--benchmark-disable")
"""One more worker than the smallest CI machine has cores, because many tests wait. Each file runs on one worker, so
that expensive fixtures (the wheel, a cluster) are set up only once. A benchmark runs once, without timing."""
MEMORY_DIRECTORY = "/dev/shm"  # noqa: S108 - the tests create private directories in it
"""A file system in memory. The tests call fsync thousands of times, but none depends on data reaching a disk."""
MEMORY_FREE_BYTES_MIN = 4 * 2**30
"""The free space that the tests need for stores and virtual environments, with a wide margin."""

FAST_CHECKS = {
    "lint": [sys.executable, "-m", "ruff", "check", "--quiet"],
    "format": [sys.executable, "-m", "ruff", "format", "--check", "--quiet"],
    "import contracts": [str(Path(sys.executable).parent / "lint-imports"), "--no-logo"],
}
"""The title and the command of each static check of ``make test``."""
SLOW_CHECKS = {
    "types": [sys.executable, "-m", "mypy", "--no-error-summary"],
    "types on Windows": [
        *(sys.executable, "-m", "mypy", "--no-error-summary", "--platform=win32", "--cache-dir=.mypy_cache/win32"),
        # This core imports nothing that differs by platform, and its calls of NumPy take half of mypy's time.
        *("--exclude=^antientropy/core/", "--follow-imports=silent"),
        *("gossiper", "antientropy", "gossiper_tools", "peerkit", "tests/windows"),
    ],
    "generated code": [sys.executable, "-m", "scripts.generate", "--check"],
}
"""The static checks of ``make test-slow``. mypy needs every package that an example or a script imports."""


def run_static_checks(checks: dict[str, list[str]]) -> bool:
    """Run the static checks in order, print the output of those that fail, and return True if all of them pass."""
    has_passed = True
    for title, command in checks.items():
        started_at = time.monotonic()
        result = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
        verdict = "ok" if result.returncode == 0 else "FAILED"
        print(f"{title:<17} {verdict:<6} {time.monotonic() - started_at:5.1f} s", flush=True)
        if result.returncode != 0:
            has_passed = False
            print(result.stdout + result.stderr, flush=True)
    return has_passed


def has_memory_directory() -> bool:
    """Return True if temporary files can be kept in memory. Containers often make it small or forbid programs there."""
    if sys.platform != "linux" or not os.access(MEMORY_DIRECTORY, os.W_OK):
        return False
    status = os.statvfs(MEMORY_DIRECTORY)
    return status.f_bavail * status.f_frsize >= MEMORY_FREE_BYTES_MIN and not status.f_flag & os.ST_NOEXEC


def build_test_environment() -> dict[str, str]:
    """Return the environment variables for pytest."""
    # gRPC's own log lines bypass pytest, and could otherwise appear after the summary line.
    # The tests start hundreds of processes, and importing numpy would start a thread per core in each.
    environment = {"GRPC_VERBOSITY": "ERROR", "OPENBLAS_NUM_THREADS": "1", **os.environ}
    # Many containers set this variable, which would make each of those processes recompile every module.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    return environment


def start_tests(marker: str, arguments: list[str], *, stdout: int | None = None) -> subprocess.Popen[bytes]:
    """Start pytest on the tests that the expression ``marker`` selects."""
    command = [sys.executable, "-m", "pytest", "-m", marker]
    environment = build_test_environment()
    if has_memory_directory():
        environment.setdefault("TMPDIR", MEMORY_DIRECTORY)
        command += ["-o", "tmp_path_retention_policy=failed"]
    return subprocess.Popen([*command, *arguments], bufsize=0, cwd=ROOT, env=environment, stdout=stdout)


def run_tests_and_static_checks(marker: str, checks: dict[str, list[str]], arguments: list[str]) -> int:
    """Run both concurrently, and return 0 only if both pass."""
    options = [*PARALLEL_OPTIONS, *(["--color=yes"] if sys.stdout.isatty() else []), *arguments]
    with ThreadPoolExecutor(1) as executor:
        static_checks = executor.submit(run_static_checks, checks)
        if not arguments:
            # This caches the bytecode of the tests, which every worker would otherwise compile.
            start_tests(marker, ["--collect-only", "-qq", "-n", "0"], stdout=subprocess.DEVNULL).wait()
        with start_tests(marker, options, stdout=subprocess.PIPE) as tests:
            # The output of pytest waits in the pipe, so that it does not mix with that of the static checks.
            have_static_checks_passed = static_checks.result()
            assert tests.stdout is not None  # noqa: S101 - narrows the type
            while output := tests.stdout.read(io.DEFAULT_BUFFER_SIZE):
                sys.stdout.buffer.write(output)
                sys.stdout.buffer.flush()
    if not have_static_checks_passed:
        print("a static check failed: see the start of the output", file=sys.stderr)
        return 1
    return tests.returncode


def main() -> int:
    """Run the checks, and return 0 only if all of them passed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tests", choices=["fast", "slow"], help="the tests to run")
    parser.add_argument("arguments", nargs="*", help="arguments to pass to pytest")
    options = parser.parse_args()
    if options.tests == "fast":
        return run_tests_and_static_checks(FAST_TESTS, FAST_CHECKS, options.arguments)
    if options.tests == "slow":
        install_programs()
        return run_tests_and_static_checks(SLOW_TESTS, SLOW_CHECKS, options.arguments)
    return 0 if run_static_checks(FAST_CHECKS | SLOW_CHECKS) else 1


if __name__ == "__main__":
    sys.exit(main())
