"""Formats numbers for messages, and checks the names and paths that people type."""

import re
from typing import Final

COMMENT_ERROR: Final = "must not contain a comment, which needs a line of its own"


def format_count(count: int, noun: str) -> str:
    """Format a number with its noun, as in ``1 row`` or ``1,200 rows``."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def find_typing_error(text: str) -> str:
    """Return what is wrong with a name or a path that has kept a part of the file in which it was set, or ""."""
    if re.search(r"[\x00-\x1f\x7f-\x9f\u200b\ufeff]", text):
        return "must not contain a control character, such as the CR of a file with Windows line ends"
    if text != text.strip():
        return "must not start or end with a blank"
    if re.fullmatch(r"[\"'\u2018-\u201e].*[\"'\u2018-\u201e]", text):
        return "must not be enclosed in quotes"
    if re.search(r"\s#(\s|$)|\s\s#", text):  # A name may well be "rack #2".
        return COMMENT_ERROR
    return ""
