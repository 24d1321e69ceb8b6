"""Checks that a complete row store can be written with the names that `antientropy` exports."""

from __future__ import annotations

import ast
import inspect

import antientropy
from antientropy.stores import memory


def test_memory_store_uses_only_exported_names() -> None:
    nodes = list(ast.walk(ast.parse(inspect.getsource(memory))))
    imported_names = {
        alias.asname or alias.name.partition(".")[0]
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
        if (getattr(node, "module", None) or alias.name).startswith(("antientropy", "peerkit"))
    }
    used = {name: getattr(memory, name) for name in imported_names}
    modules = {name: used.pop(name) for name in imported_names if inspect.ismodule(used[name])}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in modules:
            used[node.attr] = getattr(modules[node.value.id], node.attr)

    assert {"Row", "token_of"} <= used.keys()
    assert used.keys() <= set(antientropy.__all__)
    assert all(getattr(antientropy, name) is value for name, value in used.items())
