"""Tests of how nodetool formats numbers, addresses, tables and JSON."""

import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper_tools.nodetool import render
from gossiper_tools.progress import should_use_color
from peerkit.cli import format_json_line
from peerkit.logs import escape_unprintable, format_rfc3339


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [
        (None, "?"),
        (0, "0 bytes"),
        (512, "512 bytes"),
        (1024, "1 KiB"),
        (135_690, "132.51 KiB"),
        (1024 * 1024 * 1.5, "1.5 MiB"),
        (3 * 1024**3, "3 GiB"),
        (2**41, "2 TiB"),
        (2**60, "1048576 TiB"),
    ],
)
def test_byte_size(size_bytes: float | None, text: str) -> None:
    assert render.format_bytes(size_bytes) == text


IDS = ("6a0c0b0e-6d0f-4c8e-9a55-0d6a1c8f2b11", "b1946ac9-2f8e-4f0a-8d0c-3a1d5e7f9c22")
NODES: list[tuple[str, ...]] = [
    ("--", "Address", "Load", "Tokens", "Owns (effective)", "Host ID", "Rack"),
    ("UN", "127.0.0.1:7000", "132.51 KiB", "5", "100.0%", IDS[0], "rack1"),
    ("DN", "127.0.0.1:7001", "1 KiB", "5", "66.7%", IDS[1], "rack-number-10"),
]


@pytest.mark.parametrize(
    ("width", "line"),
    [
        (None, f"UN  127.0.0.1:7000  132.51 KiB  5       100.0%            {IDS[0]}  rack1"),
        (110, f"UN  127.0.0.1:7000  132.51 KiB  5       100.0%            {IDS[0]}  rack1"),
        (109, f"UN  127.0.0.1:7000  132.51 KiB  5       100.0%  {IDS[0]}  rack1"),
        (97, f"UN  127.0.0.1:7000  132.51 KiB  100.0%  {IDS[0]}  rack1"),
        (80, f"UN  127.0.0.1:7000  132.51 KiB  100.0%  {IDS[0]}"),
        (1, f"UN  127.0.0.1:7000  132.51 KiB  {IDS[0]}"),  # Users copy these values, so they are never cut.
    ],
)
def test_a_narrow_terminal_gets_fewer_columns(width: int | None, line: str) -> None:
    lines = render.format_table(
        NODES, width, short_titles={"Owns (effective)": "Owns"}, optional_columns=("Tokens", "Rack", "Owns (effective)")
    )
    assert lines[1] == line
    assert width in {None, 1} or max(map(len, lines)) <= width
    offsets = {row.index(name) for row, name in zip(lines, ("Host", *IDS), strict=True)}
    assert len(offsets) == 1, "the column must be aligned"


def test_labels_are_padded_as_in_info() -> None:
    assert render.format_fields({"ID": "x\n"}) == ["ID                     : x\\x0a"]


def test_addresses_sort_numerically() -> None:
    endpoints = ["node-b:1", "10.0.0.10:7000", "10.0.0.9:7000", "[::1]:7000", "10.0.0.9:999", "node-a:1", "odd"]
    assert sorted(endpoints, key=render.address_sort_key) == [
        "10.0.0.9:999",
        "10.0.0.9:7000",
        "10.0.0.10:7000",
        "[::1]:7000",
        "node-a:1",
        "node-b:1",
        "odd",
    ]


@given(st.text(max_size=40))
def test_control_characters_are_escaped(text: str) -> None:
    assert escape_unprintable(text).isprintable()
    assert "\n" not in render.to_single_line(text)


def test_long_reason_is_truncated() -> None:
    assert len(render.to_single_line("x" * 10_000)) == 4_003


def test_json_starts_with_the_schema_version_and_replaces_non_finite_numbers() -> None:
    text = format_json_line({"phi": float("inf"), "list": [float("nan"), 1.5], "large": 2**63, "none": None})
    assert text.startswith('{"schema_version": 2,')
    assert json.loads(text) == {"schema_version": 2, "phi": None, "list": [None, 1.5], "large": 2**63, "none": None}


def test_json_escapes_non_ascii_characters() -> None:
    text = format_json_line({"role": "Łódź \u202e\x9b2J \udcff"})
    assert text.isascii()
    assert json.loads(text)["role"] == "Łódź \u202e\x9b2J \udcff"


def test_times_are_rfc_3339_in_utc() -> None:
    assert format_rfc3339(1_700_000_000.6789) == "2023-11-14T22:13:20.678Z"
    assert format_rfc3339(0) is None
    assert format_rfc3339(2**62) is None


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_color_is_used_only_on_a_terminal_without_no_color(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    assert should_use_color(FakeTerminal())
    assert not should_use_color(io.StringIO())
    monkeypatch.setenv("COLUMNS", "97")
    assert (render.get_terminal_width(FakeTerminal()), render.get_terminal_width(io.StringIO())) == (97, None)
    monkeypatch.setenv("TERM", "dumb")
    assert not should_use_color(FakeTerminal())
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", "1")
    assert not should_use_color(FakeTerminal())
