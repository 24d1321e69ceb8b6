"""Formats numbers for messages."""


def format_count(count: int, noun: str) -> str:
    """Format a number with its noun, as in ``1 row`` or ``1,200 rows``."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
