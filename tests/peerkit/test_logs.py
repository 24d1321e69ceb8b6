"""Tests for log rate limiting, the escaping of untrusted text, and JSON output."""

import io
import json
import logging
from pathlib import Path
from unittest.mock import patch

import click
import pytest

from peerkit.cli import configure_logging, run_command
from peerkit.logs import LogLimiter, get_logger

logger = logging.getLogger("test")


def test_limiter_logs_one_line_per_key_and_interval(caplog: pytest.LogCaptureFixture) -> None:
    now = 1_000.0
    limiter = LogLimiter(lambda: now)
    for key in "aaba":
        limiter.log(logger, logging.WARNING, key, "%s failed", key)
    assert caplog.messages == ["a failed", "b failed"]
    now += 59.5
    assert limiter.acquire("a") is None
    now += 0.5
    limiter.log(logger, logging.WARNING, "a", "%s failed", "a")
    (summary,) = caplog.messages[2:]
    assert summary.startswith("a failed (3 ")
    assert "suppressed" in summary
    assert limiter.acquire("b") == 0


def test_limiter_bounds_memory_and_output_for_many_distinct_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peerkit.logs.LOG_KEYS_MAX", 10)
    now = 0.0
    limiter = LogLimiter(lambda: now)
    assert [limiter.acquire(number) for number in range(100)] == [0] * 10 + [None] * 90
    now = 60.0
    assert limiter.acquire("another") == 0
    assert len(limiter._last_logged) == 10


def test_limiter_does_not_grow_while_peers_come_and_go() -> None:
    now = 0.0
    limiter = LogLimiter(lambda: now)
    for peer in range(100):
        now += 60.0
        assert [limiter.acquire(peer), limiter.acquire(peer)] == [0, None]
    assert len(limiter._last_logged) <= 10


def test_control_characters_in_log_arguments_are_escaped(caplog: pytest.LogCaptureFixture) -> None:
    hostile_text = "x\n2026-01-01 ERROR forged\r\x1b[2J\u202e"
    escaping_logger = get_logger("test.evil")
    escaping_logger.warning("%s from %r: %d of %s", hostile_text, "a\nb", 5, ValueError(hostile_text))
    LogLimiter().log(escaping_logger, logging.WARNING, "key", "peer %s", hostile_text)
    assert all(message.isprintable() for message in caplog.messages)
    assert caplog.messages[0].endswith("\\x202e"), "the text should be escaped rather than truncated"
    assert caplog.records[0].msg == "%s from %r: %d of %s", "the record should keep its original format string"


def test_json_format_writes_one_object_per_record(capsys: pytest.CaptureFixture[str]) -> None:
    handlers, level = logging.root.handlers[:], logging.root.level
    try:
        configure_logging("info", "json")
        try:
            raise ValueError("no\nsuch thing")
        except ValueError:
            logger.exception("%s failed", "a\nb")
        assert run_command(click.Command("node", callback=Path("/nowhere/node.toml").read_text), "node", []) == 1
    finally:
        logging.root.handlers[:] = handlers
        logging.root.setLevel(level)
    exception_record, exit_record = map(json.loads, capsys.readouterr().err.splitlines())
    assert (exception_record["level"], exception_record["logger"], exception_record["message"]) == (
        "error",
        "test",
        "a\nb failed",
    )
    assert exception_record["exception"].endswith("ValueError: no\nsuch thing")
    assert exit_record["message"] == "/nowhere/node.toml: No such file or directory"


def test_error_message_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    @click.command()
    def fail() -> None:
        raise click.ClickException("a\x1b[2J\rb")

    assert run_command(fail, "node", []) == 1
    assert capsys.readouterr().err == "node: a\\x1b[2J\\x0db\n"


def test_error_message_of_a_command_with_a_log_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    @click.command()
    def fail() -> None:
        configure_logging(logging.getLevelName(logging.root.level), "text")
        raise click.ClickException("a\nb")

    with patch.object(logging.root, "handlers", []):
        assert run_command(fail, "node", []) == 1
    assert capsys.readouterr().err == "node: a\\x0ab\n"


def build_hostile_error(place: str) -> Exception:
    text, error = "x\nFORGED\r\x1b[2J\u2028FORGED", ValueError("harmless")
    if place == "note":
        error.add_note(f"FORGED{text}")
    elif place in {"__cause__", "__context__"}:
        setattr(error, place, OSError(text))
    elif place == "group":
        return ExceptionGroup(text, [error, ExceptionGroup("inner", [build_hostile_error("__cause__")])])
    else:
        return SyntaxError(text, (text, 1, 1, text)) if place == "syntax" else ValueError(text)
    return error


@pytest.mark.parametrize("place", ["message", "note", "__cause__", "__context__", "group", "syntax"])
def test_exception_cannot_forge_a_line(place: str, caplog: pytest.LogCaptureFixture) -> None:
    error = build_hostile_error(place)
    try:
        raise error
    except type(error):
        get_logger("test.evil").exception("failed")
    lines = caplog.text.split("\n")
    assert all(line.isprintable() and not line.lstrip(" |+").startswith("FORGED") for line in lines)
    assert "FORGED" in caplog.text
    assert any(line.endswith("raise error") for line in lines)
    assert caplog.records[0].exc_info == (type(error), error, error.__traceback__), "error trackers need the original"


def test_harmless_exception_is_left_to_the_formatter() -> None:
    class Formatter(logging.Formatter):
        def formatException(self, _: object) -> str:  # noqa: N802 - overrides the standard method
            return "redacted"

    handler = logging.StreamHandler(stream := io.StringIO())
    handler.setFormatter(Formatter())
    with patch.object(logger, "handlers", [handler]):
        get_logger(logger.name).error("failed", exc_info=ValueError("harmless"))
    assert stream.getvalue() == "failed\nredacted\n"
