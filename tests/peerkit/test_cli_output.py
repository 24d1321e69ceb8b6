"""The output functions that all commands share."""

import json
import math
import sys
from collections.abc import Iterator
from types import MappingProxyType
from unittest.mock import patch

import pytest

from peerkit.cli import SCHEMA_VERSION, format_json_line, print_lines

LINES = [f"line {number}" if number % 10 else "" for number in range(10_000)]


@pytest.mark.parametrize("count", [0, 1, len(LINES)])
def test_lines_share_writes_and_are_printed_before_an_error(capsys: pytest.CaptureFixture[str], count: int) -> None:
    def generate() -> Iterator[str]:
        yield from LINES[:count]
        raise TimeoutError

    with patch.object(sys.stdout, "flush", wraps=sys.stdout.flush) as flush, pytest.raises(TimeoutError):
        print_lines(generate())
    assert capsys.readouterr().out == "".join(f"{line}\n" for line in LINES[:count])
    assert flush.call_count < 20


def test_terminal_shows_each_line_before_the_next_is_fetched(capsys: pytest.CaptureFixture[str]) -> None:
    def generate() -> Iterator[str]:
        for line in LINES[:3]:
            yield line
            assert capsys.readouterr().out == f"{line}\n"

    with patch.object(sys.stdout, "isatty", return_value=True):
        print_lines(generate())


def test_closed_pipe_ends_the_output_at_the_first_write() -> None:
    lines = iter(LINES)
    with patch("click.echo", side_effect=BrokenPipeError) as echo, pytest.raises(BrokenPipeError):
        print_lines(lines)
    assert echo.call_count == 1
    assert list(lines)


@pytest.mark.parametrize(
    ("value", "expected"), [((1.5, math.nan, -math.inf), [1.5, None, None]), (MappingProxyType({"é": 1}), {"é": 1})]
)
def test_json_line_is_valid_for_any_number_and_mapping(value: object, expected: object) -> None:
    assert format_json_line({"value": value}) == json.dumps({"schema_version": SCHEMA_VERSION, "value": expected})
