"""Log lines of one kind are written once a minute, and the next one says how many were left out."""

from __future__ import annotations

import json
import logging
from pathlib import Path

import click
import pytest

from peerkit.cli import configure_logging, run_command
from peerkit.logs import LogLimiter, get_logger

logger = logging.getLogger("test")


def test_one_line_per_key_and_interval(caplog: pytest.LogCaptureFixture) -> None:
    now = 1_000.0
    limiter = LogLimiter(lambda: now)
    for key in "aaba":
        limiter.log(logger, logging.WARNING, key, "%s failed", key)
    assert caplog.messages == ["a failed", "b failed"]
    now += 59.5
    assert limiter.acquire("a") is None
    now += 0.5
    limiter.log(logger, logging.WARNING, "a", "%s failed", "a")
    assert caplog.messages[2:] == ["a failed (3 similar messages suppressed)"]
    assert limiter.acquire("b") == 0


def test_memory_and_lines_are_bounded_whatever_keys_peers_invent() -> None:
    now = 0.0
    limiter = LogLimiter(lambda: now, keys_max=10)
    assert [limiter.acquire(number) for number in range(100)] == [0] * 10 + [None] * 90
    now = 60.0
    assert limiter.acquire("another") == 0
    assert len(limiter._last_logged) == 10


def test_no_text_of_others_begins_a_line_or_moves_the_cursor(caplog: pytest.LogCaptureFixture) -> None:
    evil = "x\n2026-01-01 ERROR forged\r\x1b[2J\u202e"
    told = get_logger("test.evil")
    told.warning("%s from %r: %d of %s", evil, "a\nb", 5, ValueError(evil))
    LogLimiter().log(told, logging.WARNING, "key", "peer %s", evil)
    assert all(message.isprintable() for message in caplog.messages)
    assert caplog.messages[0].endswith("\\x202e"), "nothing is left out"
    assert caplog.records[0].msg == "%s from %r: %d of %s", "lines are still grouped by their text"


def test_the_log_is_json_on_demand(capsys: pytest.CaptureFixture[str]) -> None:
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
    failed, ended = map(json.loads, capsys.readouterr().err.splitlines())
    assert (failed["level"], failed["logger"], failed["message"]) == ("error", "test", "a\nb failed")
    assert failed["exception"].endswith("ValueError: no\nsuch thing")
    assert ended["message"] == "/nowhere/node.toml: No such file or directory"
