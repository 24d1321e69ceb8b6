"""How long does Prometheus wait for ``/metrics`` of a node that knows 100, 1,000 or 10,000 endpoints?

``python -m benchmarks.scrape [--json]``. A real member serves the page, and a client on the same machine asks over
HTTP. The other endpoints are invented: the member is told of them, and gossips with nobody while it is asked.
"""

from __future__ import annotations

import statistics
import time
import urllib.request
from contextlib import closing
from typing import Final

from benchmarks.common import Json, numbers, parser, show, table
from gossiper import GossipConfig, Gossiper
from gossiper.core.messages import EndpointState, VersionedValue
from gossiper.core.table import LivenessCode
from gossiper.web import WebPage
from peerkit.http import WebListener

SCRAPES: Final = 50
INTERVAL_MS: Final = 60_000


def scrape(endpoints: int) -> Json:
    """Seconds and bytes of an answer."""
    config = GossipConfig(cluster_name="scrape", listen="127.0.0.1:0", interval_seconds=INTERVAL_MS / 1000)
    with Gossiper(config) as member, closing(WebListener(WebPage(member), "127.0.0.1:0")) as listener:
        runner = member._member._runner  # noqa: SLF001 - nothing public invents members
        with runner.lock:
            state, generation = runner.engine.state, int(time.time()) - 3_600
            values = (("STATUS", VersionedValue(16, "NORMAL")),)
            names = (
                f"127.{number >> 16}.{number >> 8 & 255}.{number & 255}:7000" for number in range(2, endpoints + 1)
            )
            state.apply(
                (EndpointState(name, generation, INTERVAL_MS, 1, 0, 16, values) for name in names), "127.0.0.1:1"
            )
            for slot in state.table.used_slots().tolist():
                state.table.set_liveness(slot, LivenessCode.ALIVE)
            state.table.needs_probe[:] = False
        times = []
        for _ in range(SCRAPES):
            begun = time.perf_counter()
            with urllib.request.urlopen(f"http://{listener.address}/metrics") as response:
                text = response.read().decode()
            times.append(time.perf_counter() - begun)
        assert f'gossiper_members{{liveness="alive"}} {endpoints}.0' in text, "all of them are counted"
    slowest = max(times)
    return {
        "endpoints": endpoints,
        "median_ms": statistics.median(times) * 1e3,
        "slowest_ms": slowest * 1e3,
        "bytes": len(text),
    }


def main() -> None:
    """Entry point."""
    arguments = parser(__doc__)
    arguments.add_argument("--endpoints", type=numbers, default="100,1000,10000", help="default: %(default)s")
    options = arguments.parse_args()
    cases = [scrape(endpoints) for endpoints in options.endpoints]
    rows = [list(case.values()) for case in cases]
    show({"cases": cases}, table(["endpoints", "median, ms", "slowest, ms", "bytes"], rows), as_json=options.json)


if __name__ == "__main__":
    main()
