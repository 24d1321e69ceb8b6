"""An application that forks while its member gossips. It prints the number of children by kind and exit status.

Usage: ``python forking_app.py CHILDREN_PER_KIND``
"""

import json
import multiprocessing
import os
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor

from gossiper import GossipConfig, Gossiper

CONTEXT = multiprocessing.get_context("fork")
#: Long enough for gRPC's threads to crash a child, if they are restarted in it.
WORK_SECONDS = 0.03


def run_process() -> int | None:
    process = CONTEXT.Process(target=time.sleep, args=(WORK_SECONDS,))
    process.start()
    process.join(20)
    status = process.exitcode
    process.kill()
    return status


def run_pool() -> int:
    with ProcessPoolExecutor(1, CONTEXT) as pool:
        return int(isinstance(pool.submit(time.sleep, WORK_SECONDS).exception(20), BrokenExecutor))


def run_program() -> int:
    command = ["/bin/sh", "-c", 'test -z "$GRPC_ENABLE_FORK_SUPPORT"']
    return subprocess.run(command, preexec_fn=lambda: time.sleep(WORK_SECONDS), timeout=20, check=False).returncode


def exit_normally() -> int:
    """Fork a child that leaves the ``with`` blocks, and runs the exit handlers and finalizers."""
    if not (pid := os.fork()):
        sys.exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def main() -> None:
    with (
        Gossiper(GossipConfig.local()) as seed,
        Gossiper(GossipConfig.local(seeds=(seed.endpoint,))) as member,
    ):
        kinds = (run_process, run_pool, run_program, exit_normally)
        results = Counter([f"{kind.__name__} {kind()}" for _ in range(int(sys.argv[1])) for kind in kinds])
        member.publish({"forks": "done"})
        next(seed.watch("forks"))
    sys.stdout.write(json.dumps(results))


if __name__ == "__main__":
    main()
