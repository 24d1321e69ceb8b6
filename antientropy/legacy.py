"""Translates the texts of 0.3.0, whose messages lack the fields that later versions branch on.

That version reads the same beginnings in the texts that it receives, so they must not change.
"""

from __future__ import annotations

from typing import Final

_KINDS_BY_BEGINNING: Final = {"Starting ": "start", "Waiting": "wait", "scan() ": "unreadable"}


def classify_text(text: str) -> str:
    """Return ``start`` or ``wait`` for such an update, ``unreadable`` for an error of ``scan``, and else ``step``."""
    return next((kind for beginning, kind in _KINDS_BY_BEGINNING.items() if text.startswith(beginning)), "step")
