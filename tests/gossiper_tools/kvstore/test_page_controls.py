"""Tests in a real browser that the local cluster's page loses no action, and shows no old or partial data as current.

The tests share one cluster, and each leaves all of its nodes running.
"""

import json
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Iterator

import pytest
from browser import expect_current, expect_stale, open_in_browser, open_more_tabs
from playwright.sync_api import Locator, Page, expect

from antientropy.core.tokens import PARTITION_RANGES, TokenRange
from antientropy.v1.admin_pb2 import REPAIR_STATE_COMPLETED
from gossiper_tools.kvstore.devcluster.children import wait_until
from gossiper_tools.kvstore.devcluster.page import ClusterPage
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster, stop_cluster
from gossiper_tools.nodetool.connection import NodeClient
from peerkit.http import WebListener
from peerkit.tls.settings import SecuritySettings

pytestmark = pytest.mark.slow


class Site:
    """Four nodes with three copies of each row, so that no node holds all partitions, and their page."""

    def __init__(self, nodes: list[LocalNode], page: Page) -> None:
        self.nodes, self.page = {node.name: node for node in nodes}, page
        self.application = ClusterPage(nodes)
        self.listener = WebListener(self.application, "0")

    def open(self) -> None:
        self.page.goto(f"http://{self.listener.address}/?token={self.application.token}")

    def find_button(self, name: str) -> Locator:
        return self.page.get_by_role("button", name=name, exact=True)

    def expect_healthy(self) -> None:
        expect(self.page.locator(".process")).to_have_count(0)
        wait_until(lambda: all(node.alive_count() == len(self.nodes) for node in self.nodes.values()), "a node is down")
        expect(self.page.get_by_role("status")).to_have_text(re.compile("^4 alive"))
        expect_current(self.page)

    def find_row(self, name: str) -> Locator:
        return self.page.locator("#members > div", has=self.page.locator(".name", has_text=name))

    def repair(self, name: str, ranges: Iterable[TokenRange] = ()) -> None:
        token_ranges = [(part.first, part.last) for part in ranges]
        with NodeClient("127.0.0.1", int(self.nodes[name].port), 60, SecuritySettings()) as admin:
            ranges = [{"first": first, "last": last} for first, last in token_ranges]
            *_, update = admin.follow("Repair", 120, keyspace="kv", token_ranges=ranges)
        assert update.state == REPAIR_STATE_COMPLETED

    def expect_marks(self, *names: str) -> None:
        """Wait until exactly the nodes called ``names`` are marked as needing a repair."""
        marked = self.page.locator("#holders .count:has(+ .lagging)")
        expect(marked).to_have_text([re.compile(name) for name in names])
        expect(self.page.locator("#lagging")).to_be_visible(visible=bool(names))

    def find_observer(self) -> LocalNode:
        return self.nodes[self.page.locator("#from").inner_text().split()[-1]]


