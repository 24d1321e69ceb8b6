"""Shows the progress of a long operation: as a progress bar on a terminal, and as occasional lines otherwise."""

import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Final, TextIO

import click
lazy from rich.console import Console, Group
lazy from rich.live import Live
lazy from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
lazy from rich.text import Text

#: The interval between periodic progress lines, which replace the progress bar when the output is redirected.
PROGRESS_INTERVAL_SECONDS: Final = 10.0
#: The minimum terminal width at which the elapsed time is shown next to the progress bar.
_WIDE_BAR_COLUMNS_MIN: Final = 72


def format_percent(progress: float) -> str:
    """Format progress as a percentage. It is rounded down, so that 100% only appears on completion."""
    fraction = min(max(progress, 0.0), 1.0) if math.isfinite(progress) else 0.0
    return f"{fraction * 100 // 1:.0f}%"


def should_use_color(stream: TextIO) -> bool:
    """Return True if ``stream`` is a terminal that supports color and NO_COLOR (no-color.org) is not set."""
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


class ProgressDisplay:
    """The destination of an operation's progress. Create it with :func:`open_display`."""

    def __init__(
        self,
        write_line: Callable[[str], None],
        update_bar: Callable[[str, float, str, str], None] | None,
        *,
        has_periodic_lines: bool,
    ) -> None:
        self._write_line = write_line
        self._update_bar = update_bar
        self._has_periodic_lines = has_periodic_lines
        self._written_at = time.monotonic()

    def write(self, message: str) -> None:
        """Print a permanent line with the local time in Cassandra's format: ``[2026-01-02 03:04:05,678] message``."""
        self._written_at = time.monotonic()
        now = datetime.now().astimezone()
        self._write_line(f"[{now:%Y-%m-%d %H:%M:%S},{now.microsecond // 1000:03d}] {message}")

    def update(self, phase: str, fraction: float, amounts: str, activity: str) -> None:
        """Show the current progress.

        Args:
            phase: One word for the phase of the operation.
            fraction: The fraction of the work that is done, from 0 to 1.
            amounts: A short text with the counters.
            activity: What the operation is doing or waiting for, or an empty string.
        """
        if self._update_bar is not None:
            self._update_bar(phase, fraction, amounts, activity)
        if self._has_periodic_lines and time.monotonic() - self._written_at >= PROGRESS_INTERVAL_SECONDS:
            self.write(f"Progress: {format_percent(fraction)}, {amounts}{f' ({activity})' if activity else ''}")


@contextmanager
def open_display(*, is_output_data: bool) -> Iterator[ProgressDisplay]:
    """Open the display that suits the output streams. With ``is_output_data``, all progress goes to standard error.

    Yields:
        The display. Its progress bar is erased afterward.
    """

    def echo(line: str) -> None:
        click.echo(line, err=is_output_data)

    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield ProgressDisplay(echo, None, has_periodic_lines=True)
        return
    # NO_COLOR disables color, but not the progress bar.
    console = Console(stderr=True, no_color=not should_use_color(sys.stderr), highlight=False)
    time_columns = [TimeElapsedColumn()] if console.width >= _WIDE_BAR_COLUMNS_MIN else []
    bar = Progress(
        TextColumn("{task.description:<9}", markup=False),
        BarColumn(bar_width=None, complete_style="green", finished_style="green"),
        TextColumn("{task.fields[percent]:>4} {task.fields[amounts]}", markup=False),
        *time_columns,
        console=console,
        expand=True,
    )
    task = bar.add_task("preparing", total=1.0, percent="0%", amounts="")
    # Keep Rich from capturing the lines that are meant for a redirected standard output.
    with Live(bar, console=console, redirect_stdout=False, transient=True, refresh_per_second=10) as live:

        def update_bar(phase: str, fraction: float, amounts: str, activity: str) -> None:
            bar.update(task, completed=fraction, description=phase, percent=format_percent(fraction), amounts=amounts)
            live.update(Group(bar, Text(activity, style="dim", no_wrap=True, overflow="ellipsis")))

        is_redirected = not is_output_data and not sys.stdout.isatty()
        write_line = echo if is_redirected else lambda line: console.print(line, markup=False)
        yield ProgressDisplay(write_line, update_bar, has_periodic_lines=is_redirected)
