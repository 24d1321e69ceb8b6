"""The entry point of the ``nodetool`` command and of ``python -m gossiper_tools.nodetool``."""

import sys

from peerkit.interrupts import run_quietly


def main() -> int:
    """Run nodetool and return its exit status."""
    return run_quietly("nodetool", "gossiper_tools.nodetool.main")


if __name__ == "__main__":
    sys.exit(main())
