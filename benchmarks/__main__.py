"""Run the benchmarks in sequence: ``python -m benchmarks [--write] [NAME ...]``.

Each benchmark is also a standalone script with ``--help`` and ``--json``. ``--write`` copies the result tables into
``docs/measured.md``, replacing the text between ``<!-- NAME -->`` and ``<!-- end -->``.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from typing import Final

from benchmarks.common import ROOT, log_progress

#: The benchmarks, in the order of docs/measured.md. A full run takes about 90 minutes on two idle cores.
NAMES: Final = (
    "exchange",
    "tls",
    "failure_detector",
    "scrape",
    "spread",
    "detection",
    "cold_start",
    "large_table",
    "processes",
    "tree",
    "repair",
    "file_growth",
    "sharded_repair",
    "sharded_join",
    "sharded_balance",
    "sharded_fill",
    "tables",
    "store",
    "refill",
    "peers",
    "convergence",
)
DOCUMENT: Final = ROOT / "docs" / "measured.md"


def replace_section(text: str, name: str, tables: str) -> str:
    """Return ``text`` with the section of benchmark ``name`` replaced by ``tables``, if it has such a section."""
    section = re.compile(rf"(<!-- {name} -->\n).*?(\n<!-- end -->)", re.DOTALL)
    return section.sub(lambda match: f"{match[1]}\n{tables.strip()}\n{match[2]}", text)


def main() -> int:
    """Run the selected benchmarks, and return exit status 1 if any of them failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"benchmarks to run (default: {', '.join(NAMES)})")
    parser.add_argument("--write", action="store_true", help="write the result tables to docs/measured.md")
    options = parser.parse_args()
    if unknown_names := set(options.names) - set(NAMES):
        parser.error(f"unknown benchmark {', '.join(sorted(unknown_names))}; choose from {', '.join(NAMES)}")
    failures = []
    for name in options.names or NAMES:
        log_progress(f"== {name}")
        command = [sys.executable, "-m", f"benchmarks.{name}"]
        process = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
        print(process.stdout, flush=True)
        if process.returncode:
            failures.append(name)
        elif options.write:
            DOCUMENT.write_text(replace_section(DOCUMENT.read_text(), name, process.stdout))
    if failures:
        log_progress(f"failed benchmarks: {', '.join(failures)}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