@pytest.fixture(scope="module")
def shared_site(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("cluster")
    nodes = [
        LocalNode(directory / f"node{number}", listen_web="0", interval_seconds=0.2, repair_period_seconds=0)
        for number in range(1, 5)
    ]
    try:
        start_cluster(nodes)
        with open_in_browser(chromium, "about:blank") as page:
            site = Site(nodes, page)
            try:
                yield site
            finally:
                page.goto("about:blank")
                site.listener.close()
    finally:
        stop_cluster(nodes)


@pytest.fixture
def site(shared_site: Site) -> Site:
    shared_site.open()
    shared_site.expect_healthy()
    return shared_site


def test_node_that_has_missed_writes_is_marked_until_a_repair_whose_whole_count_is_shown(site: Site) -> None:
    page, button = site.page, site.find_button("Repair now")

    def miss_writes(value: bytes) -> None:
        with site.nodes["node2"].client() as client:
            for number in range(10):
                client.put(f"key{number}".encode(), value)
        site.find_button("start node1").click()
        site.expect_healthy()
        expect(page.locator("#lagging")).to_contain_text("node1")
        expect(page.locator("#holders svg").first).to_have_class("lagging")

    def expect_repaired(count: int) -> None:
        expect(page.locator("#lagging")).to_be_hidden()
        expect(page.locator("#holders .lagging")).to_have_count(0)
        expect(page.locator("#running")).to_contain_text(
            re.compile(rf"Last repair, .*completed.*\D{count} rows differed")
        )
        expect(page.locator("#repair")).to_contain_text(re.compile(r"All \d+ ranges"))
        expect(page.locator("#repair-error")).to_be_hidden()

    site.find_button("kill node1").click()
    expect(page.locator("#holders")).to_contain_text("down")
    button.click()
    expect(page.locator("#repair-error")).to_contain_text("is down")
    expect(page.locator("#repair-error")).to_contain_text("node1")
    miss_writes(b"first")
    assert site.find_observer().name != "node1"
    command = [sys.executable, "-m", "gossiper_tools.nodetool", "-p", site.nodes["node1"].port, "repair"]
    result = subprocess.run([*command, "--output=json"], capture_output=True, check=True, timeout=120)
    count = json.loads(result.stdout)["rows_differing"]
    assert count > 1
    expect_repaired(count)

    site.find_button("kill node1").click()
    expect(page.locator("#holders")).to_contain_text("down")
    expect(page.locator("#repair")).to_contain_text("no repair scheduled")
    expect(page.locator("#repair")).not_to_contain_text("Next repair")
    expect(page.locator("#members")).not_to_contain_text("kvstore.roster")
    miss_writes(b"second")
    button.click()
    expect_repaired(count)


def test_mark_outlasts_a_partial_repair_and_stays_away_after_a_complete_one(site: Site) -> None:
    page, observer = site.page, site.find_observer()
    lagging, leaving, _ = (name for name in site.nodes if name != observer.name)
    site.repair(observer.name)
    site.expect_marks()
    site.find_button(f"kill {lagging}").click()
    expect(page.locator("#holders")).to_contain_text("down")
    with observer.client() as client:
        client.put(b"missed", b"value")
    site.find_button(f"start {lagging}").click()
    site.expect_healthy()
    site.expect_marks(lagging)

    # A cancelled repair can leave the same state: every range of the observer is repaired, and the others are not.
    strip = page.evaluate("ring.members.find((holder) => holder.endpoint === observer).partitions")
    ranges = [PARTITION_RANGES[number] for number, kind in enumerate(strip) if kind == "c"]
    site.repair(observer.name, ranges)
    expect(page.locator("#running")).to_contain_text(f"{len(ranges)} of 256")
    expect(page.locator("#ranges")).to_contain_text(f"All {len(ranges)} ranges")
    site.expect_marks(lagging)

    site.repair(observer.name)
    site.expect_marks()
    site.find_button(f"kill {observer.name}").click()
    expect(page.locator("#from")).not_to_contain_text(observer.name)
    expect(page.locator("#ranges")).to_contain_text(f"{observer.name} may be missing")
    expect(page.locator("#holders")).to_contain_text("down")
    site.expect_marks()
    site.find_button(f"start {observer.name}").click()
    site.expect_healthy()
    site.repair(leaving)

    command = [sys.executable, "-m", "gossiper_tools.nodetool", "-p", site.nodes[leaving].port, "decommission"]
    subprocess.run(command, check=True, timeout=120)
    assert site.nodes[leaving].wait() == 0
    expect(site.find_row(leaving).locator("summary")).to_have_text(re.compile(r"\dleft$"))
    expect(page.locator("#holders .detail")).to_have_text(["owns 256 (100%)"] * 3)
    expect(page.locator("#ranges")).to_contain_text("256 ranges")
    site.expect_marks()
    expect(page.locator("#events")).to_contain_text(f"{leaving} left")
    expect(page.locator("#events")).not_to_contain_text("LEFT")
    site.find_button(f"start {leaving}").click()
    site.expect_healthy()
    wait_until(lambda: all(node.describe().is_settled for node in site.nodes.values()), "the handoff has not finished")
    expect(page.locator("#holders .detail")).to_have_text([re.compile(r"^owns \d+ \(\d\d%\)$")] * 4)


def test_enter_twice_on_kill_leaves_the_node_stopped_and_a_failed_start_says_why(site: Site) -> None:
    node, row = site.nodes["node3"], site.find_row("node3")
    process = node.process
    site.find_button("kill node3").press("Enter")
    expect(site.find_button("start node3")).to_be_enabled()
    site.page.keyboard.press("Enter")
    site.page.evaluate("pendingPresses")
    assert node.process is process
    expect(row.locator(".why")).to_contain_text("node3 is DOWN")

    with socket.create_server(("127.0.0.1", int(node.clients.rpartition(":")[2]))):
        site.find_button("start node3").click()
        expect(row.locator(".failure")).to_contain_text("in use")
    node.wait()
    site.find_button("start node3").click()
    site.expect_healthy()
    expect(row.locator(".failure")).to_be_hidden()


def test_buttons_work_in_six_tabs(site: Site) -> None:
    with open_more_tabs(site.page, 5) as tabs:
        site.find_button("pause node2").click()
        for tab in site.page, *tabs:
            expect(tab.locator(".process")).to_have_text("paused")
        tabs[0].get_by_role("button", name="resume node2").click()
        site.expect_healthy()
        expect(site.page.locator("#action-error")).to_be_hidden()


def test_paused_nodes_can_be_resumed_after_a_reload(site: Site) -> None:
    for name in site.nodes:
        site.find_button(f"pause {name}").click()
    expect_stale(site.page, "paused")
    site.page.reload()
    expect(site.page.locator(".process")).to_have_text(["paused"] * 4)
    for name in site.nodes:
        site.find_button(f"resume {name}").click()
    site.expect_healthy()


def test_node_that_is_starting_is_neither_cut_off_nor_killed_by_a_second_press(site: Site) -> None:
    node, keyboard = site.nodes["node3"], site.page.keyboard

    def resume() -> bool:
        node.set_paused(is_paused=False)
        return node.is_ready()

    site.find_button("kill node3").press("Enter")
    site.find_button("start node3").focus()
    # The shell stops itself, so the node is starting until the test lets it continue.
    node.prefix = ["sh", "-c", 'kill -STOP $$; exec "$@"', "sh"]
    try:
        keyboard.press("Enter")
        keyboard.press("Enter")
        expect(site.page.locator(".process")).to_have_text("starting")
        expect(site.find_button("cut off node3")).to_be_disabled()
        with pytest.raises(ValueError, match="starting"):
            site.application.perform_action("node3", "cut off")
        process = node.process
    finally:
        node.prefix = []
        wait_until(resume, "node3 is not ready")
    site.expect_healthy()
    assert node.process is process
    expect(site.find_button("cut off node3")).to_be_enabled()


@pytest.mark.parametrize("waits_for_reply", [True, False])
def test_enter_twice_cuts_a_node_off_and_heals_it(site: Site, waits_for_reply: bool) -> None:
    node, button = site.nodes["node4"], site.find_button("cut off node4")
    process, log_size = node.process, node.log_path.stat().st_size

    def list_commands() -> list[bytes]:
        return re.findall(rb"the command '(.*)'", node.log_path.read_bytes()[log_size:])

    if waits_for_reply:
        button.press("Enter")
        expect(site.find_button("heal node4")).to_be_focused()
        site.page.keyboard.press("Enter")
    else:
        # The node reads both commands at once, and the page receives both presses before any reply.
        node.set_paused(is_paused=True)
        try:
            with site.page.expect_response(lambda response: "heal" in (response.request.post_data or "")):
                button.evaluate("button => { button.focus(); button.click(); button.click(); }")
        finally:
            node.set_paused(is_paused=False)
    expect(button).to_be_focused()
    wait_until(lambda: list_commands() == [b"cut off", b"heal"], "a command was lost")
    assert node.process is process
    site.expect_healthy()


def test_node_that_was_killed_from_outside_does_not_start_as_paused(site: Site) -> None:
    site.find_button("pause node2").click()
    expect(site.page.locator(".process")).to_have_text("paused")
    site.nodes["node2"].kill()
    site.find_button("start node2").click()
    site.expect_healthy()


def test_page_leaves_a_node_that_was_suspended_from_outside(site: Site) -> None:
    node = site.find_observer()
    assert node.process is not None
    node.process.send_signal(signal.SIGSTOP)
    try:
        expect(site.page.locator("#members-section h2")).not_to_contain_text(node.name)
        expect_current(site.page)
        for panel in "repair", "ring":
            expect(site.page.locator(f"#{panel} h2")).to_contain_text(site.find_observer().name)
    finally:
        node.process.send_signal(signal.SIGCONT)


def test_action_without_a_reply_is_reported(site: Site) -> None:
    site.page.route("**/do", lambda route: route.abort(), times=1)
    site.find_button("pause node1").click()
    expect(site.page.locator("#action-error")).to_contain_text("pause node1")


def test_page_of_a_stopped_cluster_is_disabled_and_leads_to_the_address_of_the_next(site: Site) -> None:
    page, enabled_buttons = site.page, site.page.get_by_role("button", disabled=False)
    site.listener.close()
    try:
        expect_stale(page, "not responding")
        expect(enabled_buttons).to_have_count(0)
    finally:
        site.application = ClusterPage(list(site.nodes.values()))
        site.listener = WebListener(site.application, site.listener.address)
    for _ in range(2):
        expect_current(page)
        expect(page.locator("#token-notice")).to_be_visible()
        expect(enabled_buttons).to_have_count(0)
        assert site.application.token not in page.content()
        page.reload()
    site.open()
    expect(site.find_button("kill node1")).to_be_enabled()
    expect(page.locator("#token-notice")).to_be_hidden()
