"""Tests that the guides for maintainers point to code that exists."""

import re
from importlib import import_module
from operator import attrgetter

import pytest
from pages import ROOT, read_page


@pytest.mark.parametrize("page", ["architecture.md", "CONTRIBUTING.md"])
def test_named_paths_exist(page: str) -> None:
    paths = re.findall(r"`(\w+/(?:[\w/]+(?:/|\.\w+))?)`", read_page(page))
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_reading_path_has_seven_files_of_the_stated_size() -> None:
    paths = re.findall(r"(?m)^\d\. \[`[\w/]+\.py`\]\(\.\./(\S+?)\)", read_page("architecture.md"))
    assert len(paths) == 7
    assert sum((ROOT / path).read_text().count("\n") for path in paths) < 3000


def test_linked_names_are_defined_in_their_files() -> None:
    links = re.findall(r"\[`([\w.]+)`\]\(\.\./([\w/]+)\.py\)", read_page("architecture.md"))
    assert links
    for name, path in links:
        module = import_module(path.replace("/", "."))
        assert attrgetter(name)(module).__module__ == module.__name__
