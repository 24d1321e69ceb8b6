"""Runs the programs in docs/tuning.md in virtual time, and checks the conclusions that the page draws from them."""

from __future__ import annotations

import re
from dataclasses import fields

import pytest
from pages import assert_output_matches, find_code_blocks, parse_session, read_page

from gossiper import GossipConfig
from gossiper.metrics import TEXTS

PAGE = "tuning.md"
#: The source and the documented output of each program, by the command that runs it.
PROGRAMS = {
    command: (source, output)
    for source, session in zip(find_code_blocks(PAGE), find_code_blocks(PAGE, "console"), strict=True)
    for command, output in parse_session(session)
}


@pytest.mark.parametrize("command", PROGRAMS)
def test_program_prints_the_documented_output(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    source, output = PROGRAMS[command]
    exec(source, {})
    assert_output_matches(output, capsys.readouterr().out, exact=True)


def test_detection_times_support_the_advice() -> None:
    rows = re.findall(r"crash +(\S+) s +silence +(\S+) s", PROGRAMS["python detection.py"][1])
    default, long_pause, high_phi, short_interval, fast, _ = [(float(crash), float(silence)) for crash, silence in rows]
    assert long_pause[0] == default[0]
    assert long_pause[1] > 15
    assert high_phi == pytest.approx(default, abs=0.5)
    assert short_interval[0] < default[0] / 2
    assert fast[1] < short_interval[1] / 2


def test_recipes_avoid_the_false_positives() -> None:
    counts = re.findall(r"(\d+) marked down", PROGRAMS["python false_positives.py"][1])
    assert [count != "0" for count in counts] == [True, False, False, True, False]


def test_documented_settings_defaults_and_metrics_exist() -> None:
    text = read_page(PAGE)
    defaults = {field.name: field.default for field in fields(GossipConfig)}
    rows = re.findall(r"(?m)^\| `(\w+)` \| (?:`(.*?)`)?", text.partition("## All settings")[2])
    assert rows
    for name, default in rows:
        assert defaults[name] == (eval(default) if default else None), name
    assert set(re.findall(r"gossiper_\w+", text)) <= {name.partition("{")[0] for name in TEXTS}
