"""Checks the docstrings of the public API, and runs their examples.

Ruff checks the sections that a docstring has. It accepts a docstring that has no ``Args`` section, and it cannot know
which names a package exports, so those rules are checked here.
"""

from __future__ import annotations

import doctest
import inspect
import re
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

PACKAGES = (
    "gossiper",
    "gossiper.testing",
    "antientropy",
    "gossiper_tools.tablediff",
    "antientropy.testing",
    "gossiper_tools.kvstore",
)
EXPORTS: dict[str, Any] = {
    f"{package}.{name}": value
    for package in PACKAGES
    for name in import_module(package).__all__
    if inspect.isfunction(value := getattr(import_module(package), name))
    or (inspect.isclass(value) and not value.__module__.startswith(("collections", "typing")))
}

#: An example that connects to the default address is run against a real node on a free port.
DEFAULT_CLIENT = 'Client("127.0.0.1:9042")'

#: The library creates these classes and passes them to the user, so they need no example.
RESULT_CLASSES = {
    "antientropy.FlowPreview",
    "antientropy.HashTree",
    "antientropy.RangeSummary",
    "antientropy.RepairStatistics",
    "antientropy.RepairFault",
    "antientropy.RepairUpdate",
    "antientropy.ReplicaDescription",
    "antientropy.ReplicaSnapshot",
    "antientropy.Root",
    "antientropy.RepairInfo",
    "gossiper_tools.tablediff.Comparison",
    "gossiper_tools.tablediff.RowDifference",
    "gossiper_tools.tablediff.UnrepairedRow",
    "gossiper_tools.tablediff.TableRepair",
    "gossiper.Answers",
    "gossiper.Explanation",
    "gossiper.Opinion",
    "gossiper.Leader",
    "gossiper.LeaderChanged",
    "gossiper.LeaveReport",
    "gossiper.Owner",
    "gossiper.RemovalTarget",
    "gossiper.Subscription",
    "gossiper.Tenure",
    "gossiper.Watch",
    "gossiper.WatchedValue",
    "gossiper.Query",
    "gossiper.QueryAnswer",
    "gossiper.UserEvent",
    "gossiper.testing.Crossing",
    "gossiper_tools.kvstore.KeyValue",
    "gossiper_tools.kvstore.NodeAddresses",
}


def is_constructed_by_users(name: str) -> bool:
    value = EXPORTS[name]
    return (
        inspect.isclass(value)
        and not issubclass(value, BaseException | Enum)
        and not getattr(value, "_is_protocol", False)
        and value.__module__ != "gossiper.core.events"
        and name not in RESULT_CLASSES
    )


def iter_public_functions(value: Any) -> Iterator[Any]:
    """Yield an exported function, or the public methods that this project defines for an exported class."""
    if inspect.isfunction(value):
        yield value
        return
    for name, method in inspect.getmembers(value, inspect.isroutine):
        module = getattr(method, "__module__", None) or ""
        if module.startswith(("gossiper", "antientropy", "peerkit")) and not name.startswith(("_", "test_")):
            yield method


def find_undocumented_parameters(value: Any, sections: str = "Args") -> list[str]:
    text = "".join(re.findall(rf"(?m)^(?:{sections}):\n((?: .*\n|\n)*)", (inspect.getdoc(value) or "") + "\n"))
    documented = re.findall(r"(?m)^    \*{0,2}(\w+):", text)
    return [
        name for name in inspect.signature(value).parameters if name not in {"self", *documented} and name[0] != "_"
    ]


def test_results_are_exported() -> None:
    assert set(EXPORTS) >= RESULT_CLASSES


@pytest.mark.parametrize("name", EXPORTS)
def test_functions_document_their_arguments_and_results(name: str) -> None:
    problems = []
    for function in iter_public_functions(EXPORTS[name]):
        if missing := find_undocumented_parameters(function):
            problems.append(f"{function.__qualname__}: Args lacks {', '.join(missing)}")
        returns_value = inspect.signature(function).return_annotation not in (None, "None", "NoReturn")
        if returns_value and not re.search(r"(?m)^(Returns|Yields):$", inspect.getdoc(function) or ""):
            problems.append(f"{function.__qualname__}: no Returns or Yields section")
    assert not problems


@pytest.mark.parametrize("name", [name for name in EXPORTS if is_constructed_by_users(name)])
def test_classes_document_their_arguments_and_have_an_example(name: str) -> None:
    assert not find_undocumented_parameters(EXPORTS[name], "Args|Attributes")
    assert doctest.DocTestParser().get_examples(EXPORTS[name].__doc__)


@pytest.mark.parametrize("name", [name for name, value in EXPORTS.items() if doctest.DocTestFinder().find(value)])
def test_examples_produce_the_documented_output(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.chdir(tmp_path)
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    # The globals are empty, so that an example works as a user would paste it, with its own imports.
    for test in doctest.DocTestFinder().find(EXPORTS[name], globs={}):
        for example in test.examples:
            assert doctest.SKIP not in example.options
            if DEFAULT_CLIENT in example.source:
                address = request.getfixturevalue("shared_node").clients
                example.source = example.source.replace(DEFAULT_CLIENT, f"Client({address!r})")
        assert runner.run(test).failed == 0
