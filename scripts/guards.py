"""Check that each test named in SECURITY.md fails when its guard is removed. This script implements ``make guards``.

Each entry in tests/security/guards/AREA.toml describes an edit that removes one guard:

    [[guard]]
    test = "test_name"      # The name must be unique in the repository. "test_name[case]" selects one parameter set.
    file = "peerkit/rpc/admission.py"
    old = "exact text that occurs once in the file"
    new = "its replacement"

The edit is applied to a temporary copy of the source tree, and only that test runs. The test must fail in its body.
A skip, a broken fixture or an edit that does not compile proves nothing, so it is reported as a problem.

Examples:
    make guards                             every guard
    make guards ARGS="tables test_name"     the guards of one area and of one test
    make guards ARGS="tables --baseline"    also check that each test passes without the edit

The exit status is 1 if any guard is not proven.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

ROOT: Final = Path(__file__).resolve().parent.parent
GUARDS_DIRECTORY: Final = Path("tests/security/guards")
RUN_SECONDS_MAX: Final = 300
#: These exceptions mean that the edit broke the code, not that the test detected the missing guard.
BROKEN_EDIT: Final = re.compile(r"(NameError|UnboundLocalError|ImportError|ModuleNotFoundError|SyntaxError)\b")


@dataclass(frozen=True)
class Guard:
    """An edit that removes a guard, and the test that must detect it."""

    area: str
    test: str
    file: str
    old: str
    new: str

    @property
    def function(self) -> str:
        """The name of the test function, without a parameter id."""
        return self.test.partition("[")[0]

    def remove(self, source: str) -> str:
        """Return `source` without the guard. Raise ValueError if the edit is ambiguous or breaks the syntax."""
        if (count := source.count(self.old)) != 1:
            raise ValueError(f"`old` must occur once in {self.file}, found it {count} times")
        if self.old == self.new:
            raise ValueError("`new` must differ from `old`")
        edited = source.replace(self.old, self.new)
        if self.file.endswith(".py"):
            try:
                compile(edited, self.file, "exec", dont_inherit=True)
            except SyntaxError as error:
                raise ValueError(f"the edited file does not compile: {error}") from error
        return edited


def load_guards(root: Path = ROOT, areas: list[str] | None = None) -> list[Guard]:
    """Return the guards of `areas`, or of all areas."""
    return [
        Guard(path.stem, **entry)
        for path in sorted((root / GUARDS_DIRECTORY).glob("*.toml"))
        if areas is None or path.stem in areas
        for entry in tomllib.loads(path.read_text()).get("guard", [])
    ]


def find_tests(root: Path = ROOT) -> dict[str, list[str]]:
    """Map the name of each test function to the files that define it, relative to `root`."""
    files = defaultdict(list)
    for path in sorted((root / "tests").rglob("test_*.py")):
        for name in re.findall(r"^(?:async )?def (test_\w+)", path.read_text(), re.MULTILINE):
            files[name].append(str(path.relative_to(root)))
    return dict(files)


def run_test(tree: Path, node_id: str) -> tuple[str, str]:
    """Run one test in `tree`. Return its outcome (passed, failed, skipped or error) and the reason."""
    report = tree / "report.xml"
    report.unlink(missing_ok=True)
    # PYTHONPATH makes child processes import the copy. Cached bytecode could outlive an edit that keeps the file size.
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": "1"}
    options = ["-x", "--tb=line", f"--junitxml={report}", "-p", "no:randomly", "-p", "no:cacheprovider"]
    with subprocess.Popen(
        [sys.executable, "-m", "pytest", *options, node_id],
        cwd=tree,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as process:
        try:
            process.wait(RUN_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            return "error", f"pytest did not exit within {RUN_SECONDS_MAX} s"
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)  # A failing test may leave nodes running.
    if not report.exists():
        return "error", f"pytest could not start (exit status {process.returncode})"
    results = ET.parse(report)  # noqa: S314  # pytest wrote this file.
    for tag, outcome in (("failure", "failed"), ("error", "error"), ("skipped", "skipped")):
        if (element := results.find(f".//{tag}")) is not None:
            reason = element.get("message", "").partition("\n")[0][:160]
            return "error" if BROKEN_EDIT.match(reason) else outcome, reason
    return ("passed", "") if process.returncode == 0 else ("error", f"pytest exited with {process.returncode}")


def check_guard(tree: Path, guard: Guard, test_files: list[str], *, baseline: bool) -> tuple[bool, str]:
    """Remove a guard from `tree`, run its test and restore the file. Return whether the guard is proven, and why."""
    if len(test_files) != 1:
        return False, f"expected one test with this name, found {len(test_files)}"
    node_id, path = f"{test_files[0]}::{guard.test}", tree / guard.file
    try:
        source = path.read_text()
        edited = guard.remove(source)
    except (OSError, ValueError) as error:
        return False, str(error)
    if baseline:
        outcome, reason = run_test(tree, node_id)
        if outcome != "passed":
            return False, f"with the guard in place: {outcome}: {reason}"
    path.write_text(edited)
    try:
        outcome, reason = run_test(tree, node_id)
    finally:
        path.write_text(source)
    if outcome == "passed":
        return False, f"the test still passes without the guard in {guard.file}"
    return outcome == "failed", reason if outcome == "failed" else f"{outcome}: {reason}"


def main() -> int:
    """Check the selected guards and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="an area or the name of a test (default: all)")
    parser.add_argument("--baseline", action="store_true", help="also check that each test passes without the edit")
    options = parser.parse_args()
    names = options.names
    guards = load_guards(areas=names if names and not any(name.startswith("test_") for name in names) else None)
    for name in names:
        if not any(name in (guard.area, guard.function) for guard in guards):
            parser.error(f"{name!r} is neither an area nor a test with an entry in {GUARDS_DIRECTORY}")
    guards = [guard for guard in guards if not names or guard.area in names or guard.function in names]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Remove the copy and stop the running test.
    proven = 0
    with tempfile.TemporaryDirectory(prefix="guards-") as directory:
        tree = Path(directory).resolve() / "tree"
        shutil.copytree(ROOT, tree, ignore=shutil.ignore_patterns(".*", "build", "dist"))
        tests = find_tests(tree)
        for guard in guards:
            is_proven, reason = check_guard(tree, guard, tests.get(guard.function, []), baseline=options.baseline)
            proven += is_proven
            print(f"{'ok' if is_proven else 'PROBLEM':8}{guard.area}: {guard.test}\n{'':8}  {reason}", flush=True)
    print(f"{proven} of {len(guards)} guards are proven by a failing test")
    return int(proven < len(guards))


if __name__ == "__main__":
    sys.exit(main())
