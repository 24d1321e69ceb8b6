"""Test helpers that drive a real browser. The ``chromium`` fixture provides its path."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Page, expect, sync_playwright

TIMEOUT_MS = 30_000


@contextmanager
def open_in_browser(chromium: str, address: str, **options: object) -> Iterator[Page]:
    """Open ``address`` in Chromium and yield the page. An uncaught JavaScript error fails the test on exit."""
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"]) as browser,
    ):
        page = browser.new_page(**options)  # type: ignore[arg-type]
        errors: list[object] = []
        page.on("pageerror", errors.append)
        page.set_default_timeout(TIMEOUT_MS)
        expect.set_options(timeout=TIMEOUT_MS)
        page.goto(address)
        yield page
        assert errors == []
