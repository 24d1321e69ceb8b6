"""``repair``: have the node compare its replica with the others and move exactly the rows that differ.

The repair is shown while it runs: stamped lines, and a bar on a terminal. A thread takes the updates from the call, so
that the main thread can be interrupted, and notices a node that has fallen silent.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, TextIO

import click

from gossiper_tools.nodetool.errors import (
    ExitStatus,
    InterruptedCommandError,
    NodetoolError,
    UnreachableError,
    UnwrittenError,
)
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import byte_size, colour_wanted, one_line
from gossiper_tools.nodetool.repair_report import FINAL, ID_LENGTH, TOKEN_MAX, percent, state_of, tell_outcome
from peerkit.cli import seconds

if TYPE_CHECKING:
    from rich.console import Console

    from antientropy.v1.admin_pb2 import RepairUpdate
    from gossiper_tools.nodetool.connection import Node, UpdateStream

#: A repair of everything; the repair timeout of Cassandra's automatic repair.
REPAIR_TIMEOUT_SECONDS_DEFAULT: Final = 3 * 3600.0


def token(text: str) -> int:
    """A token in decimal or hexadecimal.

    Raises:
        click.BadParameter: it is none.
    """
    try:
        number = int(text, 0)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a decimal number, nor 0x and hexadecimal digits") from None
    if not 0 <= number <= TOKEN_MAX:
        raise click.BadParameter(f"{text} is not within 0 to {TOKEN_MAX}")
    return number


def mode_of(*, preview: bool, validate: bool, pull: bool, exit_code: bool) -> str:
    """The one thing to do: repair, preview, validate or pull.

    Raises:
        click.UsageError: two things were asked for, or what belongs to another.
    """
    chosen = [name for name, given in (("preview", preview), ("validate", validate), ("pull", pull)) if given]
    if len(chosen) > 1:
        raise _usage(f"--{chosen[0]} and --{chosen[1]} exclude one another")
    mode = chosen[0] if chosen else "repair"
    if exit_code and mode not in {"preview", "validate"}:
        raise _usage("--exit-code needs --preview or --validate")
    return mode


def check_replicas(*, primary_only: bool, hosts: tuple[str, ...], datacenters: tuple[str, ...], local: bool) -> None:
    """Check that the flags that choose replicas go together.

    Raises:
        click.UsageError: they do not.
    """
    if hosts and (datacenters or local):
        raise _usage("-hosts names replicas and -dc, -local choose them by data centre; give one of these only")
    if datacenters and local:
        raise _usage("-local is the node's own data centre and -dc names one; give one of these only")
    if primary_only and (hosts or datacenters):
        raise _usage("-pr repairs each range once if all nodes do it with all replicas; leave -hosts and -dc out")


def range_of(start: int | None, end: int | None) -> tuple[int, int] | None:
    """First and last token; None stands for all that the node holds.

    Raises:
        click.UsageError: the range is empty.
    """
    if start is None and end is None:
        return None
    first, last = start or 0, TOKEN_MAX if end is None else end
    if first > last:
        raise _usage("--start-token is greater than --end-token")
    return first, last


def _usage(message: str) -> click.UsageError:
    return click.UsageError(message, click.get_current_context())


#: Updates that wait to be shown; a node that reports faster than a terminal draws is slowed down.
UPDATES_WAITING_MAX: Final = 1024
#: Lines are for logs: when only numbers change, one in this time says them.
QUIET_SECONDS_MAX: Final = 10.0
#: A terminal with fewer columns has room for less beside the bar.
_BAR_COLUMNS_MIN: Final = 72
_Show = Callable[["RepairUpdate"], None]


def stamped(message: str, moment: datetime) -> str:
    """A line of progress as Cassandra writes it: ``[2026-01-02 03:04:05,678] message``, in local time."""
    local = moment.astimezone()
    return f"[{local:%Y-%m-%d %H:%M:%S},{local.microsecond // 1000:03d}] {message}"


def moved_text(update: RepairUpdate) -> str:
    """Rows that have moved, and of how many where that is known."""
    moved = update.statistics.rows_moved
    if update.rows_to_move > moved:
        return f"{moved:,} of {update.rows_to_move:,} rows"
    return f"{moved:,} row{'s' * (moved != 1)}"


def _travelled(update: RepairUpdate) -> str:
    return byte_size(update.statistics.find_bytes + update.statistics.move_bytes)


def follow(node: Node, stream: UpdateStream, options: Options) -> RepairUpdate:
    """Show a repair until it ends; returns its last update.

    Raises:
        NodetoolError: the call failed, ended without a result, or the node fell silent.
        InterruptedCommandError: Ctrl-C. The repair was ended.
        BrokenPipeError: nobody reads the output any more. The repair was ended, and the message is written.
        UnwrittenError: the output cannot be written. The repair was ended.
    """
    last: RepairUpdate | None = None
    try:
        with _display(options) as show:
            for update in _updates(node, stream):
                last = update
                show(update)
    except KeyboardInterrupt:
        raise InterruptedCommandError(_aftermath(last)) from None
    except BrokenPipeError:
        # Standard error may have gone with the output.
        with suppress(OSError):
            click.echo(f"nodetool: nobody reads the output any more: {_aftermath(last)}", err=True)
        raise
    except OSError as error:
        raise UnwrittenError(error, _aftermath(last)) from None
    finally:
        stream.cancel()
    if last is None or state_of(last) not in FINAL:
        raise NodetoolError(f"{node.address} ended the repair without saying its outcome")
    return last


def _updates(node: Node, stream: UpdateStream) -> Iterator[RepairUpdate]:
    """The updates of a repair, taken by a thread."""
    waiting: queue.Queue[RepairUpdate | Exception | None] = queue.Queue(UPDATES_WAITING_MAX)

    def read() -> None:
        try:
            for update in stream:
                waiting.put(update)
            waiting.put(None)
        except Exception as error:  # noqa: BLE001 - handed to the main thread, which raises it
            waiting.put(error)

    threading.Thread(target=read, name="repair-updates", daemon=True).start()
    repair_id = ""
    while True:
        try:
            update = waiting.get(timeout=node.timeout_seconds)
        except queue.Empty:
            # Comparing a large replica may be silent for long; a node that does not answer anything is gone.
            if node.is_answering():
                continue
            raise UnreachableError(f"{node.address} fell silent; {_later(repair_id)}") from None
        if update is None:
            return
        if isinstance(update, Exception):
            try:
                node.raise_for_repair(update)
            except UnreachableError as failure:
                if not repair_id:
                    raise
                raise UnreachableError(f"{failure.message}; {_later(repair_id)}") from None
        else:
            repair_id = update.repair_id
            yield update


def _later(repair_id: str) -> str:
    which = f" {one_line(repair_id)[:ID_LENGTH]}" if repair_id else ""
    return f"the outcome of repair{which} is not known, see 'nodetool repair_admin history' when the node answers"


def _aftermath(last: RepairUpdate | None) -> str:
    """The outcome of a repair that is no longer followed, for people."""
    if last is not None and state_of(last) in FINAL:
        return f"the repair had already ended: {state_of(last)}"
    done = f" at {percent(last.progress)}" if last is not None and last.progress > 0 else ""
    return (
        f"the repair was cancelled{done}; rows that were moved stay, and the same command again finds only what still "
        "differs"
    )


class _Lines:
    """Writes updates as stamped lines; the same words twice in a row are written once."""

    def __init__(self, write: Callable[[str], None], *, numbers: bool) -> None:
        self._write = write
        self._numbers = numbers
        self._shown = ""
        self._percent = "0%"
        self._shown_at = time.monotonic()

    def __call__(self, update: RepairUpdate) -> None:
        # The error that ends the command says why it did not do all.
        message = "" if state_of(update) in FINAL - {"completed"} else one_line(update.message)
        share = percent(update.progress)
        if message and message != self._shown:
            self._shown = message
            if share != self._percent and state_of(update) not in FINAL:
                message = f"{message} (progress: {share})"
        elif self._numbers and not message and time.monotonic() - self._shown_at >= QUIET_SECONDS_MAX:
            message = f"Progress: {share}, {moved_text(update)} moved, {_travelled(update)}"
        else:
            return
        self._percent = share
        self._shown_at = time.monotonic()
        self._write(stamped(message, datetime.now(tz=UTC)))


def _to(stream: TextIO) -> Callable[[str], None]:
    return lambda line: click.echo(line, file=stream)


@contextmanager
def _display(options: Options) -> Iterator[_Show]:
    """Lines, and below them a bar on a terminal; with ``--output json`` standard output stays free for the result."""
    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield _Lines(_to(sys.stderr if options.json else sys.stdout), numbers=True)
        return
    from rich.console import Console  # noqa: PLC0415 - only here, and slow to import

    # NO_COLOR forbids colour, not movement.
    console = Console(stderr=True, no_color=not colour_wanted(sys.stderr), highlight=False)
    piped = not options.json and not sys.stdout.isatty()
    # A terminal has the lines above the bar; a piped standard output has them in the pipe instead.
    write = _to(sys.stdout) if piped else lambda line: console.print(line, markup=False)
    lines = _Lines(write, numbers=piped)
    with _progress_bar(console) as bar:

        def show(update: RepairUpdate) -> None:
            lines(update)
            bar(update)

        yield show


@contextmanager
def _progress_bar(console: Console) -> Iterator[_Show]:
    """Shows updates as a bar at the bottom of a terminal."""
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn  # noqa: PLC0415 - only here, slow

    is_wide = console.width >= _BAR_COLUMNS_MIN
    texts = ["{task.fields[share]:>4}", "{task.fields[moved]}", *["{task.fields[size]}"] * is_wide]
    columns = (
        TextColumn("{task.description:<9}", markup=False),
        BarColumn(bar_width=None, complete_style="green", finished_style="green"),
        *(TextColumn(text, markup=False) for text in texts),
        *[TimeElapsedColumn()] * is_wide,
    )
    # The lines that may go to a piped standard output must not be drawn above the bar instead.
    with Progress(*columns, console=console, redirect_stdout=False, expand=True, transient=True) as progress:
        task = progress.add_task("preparing", total=1.0, share="0%", moved="", size="")

        def show(update: RepairUpdate) -> None:
            progress.update(
                task,
                completed=update.progress,
                description=state_of(update),
                share=percent(update.progress),
                moved=moved_text(update),
                size=_travelled(update),
            )

        yield show


def _own_datacenter(node: Node) -> str:
    datacenter: str = node.ask("GetNodeInfo").datacenter
    if not datacenter:
        raise NodetoolError("the node does not say its data centre; name it with -dc", ExitStatus.USAGE)
    return datacenter


@node_command(
    "nodetool repair",
    "nodetool repair --preview                # what would move, to the row",
    "nodetool repair --validate --exit-code   # 3 if the replicas differ",
    "nodetool repair -pr                      # on every node: each range once",
    "nodetool repair kv -hosts 10.0.0.2 -hosts 10.0.0.3:7000",
    "nodetool repair -st 0x0000000000000000 -et 0x00ffffffffffffff",
    "nodetool repair --output json | jq .rows_moved",
)
@click.argument("keyspace", default="")
@click.option(
    "-pr",
    "--partitioner-range",
    "primary_only",
    is_flag=True,
    help="Only ranges for which this node is the first replica.",
)
@click.option("-st", "--start-token", type=token, metavar="TOKEN", help="First token of the range, inclusive.")
@click.option("-et", "--end-token", type=token, metavar="TOKEN", help="Last token of the range, inclusive.")
@click.option(
    "-hosts",
    "--in-hosts",
    "hosts",
    multiple=True,
    metavar="HOST[:PORT]",
    help="Only replicas at this host, and the node itself; may be given again.  [default: all]",
)
@click.option(
    "-dc",
    "--in-dc",
    "datacenters",
    multiple=True,
    metavar="NAME",
    help="Only replicas of this data centre; may be given again.",
)
@click.option("-local", "--in-local-dc", "local", is_flag=True, help="Only replicas of the node's data centre.")
@click.option("-full", "--full", is_flag=True, help="Have every replica build its hashes anew first.")
@click.option(
    "-prv", "--preview", is_flag=True, help="Move nothing; show the rows and bytes that would move, and keys."
)
@click.option("-vd", "--validate", is_flag=True, help="Move nothing; only say whether the replicas are equal.")
@click.option("-pl", "--pull", is_flag=True, help="Fetch rows to this node, send it none.")
@click.option("-force", "--force", is_flag=True, help="Exit with 0, not 4, although some replicas are down.")
@click.option("-tr", "--trace", is_flag=True, help="Show every request with its bytes and its time.")
@click.option("--exit-code", is_flag=True, help="Exit with 3 if a preview or validation found that replicas differ.")
@click.option(
    "--session-timeout",
    "repair_timeout_seconds",
    type=seconds,
    default=REPAIR_TIMEOUT_SECONDS_DEFAULT,
    metavar="SECONDS",
    help=f"End the repair after this time.  [default: {REPAIR_TIMEOUT_SECONDS_DEFAULT:g}]",
)
def repair(
    options: Options,
    *,
    keyspace: str,
    primary_only: bool,
    start_token: int | None,
    end_token: int | None,
    hosts: tuple[str, ...],
    datacenters: tuple[str, ...],
    local: bool,
    full: bool,
    preview: bool,
    validate: bool,
    pull: bool,
    force: bool,
    trace: bool,
    exit_code: bool,
    repair_timeout_seconds: float,
) -> None:
    """Make the replicas of a keyspace equal.

    The node that is asked coordinates it. Finds exactly the rows that differ and moves each once. Shows what happens
    in stamped lines, on a terminal with a bar below them, and then a summary. Ctrl-C ends the repair. Rows that were
    moved stay, so the same command again finds only what still differs. Exits with 4 if only a part could be
    repaired.
    """
    mode = mode_of(preview=preview, validate=validate, pull=pull, exit_code=exit_code)
    check_replicas(primary_only=primary_only, hosts=hosts, datacenters=datacenters, local=local)
    token_range = range_of(start_token, end_token)
    with connect(options) as node:
        updates = node.start_repair(
            repair_timeout_seconds,
            keyspace=keyspace,
            token_range=token_range,
            primary_only=primary_only,
            peers=hosts,
            datacenters=(_own_datacenter(node),) if local else datacenters,
            mode="preview" if mode == "validate" else mode,
            full=full,
            force=force,
            trace=trace,
        )
        update = follow(node, updates, options)
    tell_outcome(update, mode, options, exit_code=exit_code)
