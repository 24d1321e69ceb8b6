"""Takes the screenshot ``docs/page.png`` of pauses, a repair and a kill: ``python -m scripts.screenshot``.

It needs Chromium on the PATH. The nodes use ports from 7500, so that it can run beside ``make cluster``.
"""

import json
import re
import shutil
import signal
import subprocess
import sys
from io import BytesIO
from pathlib import Path
from typing import Final

from PIL import Image
from playwright.sync_api import Locator, Page, expect, sync_playwright

PICTURE: Final = Path(__file__).resolve().parent.parent / "docs" / "page.png"
TIMEOUT_MS: Final = 60_000
BASE_PORT: Final = 7500


def run_tool(name: str, *arguments: str) -> None:
    """Run ``kvstore`` or ``nodetool``."""
    subprocess.run([sys.executable, "-m", f"gossiper_tools.{name}", *arguments], check=True)


def find_gaps(page: Page, name: str) -> Locator:
    """Return the row of a node in the panel of the failure detector."""
    return page.locator("#gaps > div", has=page.locator("b", has_text=name))


def kill_node(page: Page) -> None:
    """Kill node3, and wait until the page shows the reason and the views of all other nodes."""
    page.get_by_role("button", name="kill node3").click()
    expect(page.locator("#findings")).to_have_text("node3 is down according to all others")
    expect(page.locator("p.why", has_text="DOWN")).to_be_visible()
    expect(page.get_by_text("down, owns")).to_be_visible()


def repair_missed_write(page: Page, client_address: str) -> None:
    """Write a row while node3 is down, start that node, and repair the cluster."""
    kill_node(page)
    run_tool("kvstore", "put", "city", "Paris", "--node", client_address)
    page.get_by_role("button", name="start node3").click()
    expect(page.locator("#events li", has_text="node3").first).to_contain_text("is serving")
    expect(page.locator("#findings")).to_be_empty()
    run_tool("nodetool", "-p", str(BASE_PORT), "repair")
    expect(page.locator("#running")).to_contain_text("1 row streamed")


def pause_twice(page: Page) -> None:
    """Pause node4 twice for about 6 s, and wait until its watcher has raised the timeout."""
    # Its watcher must not be node3, because killing that node would discard what it has learned.
    row = find_gaps(page, "node4")
    for _ in range(2):
        # A watcher can time a pause only after regular heartbeats. These are the current silence and three gaps.
        expect(row.locator("polygon:nth-child(-n+4):not(.late)")).to_have_count(4)
        page.get_by_role("button", name="pause node4").click()
        expect(row).to_contain_text(re.compile(r"silent ([6-9]|\d\d)\."))
        page.get_by_role("button", name="resume node4").click()
        expect(row).to_contain_text(re.compile(r"silent 0\..*timeout [\d.]+ s(, learned)?$"))
        expect(row.locator(".alive")).to_be_visible()
    expect(row).to_contain_text("learned")


def main() -> int:
    """Run the cluster and write the picture."""
    options = ["--nodes", "5", "--repair-period-seconds", "0", "--base-port", str(BASE_PORT), "--output", "json"]
    expect.set_options(timeout=TIMEOUT_MS)
    command = [sys.executable, "-m", "gossiper_tools.kvstore", "cluster", *options]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cluster, sync_playwright() as api:
        try:
            if cluster.stdout is None or not (line := cluster.stdout.readline()):
                return 1
            with api.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"]) as browser:
                page = browser.new_page(viewport={"width": 1280, "height": 900}, device_scale_factor=1.5)
                addresses = json.loads(line)
                page.goto(addresses["page"])
                repair_missed_write(page, addresses["nodes"][0]["clients"])
                pause_twice(page)
                kill_node(page)
                expect(find_gaps(page, "node3").locator(".warning")).to_be_visible()
                page.evaluate("document.activeElement.blur()")
                page.mouse.move(0, 0)
                # A palette makes the file several times smaller.
                Image.open(BytesIO(page.screenshot())).convert("RGB").quantize().save(PICTURE, optimize=True)
        finally:
            cluster.send_signal(signal.SIGINT)
    return 0


if __name__ == "__main__":
    sys.exit(main())
