"""Searches for rare bugs with long randomized runs, for ``make soak``.

Usage: ``python -m scripts.soak [--seeds N] [--first N]``. The script runs the property tests with new examples and
sends 50 * N random messages to a node's listeners. It then simulates N / 10 schedules of faults, N gossip clusters,
N clusters with a periodic job, N / 4 each of clusters with leaders, shared maps, replicators, rings and sharded stores,
and N / 20 overloaded clusters. It also checks that the memory use of real nodes stays constant over 50 * N requests,
and runs the tests with the marker ``soak``, such as every benchmark at a tiny size.

Each violation is printed with the command that reproduces it. To resume an interrupted run, pass the next seed as
``--first``. The exit status is 1 if anything was found, or if a test could not run.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
#: The default number of simulated clusters, which takes about one night on 8 cores.
SEEDS = 20_000
#: The number of gossip simulations per simulation of each other kind.
SEEDS_PER_MODE = {
    "--schedules": 1,
    "--map": 4,
    "--replicator": 4,
    "--ring": 4,
    "--leaders": 4,
    "--store": 4,
    "--store --database": 4,
    "--overload": 20,
}
#: The number of gossip simulations per random schedule of faults, for a default total of 2,000.
SEEDS_PER_SCHEDULE = 10
#: The number of random messages, and of requests in the memory test, per seed, for a default total of one million.
CALLS_PER_SEED = 50


def main() -> int:
    """Run all soak tests, and return 0 only if none of them failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=SEEDS, help="how many clusters to simulate (default: %(default)s)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: %(default)s)")
    options = parser.parse_args()
    property_test_files = [
        str(path)
        for path in sorted((ROOT / "tests").rglob("test_*.py"))
        if any(name in path.read_text() for name in ("from hypothesis", "_for_soak("))
    ]
    simulation = [sys.executable, "-m", "tests.simulation", "--seed", str(options.first), "--jobs", str(os.cpu_count())]
    pytest = [sys.executable, "-m", "pytest", "-q", "-n", "auto", "-p", "no:benchmark", "--maxfail=20"]
    schedule_count = str(max(1, options.seeds // SEEDS_PER_SCHEDULE))
    call_count = str(options.seeds * CALLS_PER_SEED)
    commands = [
        [*pytest, *property_test_files],
        [sys.executable, "-m", "pytest", "-q", "-m", "soak"],
        [*pytest, "--timeout=0", "tests/peerkit/rpc/test_fuzz_listeners.py"],
        [sys.executable, "-m", "tests.simulation.schedules", "--first", str(options.first), "--seeds", schedule_count],
        [*simulation, "--count", str(options.seeds)],
        *(
            [*simulation, "--count", str(max(1, options.seeds // ratio)), *mode.split()]
            for mode, ratio in SEEDS_PER_MODE.items()
        ),
        [sys.executable, "-m", "tests.support.memory_soak", "--calls", call_count],
    ]
    environment = {**os.environ, "NEW_EXAMPLES": "1", "FUZZ_INPUTS": call_count, "FUZZ_SEED": str(options.first)}
    environment["TEST_NO_SKIPS"] = "1"  # Otherwise a test that cannot run on this machine would count as passed.
    try:
        return max(subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode for command in commands)
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
