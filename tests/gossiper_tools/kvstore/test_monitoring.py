"""Tests that the dashboard and alerts use only metrics that exist, and that the cluster page requires its token."""

import asyncio
import json
import re
import shutil
import signal
import subprocess
import time
import urllib.error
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

MONITORING_DIRECTORY = Path(__file__).resolve().parents[3] / "docs" / "monitoring"
TIMEOUT_SECONDS = 60.0


def find_expressions(document: Any) -> Iterable[str]:
    """Yield every PromQL expression in a dashboard or rules file."""
    if isinstance(document, dict):
        yield from (value for key, value in document.items() if key == "expr")
        yield from find_expressions(list(document.values()))
    elif isinstance(document, list):
        for child in document:
            yield from find_expressions(child)


def fetch(url: str) -> str:
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        error.close()
        raise


@pytest.mark.slow
async def test_every_series_in_the_dashboard_and_alerts_has_a_value(tmp_path: Path) -> None:
    panels = list(find_expressions(json.loads((MONITORING_DIRECTORY / "dashboard.json").read_text())))
    groups = yaml.safe_load((MONITORING_DIRECTORY / "alerts.yml").read_text())["groups"]
    # kvstore has no jobs, no replicator and no placement.
    panels = [panel for panel in panels if "_replicator_" not in panel]
    rules = list(find_expressions([group for group in groups if group["name"] not in {"jobs", "replicator"}]))
    rules.remove("antientropy_stray_rows > 0")
    ephemeral_ports = dict.fromkeys(("listen", "listen_clients"), "127.0.0.1:0")
    settings: dict[str, Any] = {
        **ephemeral_ports,
        "listen_web": "0",
        "interval_seconds": 0.1,
        "replication_factor": 2,
        "repair_period_seconds": 10,
        "request_timeout_seconds": 30,
    }
    async with KvStoreNode(KvStoreConfig(data_dir=tmp_path / "a", **settings)) as first:
        seeds = (first.addresses.peers,)
        async with KvStoreNode(KvStoreConfig(data_dir=tmp_path / "b", seeds=seeds, **settings)) as second:
            await first.gossiper.wait_settled()
            # The write latency panel only has a value if there were recent writes.
            write_task = asyncio.create_task(_write_forever(first.addresses.clients))
            pages = [str(node.addresses.web) for node in (first, second)]
            required_series = set(re.findall(r"\b[a-z]+_[a-z_]+\b(?!\()(?=[\[{ )]|$)", " ".join((*panels, *rules))))
            required_series.remove("exported_endpoint")  # This is a label.
            assert len(required_series) > 10
            samples: set[str] = set()
            async with asyncio.timeout(TIMEOUT_SECONDS):
                while not required_series <= samples:  # Scheduled repairs start once the second node is known.
                    await asyncio.sleep(0.1)
                    text = await asyncio.to_thread(fetch, f"http://{pages[0]}/metrics")
                    families = list(text_string_to_metric_families(text))
                    samples = {sample.name for family in families for sample in family.samples}
            assert all(family.documentation and family.type in {"counter", "gauge", "histogram"} for family in families)
            if shutil.which("prometheus") is None:
                write_task.cancel()
                pytest.skip("all series exist; install prometheus to also evaluate the queries")
            await asyncio.to_thread(_scrape, tmp_path, pages, panels)
            write_task.cancel()


async def _write_forever(address: str) -> None:
    async with AsyncKeyValueClient(address, timeout_seconds=TIMEOUT_SECONDS) as client:
        while True:
            await client.put(b"city", b"Paris")
            await asyncio.sleep(0.5)


def _scrape(directory: Path, pages: list[str], panels: list[str]) -> None:
    """Run a real Prometheus that scrapes ``pages``, and wait until all panels and rules evaluate."""
    (directory / "prometheus.yml").write_text(
        yaml.safe_dump(
            {
                "global": {"scrape_interval": "500ms", "scrape_timeout": "500ms", "evaluation_interval": "500ms"},
                "rule_files": [str(MONITORING_DIRECTORY / "alerts.yml")],
                "scrape_configs": [{"job_name": "kvstore", "static_configs": [{"targets": pages}]}],
            }
        )
    )
    with reserve_port() as reserved_port:
        address = f"127.0.0.1:{reserved_port}"
    flags = [f"--config.file={directory / 'prometheus.yml'}", f"--storage.tsdb.path={directory / 'tsdb'}"]
    process = subprocess.Popen(
        ["prometheus", *flags, f"--web.listen-address={address}"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        pending_panels = set(panels)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        health: set[str] = set()
        while pending_panels or health != {"ok"}:
            assert time.monotonic() < deadline, (pending_panels, health)
            time.sleep(0.5)
            try:
                for panel in sorted(pending_panels):
                    query = urllib.parse.urlencode({"query": panel})
                    if json.loads(fetch(f"http://{address}/api/v1/query?{query}"))["data"]["result"]:
                        pending_panels.discard(panel)
                groups = json.loads(fetch(f"http://{address}/api/v1/rules"))["data"]["groups"]
                health = {rule["health"] for group in groups for rule in group["rules"]}
            except OSError:
                continue
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(TIMEOUT_SECONDS)


class FakeNode:
    """A fake node process that records the signals and commands it receives."""

    def __init__(self, name: str) -> None:
        self.name, self.peers, self.is_running = name, f"{name}:7000", True
        self.received: list[object] = []
        self.settings: dict[str, object] = {}

    def read_failure(self) -> str:
        return ""

    def is_ready(self) -> bool:
        return True

    def kill(self) -> None:
        self.is_running = False

    def start(self, *, wait: bool) -> None:
        self.is_running = True

    def set_paused(self, *, is_paused: bool) -> None:
        self.received.append("pause" if is_paused else "resume")

    def send_command(self, command: str) -> None:
        self.received.append(command)


def test_page_actions_require_the_page_token() -> None:
    nodes = [FakeNode("node1"), FakeNode("node2")]
    page = cast("Any", ClusterPage(cast("list[LocalNode]", nodes)))

    def press(**command: str) -> tuple[str, bytes]:
        body = json.dumps(command).encode()
        statuses: list[str] = []
        environ = {"PATH_INFO": "/do", "REQUEST_METHOD": "POST", "CONTENT_LENGTH": str(len(body))}
        text = page(
            {**environ, "wsgi.input": BytesIO(body)}, lambda status, _headers, _error=None: statuses.append(status)
        )
        return statuses[0][:3], b"".join(text)

    html = b"".join(
        page({"PATH_INFO": "/", "REQUEST_METHOD": "GET", "QUERY_STRING": f"token={page.token}"}, lambda *_: None)
    )
    match = re.search(rb'"token": "([^"]+)"', html)
    assert match
    token = match[1].decode()
    assert press(node="node1", action="kill")[0] == "400"
    assert press(token="guessed", node="node1", action="kill")[0] == "403"
    assert nodes[0].is_running
    assert press(token=token, node="node1", action="kill")[0] == "200"
    assert not nodes[0].is_running
    status, body = press(token=token, node="node2", action="kill")
    assert status == "400"
    assert b"pause, cut off" in body
    assert press(token=token, node="node2", action="cut off")[0] == "200"
    assert press(token=token, node="node2", action="heal")[0] == "200"
    assert press(token=token, node="node2", action="pause")[0] == "200"
    assert press(token=token, node="node2", action="resume")[0] == "200"
    assert nodes[1].received == ["cut off", "heal", "pause", "resume"]
    assert press(token=token, node="node1", action="start")[0] == "200"
    assert nodes[0].is_running
    assert press(token=token, node="node3", action="start")[0] == "400"
