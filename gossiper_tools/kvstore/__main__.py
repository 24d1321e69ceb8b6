"""The entry point of the ``kvstore`` command and of ``python -m gossiper_tools.kvstore``."""

import os
import sys

from peerkit.interrupts import run_quietly


def main() -> int:
    """Run kvstore and return its exit status."""
    # Importing numpy would start a thread per core, which the store never uses. A library must not decide that.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    return run_quietly("kvstore", "gossiper_tools.kvstore.cli")


if __name__ == "__main__":
    sys.exit(main())
