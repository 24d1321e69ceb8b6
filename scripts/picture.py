"""Renders the output of the commands in ``docs/tables.md`` as ``docs/tables.svg``: ``python -m scripts.picture``."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
import tempfile
from contextlib import suppress
from io import StringIO
from pathlib import Path
from typing import Final

from rich._export_format import CONSOLE_SVG_FORMAT
from rich.console import Console
from rich.text import Text

DOCS: Final = Path(__file__).resolve().parent.parent / "docs"
#: Rich's SVG template without its web fonts, which a browser would load from another site.
SVG_FORMAT: Final = re.sub(r"@font-face \{\{.*?\}\}", "", CONSOLE_SVG_FORMAT, flags=re.DOTALL)


def read_commands() -> list[str]:
    """Return the commands in ``docs/tables.md``, excluding the installation step."""
    blocks = re.findall(r"```console\n(.*?)```", (DOCS / "tables.md").read_text(), re.DOTALL)
    return [line for block in blocks for line in block.splitlines() if not line.startswith("pip ")]


def run(directory: Path) -> list[tuple[str, str]]:
    """Run the page's commands in one shell on an 80-column terminal, and return each command with its output.

    ``directory`` is the working directory. It is either empty or contains programs that override the installed ones.
    """
    (directory / "examples").symlink_to(DOCS.parent / "examples")
    lines = read_commands()
    path = f"{directory}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    master_fd, terminal_fd = pty.openpty()
    shell = subprocess.Popen(
        ["sh", "-c", "\n".join(f"printf '\\0'\n{line}" for line in lines)],
        cwd=directory,
        env={**os.environ, "PATH": path, "COLUMNS": "80", "TERM": "dumb"},  # A dumb terminal gets no progress bar.
        stdin=subprocess.DEVNULL,
        stdout=terminal_fd,
        stderr=terminal_fd,
    )
    os.close(terminal_fd)
    output = b""
    with suppress(OSError), shell:  # Reading fails once the shell has exited.
        while chunk := os.read(master_fd, 1 << 16):
            output += chunk
    os.close(master_fd)
    return list(zip(lines, output.decode().replace("\r\n", "\n").split("\0")[1:], strict=True))


def main() -> int:
    """Run the commands and write the SVG file."""
    console = Console(record=True, width=80, file=StringIO(), highlight=False)
    with tempfile.TemporaryDirectory() as directory:
        for command, output in run(Path(directory)):
            # Skip the command that prints the SQL of a repair, which is too wide for the image.
            if command.startswith("antientropy") and not command.endswith("--source A"):
                console.print(Text(f"$ {command}", "bold"))
                console.print(Text.from_ansi(output))
    console.save_svg(str(DOCS / "tables.svg"), title="antientropy", code_format=SVG_FORMAT)
    return 0


if __name__ == "__main__":
    sys.exit(main())
