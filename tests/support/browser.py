"""Test helpers that drive a real browser. The ``chromium`` fixture provides its path."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from playwright.sync_api import Page, expect, sync_playwright

TIMEOUT_MS = 30_000


@contextmanager
def open_in_browser(chromium: str, address: str, **options: object) -> Iterator[Page]:
    """Open ``address`` in Chromium and yield the page. An uncaught JavaScript error fails the test on exit."""
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"]) as browser,
    ):
        page = browser.new_context(**options).new_page()  # type: ignore[arg-type]
        errors: list[object] = []
        page.on("pageerror", errors.append)
        page.set_default_timeout(TIMEOUT_MS)
        expect.set_options(timeout=TIMEOUT_MS)
        page.goto(address)
        yield page
        assert errors == []


@contextmanager
def open_more_tabs(page: Page, count: int) -> Iterator[list[Page]]:
    """Open the address of ``page`` in ``count`` more tabs, which share its connections, and yield them."""
    with ExitStack() as stack:
        tabs = [stack.enter_context(page.context.new_page()) for _ in range(count)]
        for tab in tabs:
            tab.goto(page.url, timeout=TIMEOUT_MS)
            expect_current(tab)
        yield tabs


def expect_current(page: Page) -> None:
    """Wait until the status page shows data that is not dimmed, and has no notice."""
    expect(page.locator("#counts")).not_to_be_empty()
    expect(page.locator("#counts")).to_have_css("opacity", "1")
    expect(page.locator("#notice")).to_be_hidden()


def expect_stale(page: Page, reason: str) -> None:
    """Wait until the status page shows a notice that contains ``reason``, and has dimmed its data."""
    expect(page.locator("#notice")).to_contain_text(reason)
    expect(page.locator("#notice")).to_be_in_viewport()
    for selector in "#counts", "#map", "#events", "summary > .soft":
        expect(page.locator(selector).first).not_to_have_css("opacity", "1")
