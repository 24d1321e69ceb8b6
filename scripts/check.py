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
from pathlib import Path

from scripts.programs import install_programs

ROOT = Path(__file__).resolve().parent.parent
WORKERS = 3
"""The number of test processes. It is one more than the cores of the smallest CI machine, because some tests idle."""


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


def run_tests(arguments: list[str]) -> int:
    """Run pytest and return its exit status."""
    # pytest-benchmark is disabled because it warns when tests run in parallel, and warnings are errors here.
    # Each file runs on one worker, so that expensive fixtures (the wheel, a cluster) are set up only once.
    # Files start in the order that tests/conftest.py defines, instead of the largest first.
    parallel_options = ["-n", str(WORKERS), "--dist", "loadfile", "--no-loadscope-reorder"]
    command = [sys.executable, "-m", "pytest", "-p", "no:benchmark", *parallel_options]
    # gRPC's own log lines bypass pytest, and could otherwise appear after the summary line.
    environment = {"GRPC_VERBOSITY": "ERROR", **os.environ}
    # Many containers set this variable. The tests start hundreds of processes, and each would recompile every module.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    return subprocess.run([*command, *arguments], cwd=ROOT, check=False, env=environment).returncode


def main() -> int:
    """Run the checks, and return 0 only if all of them passed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tests", action="store_true", help="also run the tests")
    parser.add_argument("arguments", nargs="*", help="arguments to pass to pytest")
    options = parser.parse_args()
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
