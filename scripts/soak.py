"""Hunt for rare faults for hours; ``make soak`` calls this.

Usage: ``python -m scripts.soak [--seeds N] [--first N]``. Tries the properties with new examples, sends a million
random messages to the listeners of a node, simulates N clusters of gossipers, N / 20 with TLS and N / 20 key-value
stores, and looks whether real nodes keep their memory over 50 N requests. Every violation is printed with the command
that repeats it. To go on where you had interrupted it, give the next seed as ``--first``. The exit status is 1 if
anything was found.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
#: About a night on 8 cores.
SEEDS = 20_000
#: Messages to the listeners.
FUZZ_INPUTS = 1_000_000
#: A store costs more than gossipers alone.
SEEDS_PER_STORE = 20
#: Of clients of real nodes, whose memory has to stay as it is: a million in a night.
CALLS_PER_SEED = 50


def main() -> int:
    """Entry point; the exit status is 0 only if nothing was found."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=SEEDS, help="clusters to simulate (default: %(default)s)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: %(default)s)")
    options = parser.parse_args()
    properties = [str(path) for path in sorted((ROOT / "tests").glob("test_*.py")) if "hypothesis" in path.read_text()]
    simulation = [sys.executable, "-m", "tests.simulation", "--seed", str(options.first), "--jobs", str(os.cpu_count())]
    pytest = [sys.executable, "-m", "pytest", "-q", "-n", "auto", "-m", "not process", "-p", "no:benchmark"]
    some = str(max(1, options.seeds // SEEDS_PER_STORE))
    commands = [
        [*pytest, *properties],
        [*pytest, "--timeout=0", "tests/peerkit/test_fuzz_listeners.py"],
        [*simulation, "--count", str(options.seeds)],
        *([*simulation, "--count", some, kind] for kind in ("--store", "--tls")),
        [sys.executable, "-m", "tests.support.memory_soak", "--calls", str(options.seeds * CALLS_PER_SEED)],
    ]
    environment = {**os.environ, "NEW_EXAMPLES": "1", "FUZZ_INPUTS": str(FUZZ_INPUTS), "FUZZ_SEED": str(options.first)}
    try:
        return max(subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode for command in commands)
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
