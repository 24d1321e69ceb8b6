"""Tests that apply to all documentation pages: the site builds, and the documented commands are valid."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from contextlib import suppress

import click
import pytest
from browser import CHROMIUM, open_in_browser
from pages import ROOT, read_page
from playwright.sync_api import expect

from antientropy.cli.main import antientropy
from gossiper.cli.main import gossiper
from gossiper_tools.kvstore.cli import kvstore
from gossiper_tools.nodetool.main import nodetool

#: The pages to check. The changelog is excluded because it also mentions removed features.
PAGES = sorted({path.name for folder in (ROOT, ROOT / "docs") for path in folder.glob("*.md")} - {"CHANGELOG.md"})
PROGRAMS = {"antientropy": antientropy, "gossiper": gossiper, "kvstore": kvstore, "nodetool": nodetool}


@pytest.mark.timeout(300)
def test_site_builds_and_loads_no_external_resources() -> None:
    result = subprocess.run([sys.executable, "-m", "scripts.docs"], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    site = ROOT / "build" / "site"
    for path in site.rglob("*.html"):
        assert re.findall(r'(?:src|<link[^>]* href)="(?:https?:)?//[^"]*', path.read_text()) == [], path
    commands = (site / "reference" / "commands.html").read_text()
    assert "kvstore cluster" in commands
    assert "acceptable_pause_seconds" in (site / "reference" / "settings.html").read_text()
    if CHROMIUM is not None:
        with open_in_browser((site / "start.html").as_uri()) as tab:
            tab.keyboard.press("Control+k")
            field = tab.get_by_placeholder("Search")
            field.press_sequentially("majority")
            expect(tab.get_by_text("Reads and writes").first).to_be_visible()
            expect(field).to_have_value("majority")


def test_no_document_or_example_mentions_the_internal_package() -> None:
    """Users import only from the public packages. Only the guide for contributors describes ``peerkit``."""
    texts = {name: read_page(name) for name in PAGES if name != "CONTRIBUTING.md"}
    texts |= {path.name: path.read_text() for path in (ROOT / "examples").rglob("*.py")}
    assert {"repair.md", "README.md", "two_tables.py"} <= set(texts)
    assert [name for name, text in texts.items() if "peerkit" in text] == []


def check_command(program: str, words: list[str]) -> None:
    """Raise a UsageError if ``words`` contain an unknown command or option of ``program``."""
    command: click.Command = PROGRAMS[program]
    parent = None
    with suppress(click.BadParameter, click.exceptions.Exit):  # Values may be placeholders, such as DIR.
        while True:
            parent = command.make_context(program, words, parent=parent)
            words = [*parent._protected_args, *parent.args]
            if not isinstance(command, click.Group) or not words:
                return
            _, subcommand, words = command.resolve_command(parent, words)
            assert subcommand is not None
            command = subcommand


@pytest.mark.parametrize("name", PAGES)
def test_documented_commands_and_options_exist(name: str) -> None:
    text = read_page(name)
    code = "".join(re.findall(r"(?s)```\w*\n(.*?)```", text))
    programs = "|".join(PROGRAMS)
    lines = re.findall(rf"(?m)^(?:\$ )?((?:{programs}) .*?)(?: *[|>;#&].*)?$", code)
    lines += re.findall(rf"`((?:{programs}) [^`|]*)", text)
    for line in lines:
        program, *words = shlex.split(line)
        if "COMMAND" in words or "[" in line:  # This is a usage synopsis, not an example.
            continue
        try:
            check_command(program, words)
        except click.UsageError as error:
            pytest.fail(f"invalid command {line!r}: {error.message}")
