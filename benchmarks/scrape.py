"""Measure the latency of ``/metrics`` on a node that tracks 100, 1,000 or 10,000 endpoints.

Usage: ``python -m benchmarks.scrape [--json]``

A real member serves the page to an HTTP client on the same machine. The other endpoints are synthetic. Their states are
injected into the member, which does not gossip during the measurement.
"""

from __future__ import annotations

import statistics
import time
import urllib.request
from contextlib import closing
from typing import Final

from benchmarks.common import Json, create_parser, format_table, parse_numbers, print_result
from benchmarks.engines import add_members
from gossiper import GossipConfig, Gossiper
from gossiper.core.messages import EndpointState, VersionedValue
from gossiper.web import WebPage
from peerkit.http import WebListener

SCRAPES: Final = 50
INTERVAL_MS: Final = 60_000


def measure(endpoints: int) -> Json:
    """Return the latency and the size of the ``/metrics`` response for a cluster of ``endpoints`` members."""
    config = GossipConfig(cluster_name="scrape", listen="127.0.0.1:0", interval_seconds=INTERVAL_MS / 1000)
    with Gossiper(config) as member, closing(WebListener(WebPage(member), "127.0.0.1:0")) as listener:
        runner = member._member._runner  # noqa: SLF001 - there is no public API for injecting state
        with runner.access:
            state, generation = runner.engine.state, int(time.time()) - 3_600
            values = (("STATUS", VersionedValue(16, "NORMAL")),)
            names = (
                f"127.{number >> 16}.{number >> 8 & 255}.{number & 255}:7000" for number in range(2, endpoints + 1)
            )
            add_members(state, [EndpointState(name, generation, INTERVAL_MS, 1, 0, 16, values) for name in names])
        times = []
        for _ in range(SCRAPES):
            start_time = time.perf_counter()
            with urllib.request.urlopen(f"http://{listener.address}/metrics") as response:
                text = response.read().decode()
            times.append(time.perf_counter() - start_time)
        assert f'gossiper_members{{liveness="alive"}} {endpoints}.0' in text, (
            f"/metrics did not report {endpoints} live members"
        )
    slowest = max(times)
    return {
        "endpoints": endpoints,
        "median_ms": statistics.median(times) * 1e3,
        "slowest_ms": slowest * 1e3,
        "bytes": len(text),
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument(
        "--endpoints", type=parse_numbers, default="100,1000,10000", help="cluster sizes (default: %(default)s)"
    )
    options = parser.parse_args()
    cases = [measure(endpoints) for endpoints in options.endpoints]
    rows = [list(case.values()) for case in cases]
    print_result(
        {"cases": cases}, format_table(["endpoints", "median, ms", "slowest, ms", "bytes"], rows), as_json=options.json
    )


if __name__ == "__main__":
    main()
