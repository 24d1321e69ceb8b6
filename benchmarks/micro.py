"""Helpers that run microbenchmarks with pytest-benchmark. They measure CPU time because the machine may be busy."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.common import ROOT, Json, create_parser, format_table, print_result

TIMEOUT_SECONDS: Final = 600


def run(name: str, *arguments: str) -> list[Json]:
    """Run ``benchmarks/NAME.py`` and return the ``case``, median ``microseconds`` and extra info of each benchmark.

    Raises:
        subprocess.CalledProcessError: If a benchmark fails.
    """
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        results = Path(directory) / "results.json"
        command = [sys.executable, "-m", "pytest", f"benchmarks/{name}.py", "--benchmark-only", "-q", "-n", "0"]
        command += ["--benchmark-timer=time.process_time", "--benchmark-columns=median,rounds"]
        command += [f"--benchmark-json={results}", f"--timeout={TIMEOUT_SECONDS}", "-p", "no:randomly", *arguments]
        # pytest-benchmark disables itself if it detects an xdist worker, as it would when called from the tests.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_XDIST")}
        subprocess.run(command, cwd=ROOT, check=True, stdout=sys.stderr, env=environment)
        benchmarks = json.loads(results.read_text())["benchmarks"]
    return [
        {"case": benchmark["name"].removeprefix("test_"), "microseconds": benchmark["stats"]["median"] * 1e6}
        | benchmark["extra_info"]
        for benchmark in benchmarks
    ]


def main(file: str, doc: str | None) -> None:
    """Run the microbenchmarks in ``file`` and print a table or JSON. Unknown arguments are passed to pytest."""
    options, pytest_arguments = create_parser(doc).parse_known_args()
    cases = run(Path(file).stem, *pytest_arguments)
    extra_columns = dict.fromkeys(key for case in cases for key in case if key not in {"case", "microseconds"})
    rows = []
    for case in cases:
        name = case["case"].partition("[")[0].replace("_", " ")
        rows.append([name, *(case.get(key, "") for key in extra_columns), case["microseconds"]])
    print_result({"cases": cases}, format_table(["", *extra_columns, "CPU, μs"], rows), as_json=options.json)
