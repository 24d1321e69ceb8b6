"""Imports the modules behind the lazy names of a package (PEP 562)."""

from importlib import import_module
from types import ModuleType


def import_lazily(name: str, package: str | None = None) -> ModuleType:
    """Import a module. Python would replace an ``AttributeError`` from it with a bare "cannot import name"."""
    try:
        return import_module(name, package)
    except AttributeError as error:
        raise ImportError(f"cannot import {package or ''}{name}: {error}") from error
