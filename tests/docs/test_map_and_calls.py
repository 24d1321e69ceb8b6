"""Runs the programs in docs/shared-map.md and docs/calls.md."""

import pytest
from page_runner import OpenPage

pytestmark = pytest.mark.slow


def test_flags_survive_their_process(open_page: OpenPage) -> None:
    guide = open_page("shared-map.md")
    guide.run("flags.py")
    guide.run("flags.py")


def test_member_calls_its_handler(open_page: OpenPage) -> None:
    open_page("calls.md").run("counter.py")
