"""The entry point of the ``antientropy`` command and of ``python -m antientropy``."""

from __future__ import annotations

import sys

from peerkit.interrupts import run_quietly


def main() -> int:
    """Run the command and return its exit status."""
    return run_quietly("antientropy", "antientropy.cli.main")


if __name__ == "__main__":
    sys.exit(main())
