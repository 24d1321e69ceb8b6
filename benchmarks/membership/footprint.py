"""Measure the CPU time and the memory that a process needs until a member runs, relative to a bare gRPC server.

Usage: ``python -m benchmarks.membership.footprint [--repetitions N] [--json]``

The member is ``Gossiper(name)`` with default settings, so it uses the user's private secret and searches its range of
ports before it founds a cluster. The bare server is a plaintext ``grpc.aio`` server that has imported protobuf. Each
runs in a new process, which reports its CPU time and resident memory as soon as it has started. Requires Linux.

The two take turns going first, and the results are the medians of the pairs. A first pair is not counted, because it
compiles the bytecode and may create the secret.
"""

import os
import statistics
import subprocess
import sys
from typing import Final

from benchmarks.membership.processes import PAGE_BYTES, prepare_process
from benchmarks.support.common import Json, create_parser, format_table, print_result

START_SECONDS_MAX: Final = 60
REPORT: Final = "print(time.process_time(), open('/proc/self/statm').read().split()[1])"
PROGRAMS: Final = {
    "server": f"""
import asyncio, time
import grpc.aio
from google.protobuf import empty_pb2

async def main():
    server = grpc.aio.server()
    server.add_insecure_port("127.0.0.1:0")
    await server.start()
    {REPORT}
    await server.stop(0)

asyncio.run(main())
""",
    "member": f"""
import time
from gossiper import Gossiper

with Gossiper("footprint-{os.getpid()}"):
    {REPORT}
""",
}


def measure_pair(*, is_member_first: bool) -> Json:
    """Run both programs once, and return the CPU time and the memory of each, and how they compare."""
    pair = {}
    order = ("member", "server") if is_member_first else ("server", "member")
    for kind in order:
        output = subprocess.check_output([sys.executable, "-P", "-c", PROGRAMS[kind]], timeout=START_SECONDS_MAX)
        seconds, pages = output.split()
        pair[f"{kind}_cpu_seconds"] = float(seconds)
        pair[f"{kind}_mb"] = int(pages) * PAGE_BYTES / 1e6
    pair["cpu_ratio"] = pair["member_cpu_seconds"] / pair["server_cpu_seconds"]
    pair["extra_mb"] = pair["member_mb"] - pair["server_mb"]
    return pair


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--repetitions", type=int, default=15, help="processes of each kind (default: %(default)s)")
    options = parser.parse_args()
    if options.repetitions < 1:
        parser.error("--repetitions must be at least 1")
    prepare_process()
    measure_pair(is_member_first=True)
    pairs = [measure_pair(is_member_first=repetition % 2 == 1) for repetition in range(options.repetitions)]
    medians = {key: statistics.median(pair[key] for pair in pairs) for key in pairs[0]}
    rows = [
        [
            "CPU time, s",
            medians["server_cpu_seconds"],
            medians["member_cpu_seconds"],
            f"{medians['cpu_ratio']:.2f} times",
        ],
        ["memory, MB", medians["server_mb"], medians["member_mb"], f"{medians['extra_mb']:.1f} more"],
    ]
    header = [f"until it runs, median of {options.repetitions}", "bare gRPC server", "member", "comparison"]
    print_result(medians | {"pairs": pairs}, format_table(header, rows), as_json=options.json)


if __name__ == "__main__":
    main()
