"""The entry point of the ``tablediff`` command and of ``python -m gossiper_tools.tablediff``."""

from __future__ import annotations

import sys

from peerkit.interrupts import run_quietly


def main() -> int:
    """Run the command and return its exit status."""
    return run_quietly("tablediff", "gossiper_tools.tablediff.cli.main")


if __name__ == "__main__":
    sys.exit(main())
