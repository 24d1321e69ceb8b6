"""Tests of the local cluster's web page in a real browser."""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Any
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest
from browser import open_in_browser
from playwright.sync_api import expect

from gossiper import web
from gossiper.web.stream import encode_event, encode_tick, start_stream
from peerkit.http import WebListener, respond

pytestmark = pytest.mark.slow


@contextmanager
def local_cluster(*options: str, interval_seconds: float = 0.2) -> Iterator[dict[str, Any]]:
    """Start a local cluster and yield its addresses."""
    options += ("--base-port", "0", "--interval-seconds", str(interval_seconds), "--output", "json")
    command = [sys.executable, "-m", "gossiper_tools.kvstore", "cluster", *options]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield json.loads(process.stdout.readline())
        finally:
            process.send_signal(signal.SIGINT)


def test_buttons_work_by_keyboard_on_a_phone(chromium: str) -> None:
    with (
        local_cluster("--nodes", "3") as cluster,
        open_in_browser(chromium, cluster["page"], viewport={"width": 390, "height": 844}) as page,
    ):
        counts = page.get_by_role("status")

        def press(action: str, node: str, expected_status: str) -> None:
            page.get_by_role("button", name=f"{action} {node}", exact=True).press("Enter")
            expect(counts).to_have_text(re.compile(expected_status))

        expect(counts).to_have_text(re.compile("^3 alive"))
        expect(page.locator("#repair")).to_contain_text("Next repair")
        expect(page.locator("#leaders")).to_be_hidden()
        press("kill", "node2", "1 down")
        expect(page.locator("p.why", has_text="connection refused")).to_be_visible()
        expect(page.get_by_role("button", name="kill node2")).to_be_focused()
        press("start", "node2", "^3 alive")
        press("pause", "node3", "1 down")
        expect(page.get_by_text(re.compile("node3 is down .* all others"))).to_be_visible()
        press("resume", "node3", "^3 alive")
        press("cut off", "node3", "1 down")
        press("heal", "node3", "^3 alive")
        press("kill", "node1", "1 down")
        expect(page.get_by_text("as seen by node2")).to_be_visible()

        page.get_by_role("img").press("ArrowDown")
        expect(page.get_by_text(re.compile("^node2 sees node1 as down$"))).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") == 390, "the page must fit the screen"

        # The restarted node has no history, so a reload must not switch back to it.
        press("start", "node1", "^3 alive")
        page.reload()
        expect(page.locator("#events")).to_contain_text("node1 is down")
        expect(page.locator("#events")).to_contain_text("node3 is down")


@pytest.mark.soak
def test_five_members_and_the_repair_fit_a_laptop_and_no_next_repair_is_announced(chromium: str) -> None:
    with (
        local_cluster("--nodes", "5", "--repair-period-seconds", "0") as cluster,
        open_in_browser(chromium, cluster["page"], viewport={"width": 1280, "height": 900}) as page,
    ):
        members, repair = page.locator("#members > div"), page.locator("#repair")

        def expect_no_scrolling() -> None:
            expect(members).to_have_count(5)
            for element in (*members.all(), page.locator("#detector"), repair):
                expect(element).to_be_in_viewport(ratio=0.99)

        expect_no_scrolling()
        expect(page.locator("#members")).not_to_contain_text("kvstore.roster")
        port = cluster["nodes"][0]["peers"].rpartition(":")[2]
        subprocess.run([sys.executable, "-m", "gossiper_tools.nodetool", "-p", port, "repair"], check=True, timeout=120)
        expect(repair).to_contain_text(re.compile(r"Last repair.*completed.*All \d+ ranges", re.DOTALL))
        page.get_by_role("button", name="kill node3").click()
        expect(page.locator("p.why", has_text="DOWN")).to_be_visible()
        expect_no_scrolling()
        expect(repair).to_contain_text("no repair scheduled")
        expect(repair).not_to_contain_text("Next repair")


