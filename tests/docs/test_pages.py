"""What holds for every page: the site is built of them, and the commands that they name can be given like that."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from contextlib import suppress

import click
import pytest
from browser import CHROMIUM, browser
from pages import ROOT, page
from playwright.sync_api import expect

from antientropy.cli.main import antientropy
from gossiper.cli.main import gossiper
from gossiper_tools.kvstore.cli import kvstore
from gossiper_tools.nodetool.main import nodetool

#: The changelog speaks of what has gone, too.
PAGES = sorted({path.name for folder in (ROOT, ROOT / "docs") for path in folder.glob("*.md")} - {"CHANGELOG.md"})
PROGRAMS = {"antientropy": antientropy, "gossiper": gossiper, "kvstore": kvstore, "nodetool": nodetool}


@pytest.mark.timeout(300)
def test_the_site_is_whole_and_loads_nothing_from_elsewhere() -> None:
    built = subprocess.run([sys.executable, "-m", "scripts.docs"], capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stdout + built.stderr
    site = ROOT / "build" / "site"
    for path in site.rglob("*.html"):
        assert re.findall(r'(?:src|<link[^>]* href)="(?:https?:)?//[^"]*', path.read_text()) == [], path
    commands = (site / "reference" / "commands.html").read_text()
    assert "kvstore cluster" in commands
    assert "acceptable_pause_seconds" in (site / "reference" / "settings.html").read_text()
    if CHROMIUM is not None:
        with browser((site / "start.html").as_uri()) as opened:
            opened.keyboard.press("Control+k")
            field = opened.get_by_placeholder("Search")
            field.press_sequentially("majority")
            expect(opened.get_by_text("Reads and writes").first).to_be_visible()
            expect(field).to_have_value("majority")


def test_no_document_or_example_mentions_the_internal_package() -> None:
    """Users import only from the public packages. Only the guide for contributors describes ``peerkit``."""
    texts = {name: page(name) for name in PAGES if name != "CONTRIBUTING.md"}
    texts |= {path.name: path.read_text() for path in (ROOT / "examples").rglob("*.py")}
    assert {"repair.md", "README.md", "two_tables.py"} <= set(texts)
    assert [name for name, text in texts.items() if "peerkit" in text] == []


def check(program: str, words: list[str]) -> None:
    """Raise a UsageError if there is no such command, or no such option."""
    command: click.Command = PROGRAMS[program]
    parent = None
    with suppress(click.BadParameter, click.exceptions.Exit):  # values stand for others, as DIR does
        while True:
            parent = command.make_context(program, words, parent=parent)
            words = [*parent._protected_args, *parent.args]
            if not isinstance(command, click.Group) or not words:
                return
            _, below, words = command.resolve_command(parent, words)
            assert below is not None
            command = below


@pytest.mark.parametrize("name", PAGES)
def test_every_command_can_be_given_like_that(name: str) -> None:
    text = page(name)
    code = "".join(re.findall(r"(?s)```\w*\n(.*?)```", text))
    programs = "|".join(PROGRAMS)
    lines = re.findall(rf"(?m)^(?:\$ )?((?:{programs}) .*?)(?: *[|>;#&].*)?$", code)
    lines += re.findall(rf"`((?:{programs}) [^`|]*)", text)
    for line in lines:
        program, *words = shlex.split(line)
        if "COMMAND" in words or "[" in line:  # a form, not an example
            continue
        try:
            check(program, words)
        except click.UsageError as error:
            pytest.fail(f"{line}: {error.message}")
