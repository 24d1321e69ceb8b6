"""The entry point of the ``gossiper`` command and of ``python -m gossiper``."""

import sys

from peerkit.interrupts import run_quietly


def main() -> int:
    """Run gossiper and return its exit status."""
    return run_quietly("gossiper", "gossiper.cli.main")


if __name__ == "__main__":
    sys.exit(main())
