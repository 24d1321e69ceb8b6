"""The entry point of the ``kvstore`` command and of ``python -m gossiper_tools.kvstore``."""

from __future__ import annotations

import sys

from peerkit.interrupts import run_quietly


def main() -> int:
    """Run kvstore and return its exit status."""
    return run_quietly("kvstore", "gossiper_tools.kvstore.cli")


if __name__ == "__main__":
    sys.exit(main())
