"""Tests that docs/limits.md lists every limit that a user can reach, with the value that the code enforces.

``limits.toml`` maps each row of the page to its constants, and names the constants that users cannot reach.
"""

from __future__ import annotations

import dataclasses
import pkgutil
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
from pages import ROOT, read_page

PACKAGES = ("gossiper", "antientropy", "gossiper_tools", "peerkit")
SOURCES = {path: path.read_text() for package in PACKAGES for path in (ROOT / package).rglob("*.py")}
MANIFEST = tomllib.loads(Path(__file__).with_name("limits.toml").read_text())
ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")]
    for line in re.findall(r"(?m)^\|.*\|$", read_page("limits.md"))[2:]
]
DOTTED_NAME = re.compile(r"[a-z_]+(?:\.\w+)+")
UNITS = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40, "minute": 60, "hour": 3_600, "day": 86_400}


def find_named_limits() -> set[str]:
    """Return all constants of the ``limits`` modules, and the public constants elsewhere that are named as limits."""
    return {
        ".".join((*path.relative_to(ROOT).with_suffix("").parts, name))
        for path, source in SOURCES.items()
        for name in re.findall(r"(?m)^([A-Z][A-Z0-9_]+)(?::.*)? = ", source)
        if path.name == "limits.py" or {"MAX", "MIN", "LIMIT", "CEILING"} & set(name.split("_"))
    }


def resolve(dotted_name: str) -> Any:
    """Return the value of a constant, or the default of a dataclass field."""
    owner_name, _, name = dotted_name.rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    if dataclasses.is_dataclass(owner):
        return next(field.default for field in dataclasses.fields(owner) if field.name == name)
    return getattr(owner, name)


def parse_numbers(text: str) -> list[float]:
    """Return the numbers in a cell, with sizes in bytes and durations in seconds."""
    text = re.sub(r"2\^(\d+) - 1", lambda power: str(2 ** int(power[1]) - 1), text)
    found = re.findall(rf"(\d[\d,]*(?:\.\d+)?)(?: ({'|'.join(UNITS)}))?", text)
    return [(float if "." in number else int)(number.replace(",", "")) * UNITS.get(unit, 1) for number, unit in found]


def test_values_match_the_code() -> None:
    expected = {
        (area, limit): eval(f"[{DOTTED_NAME.sub(lambda name: f'resolve({name[0]!r})', expression)}]")
        for area, limits in MANIFEST["listed"].items()
        for limit, expression in limits.items()
    }
    assert {(area, limit): parse_numbers(value) for area, limit, value, *_ in ROWS} == expected
    assert len(ROWS) == len(expected)


def test_every_named_limit_is_listed_or_internal() -> None:
    listed = {
        name for limits in MANIFEST["listed"].values() for text in limits.values() for name in DOTTED_NAME.findall(text)
    }
    internal = {f"{module}.{name}" for module, names in MANIFEST["internal"].items() for name in names}
    assert find_named_limits() - listed == internal, "update docs/limits.md and tests/docs/limits.toml"


@pytest.mark.parametrize("column", [3, 4], ids=["errors", "settings"])
def test_quoted_names_exist(column: int) -> None:
    words = {word for source in SOURCES.values() for word in re.findall(r"--[\w-]+|\w+", source)}
    assert {name for row in ROWS for name in re.findall(r"`([\w-]+)`", row[column])} - words == set()
