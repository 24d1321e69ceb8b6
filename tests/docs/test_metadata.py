"""Runs the programs in docs/metadata.md."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from typing import Any

import pytest
from page_scripts import Scripts, find_commands, find_sessions, wait_for_output
from pages import assert_output_matches

from gossiper.testing import MemoryCluster, run

PAGE = "metadata.md"
OUTPUTS = dict(find_sessions(PAGE))


@pytest.fixture
def scripts(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scripts]:
    with ExitStack() as exit_stack:
        yield Scripts(PAGE, monkeypatch, exit_stack)


def test_members_read_route_by_and_watch_the_metadata_of_workers(
    scripts: Scripts, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]
) -> None:
    assert list(OUTPUTS) == ["python read.py", "python route.py", "python watch.py", "python lease.py"]
    workers = []
    for command in find_commands(PAGE):
        monkeypatch.setattr(sys, "argv", shlex.split(command)[1:])
        workers.append(scripts.start(sys.argv[0]))
        eventually(lambda: workers[-1].output, "the worker shows its prompt")

    wait_for_output(OUTPUTS["python read.py"], lambda: scripts.run("read.py"))
    wait_for_output(OUTPUTS["python route.py"], lambda: scripts.run("route.py"))

    watcher = scripts.start("watch.py")
    eventually(lambda: watcher.output.count("= 1.0\n") == 2, "the watcher has the current values")
    workers[0].enter("1.1")
    eventually(lambda: watcher.output.endswith("= 1.1\n"), "the watcher has the new value")
    workers[0].enter("")
    wait_for_output(OUTPUTS["python watch.py"], lambda: watcher.output)


def test_value_expires_after_its_time_to_live(scripts: Scripts, capsys: pytest.CaptureFixture[str]) -> None:
    """The program runs in virtual time, so that a slow machine cannot miss the value."""
    namespace: dict[str, Any] = {}
    exec(scripts.files["lease.py"].replace("asyncio.run(main())", ""), namespace)

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            node = await cluster.start_node()
            namespace["AsyncGossiper"] = lambda _: nullcontext(node)
            await namespace["main"]()

    run(scenario())
    assert_output_matches(OUTPUTS["python lease.py"], capsys.readouterr().out, exact=True)
