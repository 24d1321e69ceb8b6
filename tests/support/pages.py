"""Test helpers that read the project's Markdown pages and their code blocks."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def read_page(name: str) -> str:
    """Return the text of the page ``name``, which is in ``docs`` or in the repository root."""
    path = ROOT / "docs" / name
    return (path if path.exists() else ROOT / name).read_text()


def find_code_blocks(name: str, language: str = "python") -> list[str]:
    """Return the code blocks of the page ``name`` that are written in ``language``."""
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", read_page(name))


def find_example(name: str, with_text: str) -> str:
    """Return the only Python code block of the page ``name`` that contains ``with_text``."""
    (match,) = (block for block in find_code_blocks(name) if with_text in block)
    return match
