"""Dashboard and alert rules name only what a running cluster has; the page of a local cluster is guarded."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import signal
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Iterable
from io import BytesIO
from pathlib import Path
from typing import Any, cast

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from gossiper_tools.kvstore import AsyncKeyValueClient, KvStoreConfig, KvStoreNode
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.kvstore.devcluster.page import ClusterPage
from gossiper_tools.kvstore.devcluster.processes import LocalNode

MONITORING = Path(__file__).resolve().parents[3] / "docs" / "monitoring"
SECONDS_MAX = 60.0


def expressions(part: Any) -> Iterable[str]:
    """All PromQL in a dashboard or in a file of rules."""
    if isinstance(part, dict):
        yield from (value for key, value in part.items() if key == "expr")
    for inner in part.values() if isinstance(part, dict) else part if isinstance(part, list) else ():
        yield from expressions(inner)


def ask(url: str) -> str:
    with urllib.request.urlopen(url, timeout=SECONDS_MAX) as response:
        return str(response.read().decode())


async def test_every_series_of_the_dashboard_and_the_alerts_has_a_value(tmp_path: Path) -> None:
    panels = list(expressions(json.loads((MONITORING / "dashboard.json").read_text())))
    rules = list(expressions(yaml.safe_load((MONITORING / "alerts.yml").read_text())))
    free = dict.fromkeys(("listen_peers", "listen_clients", "listen_admin"), "127.0.0.1:0")
    settings: dict[str, Any] = {
        **free,
        "listen_web": "0",
        "interval_seconds": 0.1,
        "replication_factor": 2,
        "repair_period_seconds": 10,
        "write_timeout_seconds": 30,
    }
    async with KvStoreNode(KvStoreConfig(data_dir=tmp_path / "a", **settings)) as first:
        seeds = (first.addresses.peers,)
        async with KvStoreNode(KvStoreConfig(data_dir=tmp_path / "b", seeds=seeds, **settings)) as second:
            await first.gossiper.wait_settled()
            writing = asyncio.create_task(
                _write(first.addresses.clients)
            )  # the time of writes is that of the last ones
            pages = [str(node.addresses.web) for node in (first, second)]
            named = set(re.findall(r"\b[a-z]+_[a-z_]+\b(?!\()(?=[\[{ )]|$)", " ".join((*panels, *rules))))
            assert len(named) > 10
            samples: set[str] = set()
            async with asyncio.timeout(SECONDS_MAX):
                while not named <= samples:  # the schedule of repairs begins when the second node is known
                    await asyncio.sleep(0.1)
                    text = await asyncio.to_thread(ask, f"http://{pages[0]}/metrics")
                    families = list(text_string_to_metric_families(text))
                    samples = {sample.name for family in families for sample in family.samples}
            assert all(family.documentation and family.type in {"counter", "gauge"} for family in families)
            if shutil.which("prometheus") is None:
                writing.cancel()
                pytest.skip("the series are there; install prometheus to have it read them, too")
            await asyncio.to_thread(_scrape, tmp_path, pages, panels)
            writing.cancel()


async def _write(address: str) -> None:
    async with AsyncKeyValueClient(address, timeout_seconds=SECONDS_MAX) as client:
        while True:
            await client.put(b"city", b"Paris")
            await asyncio.sleep(0.5)


def _scrape(directory: Path, pages: list[str], panels: list[str]) -> None:
    """Have a real Prometheus read the pages, and evaluate all panels and rules."""
    (directory / "prometheus.yml").write_text(
        yaml.safe_dump(
            {
                "global": {"scrape_interval": "500ms", "scrape_timeout": "500ms", "evaluation_interval": "500ms"},
                "rule_files": [str(MONITORING / "alerts.yml")],
                "scrape_configs": [{"job_name": "kvstore", "static_configs": [{"targets": pages}]}],
            }
        )
    )
    with reserve_port() as reserved:
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
    words = [f"--config.file={directory / 'prometheus.yml'}", f"--storage.tsdb.path={directory / 'tsdb'}"]
    process = subprocess.Popen(
        ["prometheus", *words, f"--web.listen-address={address}"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        waiting = set(panels)
        ends_at = time.monotonic() + SECONDS_MAX
        health: set[str] = set()
        while waiting or health != {"ok"}:
            assert time.monotonic() < ends_at, (waiting, health)
            time.sleep(0.5)
            try:
                for panel in sorted(waiting):
                    query = urllib.parse.urlencode({"query": panel})
                    if json.loads(ask(f"http://{address}/api/v1/query?{query}"))["data"]["result"]:
                        waiting.discard(panel)
                groups = json.loads(ask(f"http://{address}/api/v1/rules"))["data"]["groups"]
                health = {rule["health"] for group in groups for rule in group["rules"]}
            except OSError:
                continue
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(SECONDS_MAX)


class Node:
    """A process that needs no CPU."""

    def __init__(self, name: str) -> None:
        self.name, self.peers, self.is_running = name, f"{name}:7000", True
        self.done: list[object] = []

    def kill(self) -> None:
        self.is_running = False

    def start(self, *, wait: bool) -> None:
        self.is_running = True

    def signal(self, number: int) -> None:
        self.done.append(number)

    def tell(self, order: str) -> None:
        self.done.append(order)


def test_only_the_page_itself_presses_its_buttons() -> None:
    nodes = [Node("node1"), Node("node2")]
    page = cast("Any", ClusterPage(cast("list[LocalNode]", nodes)))

    def press(**order: str) -> tuple[str, bytes]:
        body = json.dumps(order).encode()
        answer: list[str] = []
        environ = {"PATH_INFO": "/do", "REQUEST_METHOD": "POST", "CONTENT_LENGTH": str(len(body))}
        text = page(
            {**environ, "wsgi.input": BytesIO(body)}, lambda status, _headers, _error=None: answer.append(status)
        )
        return answer[0][:3], b"".join(text)

    html = b"".join(page({"PATH_INFO": "/", "REQUEST_METHOD": "GET"}, lambda *_: None))
    found = re.search(rb'"token": "([^"]+)"', html)
    assert found
    token = found[1].decode()
    assert press(node="node1", action="kill")[0] == "400"
    assert press(token="guessed", node="node1", action="kill")[0] == "403"
    assert nodes[0].is_running
    assert press(token=token, node="node1", action="kill")[0] == "200"
    assert not nodes[0].is_running
    assert press(token=token, node="node2", action="kill") == (
        "400",
        b"that cannot be done to node2 now; you can pause or cut off it\n",
    )
    assert press(token=token, node="node2", action="cut off")[0] == "200"
    assert press(token=token, node="node2", action="heal")[0] == "200"
    assert press(token=token, node="node2", action="pause")[0] == "200"
    assert press(token=token, node="node2", action="resume")[0] == "200"
    assert nodes[1].done == ["cut off", "heal", signal.SIGSTOP, signal.SIGCONT]
    assert press(token=token, node="node1", action="start")[0] == "200"
    assert nodes[0].is_running
    assert press(token=token, node="node3", action="start")[0] == "400"
