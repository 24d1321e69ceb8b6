"""Tests of an embedded member's status page in a real browser: its layout, its event history, leaders and jobs."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest
from browser import open_in_browser
from job_periods import compute_long_interval
from playwright.sync_api import Page, expect

from gossiper.testing import BlockingCluster
from gossiper.web import WebPage
from peerkit.http import WebListener

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def browser_tab(chromium: str) -> Iterator[Page]:
    with open_in_browser(chromium, "about:blank") as page:
        yield page


class Site:
    """A cluster whose first member serves its page. Setting ``disconnect`` ends one event stream."""

    def __init__(self, cluster: BlockingCluster, page: Page) -> None:
        self.cluster, self.page = cluster, page
        self.observer = cluster.start_node()
        self.disconnect = threading.Event()
        self._application = WebPage(self.observer)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        for chunk in self._application(environ, start_response):
            if environ["PATH_INFO"] != "/live":
                yield chunk
            elif self.disconnect.is_set():
                self.disconnect.clear()
                return
            else:
                yield b"retry: 10\n" + chunk


@pytest.fixture
def site(browser_tab: Page) -> Iterator[Site]:
    # A busy machine must not cause events of its own, such as a false conviction.
    with BlockingCluster(interval_seconds=0.1, acceptable_pause_seconds=60) as cluster:
        site = Site(cluster, browser_tab)
        with closing(WebListener(site, "0")) as listener:
            browser_tab.goto(f"http://{listener.address}/")
            yield site
            browser_tab.goto("about:blank")


def test_events_are_beside_the_members_on_a_desktop_and_below_them_on_a_phone(site: Site) -> None:
    page = site.page
    site.cluster.start_node(metadata={"role": "w" * 64, "note": "n" * 500})
    expect(page.locator("#events")).to_contain_text("became the leader")
    for width in 1920, 1440, 1024, 390:
        page.set_viewport_size({"width": width, "height": 900})
        members, events, matrix = (
            page.locator(name).evaluate("element => element.getBoundingClientRect().toJSON()")
            for name in ("#members-section", "#events-section", "#matrix")
        )
        assert page.evaluate("document.documentElement.scrollWidth") == width
        assert members["left"] < 30
        assert matrix["right"] > width - 30
        if width > 800:
            assert events["left"] > members["right"]
            assert events["top"] <= members["top"]
        else:
            assert events["top"] > members["bottom"]


def test_matrix_shows_its_findings_above_the_partitions_on_a_laptop(site: Site) -> None:
    page, members = site.page, [site.cluster.start_node() for _ in range(5)]
    site.cluster.wait_until(lambda: len(site.observer.members(alive=True)) == 6)
    site.cluster.stop(members[-1])
    holder = {"partitions": "c" * 256, "alive": True, "state": "normal", "rack": "rack1", "replication_factor": 3}
    holders = [holder | {"endpoint": member.endpoint} for member in site.observer.members()]
    ring = {"members": holders, "created": True, "replication_factor": 3, "lost": []}
    ring |= {"rows_streamed": 0, "rows_dropped": 0}
    with closing(WebListener(WebPage(site.observer, ring=lambda: ring), "0")) as listener:
        page.set_viewport_size({"width": 1366, "height": 850})
        page.goto(f"http://{listener.address}/")
        expect(page.locator("#holders svg")).to_have_count(6)
        expect(page.locator("#findings")).to_contain_text("is down according to all others")
        for name in "#map", "#findings", "#cell", "#ring":
            expect(page.locator(name)).to_be_in_viewport(ratio=1)
        page.goto("about:blank")


def test_events_survive_a_reload_and_a_reconnection_without_duplicates(site: Site) -> None:
    page, address = site.page, site.page.url
    broadcasts = page.locator("#events li > span", has_text="broadcast")
    expected: list[str] = []

    def broadcast(name: str) -> None:
        site.observer.broadcast(name)
        expected.insert(0, f"{site.observer.endpoint} broadcast the event {name}")

    broadcast("<b>first</b>")
    expect(broadcasts).to_have_text(expected)

    with page.expect_request("**/live"):
        site.disconnect.set()
        broadcast("during-the-reconnection")
    expect(broadcasts).to_have_text(expected)

    times = page.locator("#events time").all_inner_texts()
    page.reload()
    expect(broadcasts).to_have_text(expected)
    expect(page.locator("#events time")).to_have_text(times)

    page.goto("about:blank")
    broadcast("while-no-page-was-open")
    page.goto(address)
    expect(broadcasts).to_have_text(expected)


def test_page_shows_the_heartbeat_gaps_of_the_watched_member(site: Site) -> None:
    expect(site.page.locator("#members > div")).to_have_count(1)
    expect(site.page.locator("#detector")).to_be_hidden()
    watched = site.cluster.start_node()
    row = site.page.locator("#gaps > div")
    expect(row).to_contain_text(re.compile(f"{re.escape(watched.endpoint)}.*phi"))
    expect(row.locator("polygon").nth(5)).to_be_attached()


def test_page_shows_the_leader_and_token_of_each_role(site: Site) -> None:
    page, cluster, observer = site.page, site.cluster, site.observer
    expect(page.locator("#members > div")).to_have_count(1)
    expect(page.locator("#leaders")).to_be_hidden()
    cells = page.locator("#leader-rows tr:not(.runs) td")
    hostile_role = "<img onerror=alert(1)>"
    first = cluster.start_node(metadata={"role": "web"})
    other = cluster.start_node()
    other.run_periodically(hostile_role, lambda _token: None, interval_seconds=3600)
    cluster.wait_until(lambda: observer.leader("web") and observer.leader(hostile_role))

    def describe(role: str, endpoint: str) -> list[str]:
        cluster.wait_until(lambda: (leader := observer.leader(role)) and leader.endpoint == endpoint)
        leader = observer.leader(role)
        assert leader is not None
        return [role, endpoint, str(leader.token)]

    other_row = describe(hostile_role, other.endpoint)
    expect(cells).to_have_text([*other_row, *describe("web", first.endpoint)])
    cluster.stop(first)
    expect(cells).to_have_text([*other_row, "web", "no leader", ""])
    second = cluster.start_node(metadata={"role": "web"})
    expect(cells).to_have_text([*other_row, *describe("web", second.endpoint)])
    expect(page.locator("#members summary:has(.badge) b:not(.name)")).to_have_text([other.endpoint, second.endpoint])


def test_page_shows_the_last_run_the_next_run_and_the_delay_of_each_job(site: Site) -> None:
    worker = site.cluster.start_node()
    worker.run_periodically("broken", lambda _run: 1 / 0, interval_seconds=compute_long_interval())
    worker.run_periodically("healthy", lambda _run: None, interval_seconds=compute_long_interval())
    broken, healthy = (site.page.locator("#leader-rows .runs").nth(index) for index in range(2))
    expect(broken.locator(".warning")).to_have_text([re.compile("failed"), re.compile("overdue")])
    expect(healthy).to_contain_text("succeeded", use_inner_text=True)
    expect(healthy).to_be_visible()
    expect(healthy.locator(".warning")).to_have_count(0)
    report = site.observer.jobs()[1]
    shown_seconds = healthy.locator("time").evaluate_all("times => times.map(time => Date.parse(time.title) / 1000)")
    assert shown_seconds == [int(time.timestamp()) for time in (report.started_at, report.next_run_at) if time]


@pytest.mark.parametrize(
    ("state", "count", "expected"),
    [
        ("completed", 0, "0 rows"),
        ("streaming", 2, "2 rows"),
        ("partial", 2, "at least 2 rows"),
        *((state, 0, "an unknown number of rows") for state in ("partial", "failed", "cancelled")),
    ],
)
def test_page_shows_no_exact_count_for_an_incomplete_repair(site: Site, state: str, count: int, expected: str) -> None:
    repair = {"state": state, "mode": "repair", "ended_at": None if state == "streaming" else 1, "progress": 0.5}
    repair |= dict.fromkeys(("rows_differing", "rows_moved", "find_bytes", "move_bytes"), count)
    application = WebPage(site.cluster.start_node(), repairs=lambda: {"ranges": [], "repairs": [repair]})
    with closing(WebListener(application, "0")) as listener:
        site.page.goto(f"http://{listener.address}/")
        totals = site.page.locator("#running p").last
        expect(totals).to_have_text(re.compile(f"^{expected} differed .*, {expected} streamed", re.IGNORECASE))
        site.page.goto("about:blank")


def test_page_beyond_the_limit_says_so_and_connects_later(site: Site) -> None:
    page, address = site.page, site.page.url
    page.route("**/live", lambda route: route.fulfill(status=503))
    page.goto(address)
    expect(page.locator("#from")).to_contain_text("too many open pages")
    page.unroute("**/live")
    expect(page.locator("#from")).to_contain_text("1 member", timeout=30_000)
