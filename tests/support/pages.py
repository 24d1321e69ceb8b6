"""Test helpers that read the project's Markdown pages and their code blocks."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def read_page(name: str) -> str:
    """Return the text of the page ``name``, which is in ``docs`` or in the repository root.

    A name such as ``deployment.md#Docker`` selects the section with that second-level heading.
    """
    file, _, heading = name.partition("#")
    path = ROOT / "docs" / file
    text = (path if path.exists() else ROOT / file).read_text()
    return text.split(f"\n## {heading}\n")[1].partition("\n## ")[0] if heading else text


def find_code_blocks(name: str, language: str = "python") -> list[str]:
    """Return the code blocks of the page ``name`` that are written in ``language``."""
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", read_page(name))


def find_example(name: str, with_text: str) -> str:
    """Return the only Python code block of the page ``name`` that contains ``with_text``."""
    (match,) = (block for block in find_code_blocks(name) if with_text in block)
    return match


def parse_session(block: str) -> list[tuple[str, str]]:
    """Return each command of a ``console`` block, without its ``$`` prompt, and the output that follows it."""
    assert block.startswith("$ "), f"a console block must start with a prompt: {block[:60]!r}"
    parts = [part.replace("\\\n", "").partition("\n") for part in re.split(r"(?m)^\$ ", block)[1:]]
    return [(command.strip(), output) for command, _, output in parts]


def find_files(page: str) -> dict[str, str]:
    """Return the Python blocks of ``page`` that follow a comment ``<!-- file: NAME -->``, by that name."""
    return dict(re.findall(r"(?s)<!-- file: (\S+) -->\n```python\n(.*?)```", read_page(page)))


def find_sessions(page: str) -> list[tuple[str, str]]:
    """Return all commands in the ``console`` blocks of ``page``, each with its documented output."""
    return [step for block in find_code_blocks(page, "console") for step in parse_session(block)]


def find_commands(page: str) -> list[str]:
    """Return the commands in the ``sh`` blocks of ``page``, which show no output, without their comments."""
    return [line.partition(" #")[0].strip() for line in "".join(find_code_blocks(page, "sh")).splitlines()]


_IDENTIFIER = re.compile(r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|\b[0-9a-f]{8,}\b")
#: Addresses, times and other numbers, together with units that scale with the number.
_NUMBER = re.compile(r"\d(?:[\d.,:]*\d)?(?: ?(?:m?s|[kKM]i?B|B)\b)?")


def assert_output_matches(documented: str, actual: str, *, exact: bool = False) -> None:
    """Assert that a page shows the output that a command really printed.

    A documented line that consists of ``...`` stands for any number of lines, and ``=...`` for any value. Blank lines
    and the width of spaces are ignored. Unless ``exact`` is set, numbers and hexadecimal identifiers may differ too.
    """

    def normalize(text: str) -> list[str]:
        lines = (text if exact else _NUMBER.sub("#", _IDENTIFIER.sub("0", text))).splitlines()
        return [" ".join(line.split()) + "\n" for line in lines if line.strip()]

    def escape(line: str) -> str:
        return re.escape(line).replace(re.escape("=..."), r"=\S+")

    pattern = "".join(r"(?:.*\n)*?" if line == "...\n" else escape(line) for line in normalize(documented))
    assert re.fullmatch(pattern, "".join(normalize(actual))), f"the page shows:\n{documented}\nthe output is:\n{actual}"