def serve_crowded_page(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    """Serve five nodes, of which the first is paused and has a long verdict, while the others all catch up."""
    endpoints = [f"127.0.0.1:4000{number}" for number in range(1, 6)]
    paused, observer = endpoints[:2]
    if environ["PATH_INFO"] == "/":
        return respond(start_response, "200 OK", "text/html", web.page({"token": "t", "run_id": "r"}))
    if environ["PATH_INFO"] == "/why":
        return respond(start_response, "200 OK", "text/plain", f"{paused} is DOWN: " + "it is not responding. " * 9)
    if environ["PATH_INFO"] == "/gaps":
        watch = {"watcher": observer, "gaps": [], "phi": 1, "interval_seconds": 1, "slack_seconds": 0}
        watch |= dict.fromkeys(("silence_seconds", "timeout_seconds", "extended_timeout_seconds"), 4)
        watches = [watch | {"endpoint": endpoint} for endpoint in endpoints]
        return respond(start_response, "200 OK", "application/json", json.dumps(watches))
    nodes = {each: {"name": f"node{each[-1]}", "state": "running", "actions": []} for each in endpoints}
    members = [{"endpoint": each, "liveness": "alive", "serving": True, "values": {}} for each in endpoints]
    nodes[paused]["state"], members[0]["liveness"] = "paused", "down"
    repair = {"mode": "repair", "ended_at": None, "progress": 0.5, "token_ratio": 0.6, "restricted": True}
    repair |= dict.fromkeys(("rows_differing", "rows_moved", "find_bytes", "move_bytes"), 0)
    parts = {
        "controls": {"time": 0, "nodes": nodes, "run_id": "r"},
        "members": {"cluster": "kvstore", "observer": observer, "has_values": True, "members": members},
        "repairs": {
            "ranges": [{"repaired_at": 1, "due_at": 1, "waits_for": [paused], "not_asked": [paused]}],
            "repairs": [repair | {"coordinator": endpoint} for endpoint in endpoints[1:]],
        },
    }

    def stream() -> Iterator[bytes]:
        yield b"".join(encode_event(name, json.dumps(part)) for name, part in parts.items())
        for _ in range(600):
            yield encode_tick("")
            time.sleep(0.1)

    start_stream(start_response)
    return stream()


def test_five_members_fit_a_laptop_beside_a_long_verdict_and_many_repairs(chromium: str) -> None:
    with (
        closing(WebListener(serve_crowded_page, "0")) as listener,
        open_in_browser(chromium, f"http://{listener.address}/", viewport={"width": 1280, "height": 900}) as page,
    ):
        expect(page.locator("p.why", has_text="DOWN")).to_be_visible()
        expect(page.locator("#gaps > div", has_text="phi")).to_have_count(5)
        expect(page.get_by_role("progressbar")).to_have_count(4)
        for element in page.locator("#members > div, #gaps > div, section:visible").all():
            expect(element).to_be_in_viewport(ratio=0.99)
        members, section = (page.locator(name).bounding_box() for name in ("#members", "#members-section"))
        assert members is not None
        assert section is not None
        assert section["y"] + section["height"] - members["y"] - members["height"] > 30, "another line must fit"


def test_silence_of_a_paused_node_crosses_the_line_and_two_pauses_move_it(chromium: str) -> None:
    with (
        local_cluster("--nodes", "5", interval_seconds=1.0) as cluster,
        open_in_browser(chromium, cluster["page"], viewport={"width": 1280, "height": 900}) as page,
    ):
        rows = page.locator("#gaps > div")
        row = rows.filter(has=page.locator("b", has_text="node1"))  # The page itself comes from this node at first.

        def measure_line_seconds() -> float:
            return -float((row.locator("polyline").get_attribute("points") or "").split()[0].split(",")[1])

        def expect_regular_heartbeats() -> None:
            # The newest gap comes first. The selector matches the current silence and three gaps that were not late.
            expect(row.locator("polygon:nth-child(-n+4):not(.late)")).to_have_count(4)
            # A slow member is convicted later, and a silence that lasts too long is an outage.
            expect(row).not_to_contain_text("slow")

        expect(rows.filter(has_text="phi")).to_have_count(5)
        first_line_seconds = measure_line_seconds()
        for _ in range(2):
            # A readmitted member is alive up to a round before its watcher returns to it and can time a pause.
            expect_regular_heartbeats()
            expect(row).not_to_contain_text("learned")
            page.get_by_role("button", name="pause node1").click()
            expect(rows.filter(has_text="no data")).to_have_count(1)  # The paused node is the watcher of another.
            expect(row.locator("polygon").first).to_have_class("late")
            expect(row.locator(".down")).to_be_visible()
            expect(row).to_contain_text(re.compile(r"silent ([7-9]|\d\d)\."))
            expect(page.locator("p.why", has_text="DOWN")).to_be_visible()
            for element in (*page.locator("#members > div").all(), *page.locator("section:visible").all()):
                expect(element).to_be_in_viewport(ratio=0.99)
            expect(rows.last).to_be_in_viewport(ratio=0.99)
            page.get_by_role("button", name="resume node1").click()
            expect(rows.locator(".alive")).to_have_count(5)

        expect_regular_heartbeats()
        expect(row).to_contain_text("learned")
        expect(row.locator(".late")).to_have_count(2)
        expect(rows.locator(".late")).to_have_count(2)
        assert measure_line_seconds() > first_line_seconds
