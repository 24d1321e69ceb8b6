"""Tests of a member's status page in a real browser, when a proxy, the network or the member's process fails it."""

import http.client
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest
from browser import expect_current, expect_stale, open_in_browser
from playwright.sync_api import Page, expect

from gossiper.web import WebListener

pytestmark = pytest.mark.slow

MEMBER = """
import sys
from gossiper import GossipConfig, Gossiper
from gossiper.web import WebListener, WebPage

with Gossiper(GossipConfig.local(cluster_name="page")) as member:
    print(WebListener(WebPage(member), "0").address, flush=True)
    for line in sys.stdin:
        member.publish({"note": line.strip()})
"""
PREFIX = "/status/page"


class ReverseProxy:
    """Serves a page under ``PREFIX``. Like nginx, it buffers a response unless a header forbids that."""

    def __init__(self, upstream: str) -> None:
        self.upstream = upstream
        self.delay_seconds = 0.0
        self.cut: threading.Event = threading.Event()
        """Once this is set, the requests that have seen it lose all data and are never closed. Replace it to heal."""
        self.is_closed = threading.Event()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if not environ["PATH_INFO"].startswith(PREFIX):
            start_response("404 Not Found", [])
            return
        cut, path = self.cut, environ["PATH_INFO"].removeprefix(PREFIX) or "/"
        with closing(http.client.HTTPConnection(self.upstream, timeout=60)) as connection, suppress(OSError):
            connection.request("GET", f"{path}?{environ['QUERY_STRING']}")
            with connection.getresponse() as response:
                start_response(
                    f"{response.status} {response.reason}", [("Content-Type", response.headers["Content-Type"])]
                )
                read = response.read1 if response.getheader("X-Accel-Buffering") == "no" else response.read
                while not self.is_closed.is_set() and (data := read(65_536)):
                    if cut.is_set():
                        continue
                    # A slow link takes seconds for each tick, so its backlog grows although it is never silent.
                    for line in data.splitlines(keepends=True):
                        if line.startswith(b"event: tick"):
                            time.sleep(self.delay_seconds)
                        yield line


class Site:
    """A member in its own process, whose page is open through a proxy."""

    def __init__(self, process: subprocess.Popen[str], proxy: ReverseProxy, page: Page) -> None:
        self.process, self.proxy, self.page = process, proxy, page

    def publish(self, note: str) -> None:
        print(note, file=self.process.stdin, flush=True)


@pytest.fixture(scope="module")
def site(chromium: str) -> Iterator[Site]:
    with ExitStack() as stack:
        command = [sys.executable, "-c", MEMBER]
        process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        assert process.stdout is not None
        proxy = ReverseProxy(process.stdout.readline().strip())
        listener = stack.enter_context(closing(WebListener(proxy, "0")))
        stack.callback(proxy.is_closed.set)
        yield Site(process, proxy, stack.enter_context(open_in_browser(chromium, f"http://{listener.address}{PREFIX}")))


def test_page_works_under_the_path_of_a_proxy_that_buffers(site: Site) -> None:
    expect_current(site.page)
    site.publish("through the proxy")
    expect(site.page.locator(".says")).to_contain_text("through the proxy")
    site.page.locator("summary").click()
    expect(site.page.locator(".why")).to_contain_text("is UP")


def test_page_reports_a_cut_of_the_network_and_catches_up_after_it(site: Site) -> None:
    expect_current(site.page)
    site.proxy.cut.set()
    try:
        site.publish("during the cut")
        expect_stale(site.page, "not responding")
    finally:
        site.proxy.cut = threading.Event()
    expect(site.page.locator(".says")).to_contain_text("during the cut")
    expect_current(site.page)


def test_page_reports_a_link_that_falls_behind(site: Site) -> None:
    expect_current(site.page)
    site.proxy.delay_seconds = 4
    try:
        expect_stale(site.page, "not responding")
    finally:
        site.proxy.delay_seconds = 0


def test_page_reports_that_its_member_is_suspended(site: Site) -> None:
    expect_current(site.page)
    site.process.send_signal(signal.SIGSTOP)
    try:
        expect_stale(site.page, "not responding")
    finally:
        site.process.send_signal(signal.SIGCONT)
    expect_current(site.page)
