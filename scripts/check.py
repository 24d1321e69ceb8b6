"""Runs the project's checks for ``make test`` and ``make check``.

Usage: ``python -m scripts.check [--tests] [-- PYTEST ARGUMENT ...]``. Every static check runs even if an earlier one
fails, so that all errors are reported together. The tests run only if all static checks pass, and the last line of
output is then pytest's summary.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path

from scripts.programs import install_programs

ROOT = Path(__file__).resolve().parent.parent
WORKERS = 4
"""The number of test processes. It is twice the cores of the smallest CI machine, because many tests wait."""
MEMORY_DIRECTORY = "/dev/shm"  # noqa: S108 - the tests create private directories in it
"""A file system in memory. The tests call fsync thousands of times, but none depends on data reaching a disk."""
MEMORY_FREE_BYTES_MIN = 4 * 2**30
"""The free space that the tests need for database servers and virtual environments, with a wide margin."""


def list_static_checks() -> list[tuple[str, list[str]]]:
    """Return the title and the command of each static check."""
    python = [sys.executable, "-m"]
    return [
        ("lint", [*python, "ruff", "check", "--quiet"]),
        ("format", [*python, "ruff", "format", "--check", "--quiet"]),
        ("types", [*python, "mypy", "--no-error-summary"]),
        ("import contracts", [str(Path(sys.executable).parent / "lint-imports"), "--no-logo"]),
        ("generated code", [*python, "scripts.generate", "--check"]),
    ]


def run_static_checks() -> list[str]:
    """Run the static checks in order, print the output of those that fail, and return their titles."""
    failed_titles = []
    for title, command in list_static_checks():
        started_at = time.monotonic()
        result = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
        verdict = "ok" if result.returncode == 0 else "FAILED"
        print(f"{title:<17} {verdict:<6} {time.monotonic() - started_at:5.1f} s", flush=True)
        if result.returncode != 0:
            failed_titles.append(title)
            print(result.stdout + result.stderr, flush=True)
    return failed_titles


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


def start_compiling_tests() -> subprocess.Popen[bytes]:
    """Collect the tests in the background to cache their bytecode, which every worker would otherwise compile."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:benchmark"]
    environment = build_test_environment()
    return subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def run_tests(arguments: list[str]) -> int:
    """Run pytest and return its exit status."""
    # pytest-benchmark is disabled because it warns when tests run in parallel, and warnings are errors here.
    # Each file runs on one worker, so that expensive fixtures (the wheel, a cluster) are set up only once.
    # Files start in the order that tests/conftest.py defines, instead of the largest first.
    parallel_options = ["-n", str(WORKERS), "--dist", "loadfile", "--no-loadscope-reorder"]
    command = [sys.executable, "-m", "pytest", "-p", "no:benchmark", *parallel_options]
    environment = build_test_environment()
    if has_memory_directory():
        environment.setdefault("TMPDIR", MEMORY_DIRECTORY)
        command += ["-o", "tmp_path_retention_policy=failed"]
    return subprocess.run([*command, *arguments], cwd=ROOT, check=False, env=environment).returncode


def main() -> int:
    """Run the checks, and return 0 only if all of them passed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tests", action="store_true", help="also run the tests")
    parser.add_argument("arguments", nargs="*", help="arguments to pass to pytest")
    options = parser.parse_args()
    # The static checks use one core. A selection of tests is too small to need the second.
    with start_compiling_tests() if options.tests and not options.arguments else nullcontext():
        failed_titles = run_static_checks()
    if failed_titles:
        print(f"failed: {', '.join(failed_titles)}", file=sys.stderr)
        return 1
    if not options.tests:
        return 0
    install_programs()
    return run_tests(options.arguments)


if __name__ == "__main__":
    sys.exit(main())
