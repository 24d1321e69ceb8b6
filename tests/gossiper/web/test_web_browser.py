"""Tests of an embedded member's status page in a real browser: its layout, its event history, leaders and jobs."""

import re
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest
from browser import expect_current, expect_stale, open_in_browser, open_more_tabs
from job_periods import compute_long_interval
from playwright.sync_api import Locator, Page, expect

from gossiper import web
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
                yield chunk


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


def test_matrix_has_no_data_on_a_member_that_joined_after_the_views_were_collected(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.cluster.start_node()
    canvas, cell = site.page.locator("#map"), site.page.locator("#cell")
    expect(site.page.locator("#counts")).to_contain_text("2 alive")
    canvas.press("ArrowDown")
    expect(cell).to_contain_text("as alive")
    monkeypatch.setattr(web, "_VIEWS_REFRESH_SECONDS_MIN", 3_600.0)
    site.cluster.start_node()
    expect(site.page.locator("#counts")).to_contain_text("3 alive")
    canvas.press("ArrowRight")
    canvas.press("ArrowRight")
    expect(cell).to_contain_text("not reported")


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
    assert shown_seconds == [int(date.timestamp()) for date in (report.started_at, report.next_run_at) if date]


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
    repair["coordinator"] = site.observer.endpoint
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
    expect(page.locator("#notice")).to_contain_text("too many open pages")
    page.unroute("**/live")
    expect(page.locator("#from")).to_contain_text("1 member", timeout=30_000)
    expect_current(page)


@pytest.mark.parametrize("state", ["idle", "busy", "aborted"])
def test_seven_tabs_stay_current_and_outlive_the_tab_that_has_the_stream(site: Site, state: str) -> None:
    with open_more_tabs(site.page, 6) as tabs:
        site.page.locator("summary").click()
        expect(site.page.locator(".why")).to_contain_text("is UP")
        site.page.evaluate(
            "new MutationObserver(() => window.hadNotice = true).observe($('notice'), {childList: true})"
        )
        if state == "aborted":  # The browser may abort even a new stream before it tells the tab that it is closing.
            tabs[-1].evaluate("connect(); eventSource.dispatchEvent(new Event('error'))")
        if state == "busy":  # The browser closes a busy tab without its last event.
            tabs[-1].evaluate("void setTimeout(() => { for (const end = Date.now() + 5000; Date.now() < end;); })")
        tabs.pop().close()
        site.observer.publish({"note": "for all tabs"})
        for tab in site.page, *tabs:
            expect(tab.locator(".says")).to_contain_text("for all tabs")
        assert not site.page.evaluate("window.hadNotice")


@pytest.mark.parametrize(("leaving", "returning"), [("pagehide", "pageshow"), ("freeze", "resume")])
def test_tab_that_is_closing_or_frozen_opens_no_stream_until_it_returns(
    site: Site, leaving: str, returning: str
) -> None:
    dispatch = "kind => { document.dispatchEvent(new Event(kind, { bubbles: true })); return $('notice').innerText; }"
    expect_current(site.page)
    site.page.evaluate(dispatch, leaving)
    assert site.page.evaluate("connect(); eventSource === null")  # Its timers may still fire.
    site.observer.publish({"note": "in the meantime"})
    assert "out of date" in site.page.evaluate(dispatch, returning)
    expect(site.page.locator(".says")).to_contain_text("in the meantime")
    expect_current(site.page)


def test_stream_that_ends_once_is_replaced_without_a_notice(site: Site) -> None:
    expect_current(site.page)
    assert not site.page.evaluate("eventSource.dispatchEvent(new Event('error')); $('notice').innerText")
    site.observer.publish({"note": "on the next stream"})
    expect(site.page.locator(".says")).to_contain_text("on the next stream")


def test_tab_shows_an_outage_while_only_another_tab_tries_to_connect(site: Site) -> None:
    with open_more_tabs(site.page, 1) as (other,):
        other.route("**/live", lambda _route: None)
        site.page.evaluate("connect = () => {}")
        other.evaluate("connect(); void setInterval(() => { eventSource?.onerror({ target: {} }); connect(); }, 500)")
        expect_stale(site.page, "not responding")


def test_clean_stop_and_clean_leave_are_not_logged_as_failures(site: Site) -> None:
    stopping, leaving = site.cluster.start_node(), site.cluster.start_node()
    expect(site.page.locator("#counts")).to_contain_text("3 alive")
    leaving.leave()
    site.cluster.stop(stopping)
    events = site.page.locator("#events")
    expect(events).to_contain_text(f"{leaving.endpoint} left")
    expect(events).to_contain_text(f"{stopping.endpoint} shut down")
    expect(events).not_to_contain_text("is down")
    expect(events.locator(".down")).to_have_count(0)


def find_row(page: Page, endpoint: str) -> Locator:
    return page.locator("#members > div").filter(has=page.locator("summary").get_by_text(endpoint, exact=True))


def test_long_key_and_long_reason_wrap_on_a_phone(site: Site) -> None:
    page, key = site.page, "k" * 45
    page.set_viewport_size({"width": 390, "height": 844})
    site.observer.publish({key: "some value"})
    site.observer.set_health(serving=False, reason="r" * 100)
    page.locator("summary").click()
    expect(page.locator("dd", has_text="some value")).to_be_visible()
    expect(page.locator("summary")).to_contain_text("r" * 100)
    for element in page.locator("dt, dd, summary > :visible").all():
        box = element.bounding_box()
        assert box is not None
        assert box["x"] + box["width"] <= 390
    assert page.locator("dd", has_text="some value").evaluate("element => element.clientWidth") > 100


def test_explanation_of_a_member_that_is_down_has_current_ages(site: Site) -> None:
    page, member = site.page, site.cluster.start_node()
    row = find_row(page, member.endpoint)
    expect(row).to_have_class("alive")
    site.cluster.stop(member)
    expect(row.locator(".why")).to_contain_text("DOWN")
    since = re.compile(r"Since.*UTC, (.*)")
    row.locator("summary").click()
    expect(row.locator("pre")).to_contain_text(since)
    first_age = since.findall(row.locator("pre").inner_text())[0]
    expect(row.locator("pre")).to_contain_text(re.compile(rf"Since.*UTC, (?!{re.escape(first_age)})"))

    page.route("**/why?*", lambda route: route.fulfill(status=503))
    try:
        row.locator("summary").dblclick()
        expect(row.locator(".why")).to_contain_text("No current explanation")
        expect(row.locator("pre")).to_be_empty()
    finally:
        page.unroute("**/why?*")


def test_selected_text_survives_updates(site: Site) -> None:
    page, member = site.page, site.cluster.start_node(metadata={"note": "copy me", "role": "web"})
    row = find_row(page, member.endpoint)
    row.locator("summary").click()
    targets = [
        row.locator("summary b").last,
        row.locator(".says bdi", has_text="copy me"),
        row.locator("dd", has_text="copy me"),
        page.locator("#from"),
        page.locator("#gaps b"),
        page.locator("#leader-rows b"),
        page.locator("#events li", has_text="joined").locator("b"),
    ]
    for number, target in enumerate(targets):
        text = target.inner_text()
        target.evaluate("({ firstChild: text }) => getSelection().setBaseAndExtent(text, 0, text, text.length)")
        member.publish({f"a{number}": "a key before the selected one"})
        expect(row.locator("dt", has_text=f"a{number}")).to_be_attached()
        expect(page.locator("#events")).to_contain_text(f"published a{number}")
        assert page.evaluate("getSelection().toString()") == text != ""


@pytest.mark.parametrize("mark", ["\u202e", "\u2067", "\u2069\u202e"])
def test_right_to_left_mark_stays_within_its_value(site: Site, mark: str) -> None:
    page = site.page
    page.set_viewport_size({"width": 1920, "height": 900})
    site.observer.publish({"a": f"x{mark}", "b": "23 45"})
    # The positions of the characters that follow the mark, in their logical order.
    measure = """(element, mark) => {
        const walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT), range = new Range(), positions = [];
        for (let isAfter = false; walker.nextNode();) {
            const node = walker.currentNode;
            for (let index = 0; index < node.length; index++) {
                range.setStart(node, index);
                range.setEnd(node, index + 1);
                const { top, left } = range.getBoundingClientRect();
                if (isAfter && node.data[index] !== " ") positions.push([top, left]);
                isAfter ||= node.data[index] === mark.at(-1);
            }
        }
        return positions;
    }"""
    for element in page.locator(".says"), page.locator("#events li > span", has_text="published"):
        expect(element).to_contain_text("23 45")
        positions = element.evaluate(measure, mark)
        assert positions == sorted(positions) != []


def test_panels_name_their_node_and_the_detector_explains_phi(site: Site) -> None:
    site.cluster.start_node(metadata={"role": "web"})
    for panel in "members-section", "detector", "leaders", "events-section", "matrix":
        expect(site.page.locator(f"#{panel} h2")).to_contain_text(site.observer.endpoint)
    expect(site.page.locator("#phi")).to_be_visible()
    expect(site.page.locator("#no-values")).to_be_hidden()


def test_page_says_that_it_withholds_values(site: Site) -> None:
    site.observer.publish({"database": "confidential"})

    def mount(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        return site({key: environ[key] for key in environ if "peerkit" not in key}, start_response)

    with closing(WebListener(mount, "0")) as listener:
        site.page.goto(f"http://{listener.address}/")
        expect(site.page.locator("#no-values")).to_be_visible()
        expect(site.page.locator("main")).not_to_contain_text("confidential")
        site.page.goto("about:blank")


def test_member_that_has_stalled_or_stopped_is_not_shown_as_current(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "_STALL_SECONDS", 0.5)
    expect_current(site.page)
    may_continue = threading.Event()

    async def block() -> None:
        may_continue.wait(60)

    blocker = threading.Thread(target=site.observer._supervisor.loop.wait, args=(block,))
    blocker.start()
    try:
        expect_stale(site.page, "stalled")
    finally:
        may_continue.set()
        blocker.join()
    expect_current(site.page)
    site.cluster.stop(site.observer)
    expect_stale(site.page, "out of date")


def test_repair_panel_shows_its_scope_by_the_clock_of_the_node_and_withdraws_old_data(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "_REPAIRS_REFRESH_SECONDS", 0.5)
    monkeypatch.setattr(web, "_CACHE_GRACE_SECONDS", 1.0)
    repair = {"state": "completed", "mode": "repair", "ended_at": time.time() - 7300, "token_ratio": 0.5}
    repair |= dict.fromkeys(("rows_differing", "rows_moved", "find_bytes", "move_bytes"), 0) | {"coordinator": "a:1"}
    ranges = [{"repaired_at": None, "due_at": None, "not_asked": ["b:1"]}]
    is_responsive = threading.Event()
    is_responsive.set()

    def describe_repairs() -> object:
        is_responsive.wait(60)
        return {"ranges": ranges, "repairs": [repair]}

    browser = site.page.context.browser
    assert browser is not None
    application = WebPage(site.observer, repairs=describe_repairs)
    with closing(WebListener(application, "0")) as listener, browser.new_page() as page:
        page.clock.set_fixed_time("2020-01-01")
        page.goto(f"http://{listener.address}/")
        expect(page.locator("#repair")).to_contain_text(
            re.compile(r"128 of 256.*2 h ago.*b:1 may be missing", re.DOTALL)
        )
        is_responsive.clear()
        try:
            expect(page.locator("#repair")).to_be_hidden()
        finally:
            is_responsive.set()


def test_pause_of_the_repairs_is_shown(site: Site) -> None:
    ranges: list[object] = [{"repaired_at": None, "due_at": None, "waits_for": [], "not_asked": []}]
    application = WebPage(site.observer, repairs=lambda: {"ranges": ranges, "repairs": [], "is_paused": True})
    with closing(WebListener(application, "0")) as listener:
        site.page.goto(f"http://{listener.address}/")
        expect(site.page.locator("#repair")).to_contain_text("paused the automatic repairs")
