"""Runs the programs in docs/metadata.md."""

from collections.abc import Callable

import pytest
from page_runner import OpenPage, wait_for_output
from pages import find_commands

pytestmark = pytest.mark.slow

PAGE = "metadata.md"


def test_members_read_and_watch_the_metadata_of_a_worker(open_page: OpenPage, eventually: Callable[..., None]) -> None:
    guide = open_page(PAGE)
    worker = guide.start(*find_commands(PAGE))
    eventually(lambda: worker.output, "the worker shows its prompt")

    guide.run("read.py", retry=True)

    command, documented = guide.take("watch.py")
    watcher = guide.start(command)
    eventually(lambda: watcher.output.endswith("= 1.0\n"), "the watcher has the current value")
    worker.enter("1.1")
    eventually(lambda: watcher.output.endswith("= 1.1\n"), "the watcher has the new value")
    worker.enter("")
    wait_for_output(documented, lambda: watcher.output)
