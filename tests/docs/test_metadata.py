"""Runs the programs in docs/metadata.md."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
from page_runner import OpenPage, wait_for_output
from pages import assert_output_matches, find_commands

from gossiper.testing import MemoryCluster, run

pytestmark = pytest.mark.slow

PAGE = "metadata.md"


def test_members_read_route_by_and_watch_the_metadata_of_workers(
    open_page: OpenPage, eventually: Callable[..., None]
) -> None:
    guide = open_page(PAGE)
    workers = []
    for command in find_commands(PAGE):
        workers.append(guide.start(command))
        eventually(lambda: workers[-1].output, "the worker shows its prompt")

    guide.run("read.py", retry=True)
    guide.run("route.py", retry=True)

    command, documented = guide.take("watch.py")
    watcher = guide.start(command)
    eventually(lambda: watcher.output.count("= 1.0\n") == 2, "the watcher has the current values")
    workers[0].enter("1.1")
    eventually(lambda: watcher.output.endswith("= 1.1\n"), "the watcher has the new value")
    workers[0].enter("")
    wait_for_output(documented, lambda: watcher.output)


def test_value_expires_after_its_time_to_live(open_page: OpenPage, capsys: pytest.CaptureFixture[str]) -> None:
    """The program runs in virtual time, so that a slow machine cannot miss the value."""
    guide = open_page(PAGE)
    namespace: dict[str, Any] = {}
    exec(guide.files["lease.py"].replace("asyncio.run(main())", ""), namespace)

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            node = await cluster.start_node()
            namespace["AsyncGossiper"] = lambda _: nullcontext(node)
            await namespace["main"]()

    run(scenario())
    assert_output_matches(guide.take("lease.py")[1], capsys.readouterr().out, exact=True)
