"""The ``antientropy`` command, and ``python -m antientropy``."""

from __future__ import annotations

import sys

from peerkit.interrupts import run_quietly


def main() -> int:
    """Run antientropy and return its exit status."""
    return run_quietly("antientropy", "antientropy.cli.main")


if __name__ == "__main__":
    sys.exit(main())
