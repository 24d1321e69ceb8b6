"""Takes the screenshot ``docs/page.png`` of a local cluster whose leader was killed: ``python -m scripts.screenshot``.

It needs Chromium on the PATH. The nodes use ports from 7500, so that it can run beside ``make cluster``.
"""

from __future__ import annotations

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
from playwright.sync_api import Page, expect, sync_playwright

PICTURE: Final = Path(__file__).resolve().parent.parent / "docs" / "page.png"
TIMEOUT_MS: Final = 60_000


def kill_leader(page: Page) -> None:
    """Kill the leader, and wait until the page shows its successor and the views of all other nodes."""
    leader = page.locator("#leader-rows b")
    name = leader.inner_text()
    page.get_by_role("button", name=f"kill {name}").click()
    expect(leader).to_have_text(re.compile(f"^(?!{name})node"), timeout=TIMEOUT_MS)
    expect(page.locator("#findings")).to_have_text(f"{name} is down according to all others", timeout=TIMEOUT_MS)
    expect(page.locator("p.why", has_text="DOWN")).to_be_visible(timeout=TIMEOUT_MS)
    expect(page.get_by_text("down, owns")).to_be_visible(timeout=TIMEOUT_MS)
    page.evaluate("document.activeElement.blur()")
    page.mouse.move(0, 0)


def main() -> int:
    """Run the cluster and write the picture."""
    options = ["--nodes", "5", "--base-port", "7500", "--output", "json"]
    command = [sys.executable, "-m", "gossiper_tools.kvstore", "cluster", *options]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cluster, sync_playwright() as api:
        try:
            if cluster.stdout is None or not (line := cluster.stdout.readline()):
                return 1
            with api.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"]) as browser:
                page = browser.new_page(viewport={"width": 1440, "height": 824}, device_scale_factor=1.5)
                page.goto(json.loads(line)["page"])
                kill_leader(page)
                # A palette makes the file several times smaller.
                Image.open(BytesIO(page.screenshot())).convert("RGB").quantize().save(PICTURE, optimize=True)
        finally:
            cluster.send_signal(signal.SIGINT)
    return 0


if __name__ == "__main__":
    sys.exit(main())
