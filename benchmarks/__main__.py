"""Run the benchmarks one after the other: ``python -m benchmarks [--write] [NAME ...]``.

Each is also a script of its own, with ``--help`` and ``--json``. ``--write`` puts their tables into
``docs/measured.md``, in place of what is between ``<!-- NAME -->`` and ``<!-- end -->``.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from typing import Final

from benchmarks.common import ROOT, say

#: In the order of docs/measured.md; about 50 minutes in all on two quiet cores.
NAMES: Final = (
    "exchange",
    "tls",
    "failure_detector",
    "scrape",
    "spread",
    "detection",
    "processes",
    "tree",
    "repair",
    "tables",
    "store",
    "refill",
    "peers",
    "convergence",
)
DOCUMENT: Final = ROOT / "docs" / "measured.md"


def put(text: str, name: str, tables: str) -> str:
    """A document with the tables of one benchmark in their place, if it has one for them."""
    place = re.compile(rf"(<!-- {name} -->\n).*?(\n<!-- end -->)", re.DOTALL)
    return place.sub(lambda match: f"{match[1]}\n{tables.strip()}\n{match[2]}", text)


def main() -> int:
    """Entry point; the exit status is 1 if one of them failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"default: all of {', '.join(NAMES)}")
    parser.add_argument("--write", action="store_true", help="put the tables into the document")
    options = parser.parse_args()
    if unknown := set(options.names) - set(NAMES):
        parser.error(f"no benchmark {', '.join(sorted(unknown))}; there are {', '.join(NAMES)}")
    failed = []
    for name in options.names or NAMES:
        say(f"== {name}")
        command = [sys.executable, "-m", f"benchmarks.{name}"]
        done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
        print(done.stdout, flush=True)
        if done.returncode:
            failed.append(name)
        elif options.write:
            DOCUMENT.write_text(put(DOCUMENT.read_text(), name, done.stdout))
    if failed:
        say(f"failed: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
