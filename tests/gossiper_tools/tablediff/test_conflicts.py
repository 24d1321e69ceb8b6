"""Tests for parsing the timestamps that decide which of two conflicting rows wins."""

from __future__ import annotations

import pytest

from gossiper_tools.tablediff.conflicts import parse_timestamp_micros


@pytest.mark.parametrize(
    ("text", "version"),
    [
        (None, 0),
        ("2026-01-01 10:00:00", 1767261600_000000),
        ("2026-01-01T11:00:00.25+01:00", 1767261600_250000),
        ("1767261600", 1767261600_000000),
        ("1767261600.25", 1767261600_250000),
        ("1767261600250", 1767261600_250000),
        ("1767261600250000", 1767261600_250000),
        ("1767261600250000999", 1767261600_250000),
        ("1901-01-01", 0),
        ("-infinity", 0),
        ("0000-00-00 00:00:00", 0),
        ("infinity", 2**63),
    ],
)
def test_supported_timestamp_formats_are_parsed(text: str | None, version: int) -> None:
    assert parse_timestamp_micros(text) == version
