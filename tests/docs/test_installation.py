"""Runs the verification steps of docs/installation.md. tests/project/test_wheel.py installs the package."""

import pytest
from page_runner import OpenPage

pytestmark = pytest.mark.slow


def test_verification_steps_print_the_documented_output(open_page: OpenPage) -> None:
    guide = open_page("installation.md")
    guide.run("gossiper --version", exact=True)
