"""Runs the programs in docs/tuning.md in virtual time."""

from __future__ import annotations

import pytest
from pages import assert_output_matches, find_code_blocks, parse_session

pytestmark = pytest.mark.slow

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
