"""``repair_admin``: repairs that are under way or have ended, limits, and the automatic repair."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import click

from gossiper_tools.nodetool.options import Options, connect, node_command, node_options
from gossiper_tools.nodetool.render import fields_of
from gossiper_tools.nodetool.repair_report import (
    percent,
    repairs_text,
    schedule_content,
    schedule_text,
    short_id,
    summary_text,
    throttle_text,
)
from peerkit.cli import CommandGroup, examples
from peerkit.logs import printable

if TYPE_CHECKING:
    from antientropy.v1.admin_pb2 import RepairInfo

HISTORY_LIMIT_DEFAULT: Final = 20
#: The node lists no more.
HISTORY_LIMIT_MAX: Final = 1_000
_UNITS: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?) ?(?:([kmgt])(?:i?b)?|b)?", re.IGNORECASE)
_NO_LIMIT: Final = ("0", "none", "unlimited")


@click.group(
    "repair_admin",
    cls=CommandGroup,
    options_metavar="[OPTIONS]",
    epilog=examples(
        "nodetool repair_admin list",
        "nodetool repair_admin cancel 47249135",
        "nodetool repair_admin cancel --all",
        "nodetool repair_admin summarize kv",
        "nodetool repair_admin throttle --bytes-per-second 16MiB",
        "nodetool help repair_admin throttle",
    ),
)
@node_options
def repair_admin() -> None:
    """List, cancel, throttle and schedule repairs.

    Repairs are named by their repair id or by the beginning of it. Only the node that coordinates a repair knows it.
    """


def _show_repairs(options: Options, repairs: Sequence[RepairInfo], now: float) -> None:
    options.show({"repairs": [fields_of(repair) for repair in repairs]}, repairs_text(repairs, now))


@node_command(
    "nodetool repair_admin list",
    "nodetool repair_admin list --output json | jq '.repairs[].progress_ratio'",
    group=repair_admin,
    name="list",
)
@click.option("-a", "--all", "ended_too", is_flag=True, help="Also the last repairs that have ended.")
def list_command(options: Options, *, ended_too: bool) -> None:
    """List repairs that are under way."""
    with connect(options) as node:
        answer = node.ask_repair("ListRepairs")
        repairs = list(answer.repairs)
        if ended_too:
            repairs += node.ask_repair("ListHistory", limit=HISTORY_LIMIT_DEFAULT).repairs
    _show_repairs(options, repairs, answer.now)


@node_command(
    "nodetool repair_admin history", "nodetool repair_admin history --limit 100 --output json", group=repair_admin
)
@click.option(
    "--limit",
    type=click.IntRange(1, HISTORY_LIMIT_MAX),
    default=HISTORY_LIMIT_DEFAULT,
    metavar="N",
    help=f"How many.  [default: {HISTORY_LIMIT_DEFAULT}]",
)
def history(options: Options, *, limit: int) -> None:
    """List repairs that have ended, the last one first."""
    with connect(options) as node:
        answer = node.ask_repair("ListHistory", limit=limit)
    _show_repairs(options, answer.repairs, answer.now)


@node_command("nodetool repair_admin cancel 47249135", "nodetool repair_admin cancel --all", group=repair_admin)
@click.argument("repair_id", required=False, default="")
@click.option("-s", "--session", "named", default="", metavar="ID", help="As the argument, in Cassandra's way.")
@click.option("-a", "--all", "everything", is_flag=True, help="All that are under way.")
@click.option("-f", "--force", is_flag=True, hidden=True, expose_value=False)
def cancel(options: Options, *, repair_id: str, named: str, everything: bool) -> None:
    """End a repair, or all. Rows that were moved stay, and the next repair finds only what still differs."""
    asked = repair_id or named
    if bool(asked) == everything or (repair_id and named):
        raise click.UsageError("name one repair, or give --all", click.get_current_context())
    with connect(options) as node:
        cancelled = node.ask_repair("CancelRepairs", repair_id=asked, all=not asked).cancelled
    lines = [
        f"Cancelled {short_id(ended)} ({printable(ended.keyspace)}, at {percent(ended.progress)})"
        for ended in cancelled
    ]
    options.show({"cancelled": [fields_of(ended) for ended in cancelled]}, "\n".join(lines) or "no sessions")


@node_command(
    "nodetool repair_admin summarize",
    "nodetool repair_admin summarize kv --output json | jq '.ranges[].stalled'",
    group=repair_admin,
)
@click.argument("keyspace", default="")
@click.option("-v", "--verbose", "everything", is_flag=True, help="All ranges, however many there are.")
def summarize(options: Options, *, keyspace: str, everything: bool) -> None:
    """Show when each range was last repaired, and is due.

    Only repairs with all replicas of the range count.
    """
    with connect(options) as node:
        answer = node.ask_repair("SummarizeRepairs", keyspace=keyspace)
    options.show(
        {"ranges": [fields_of(part) for part in answer.ranges]},
        summary_text(answer.ranges, answer.now, everything=everything),
    )


def _size(text: str) -> float:
    if text.lower() in _NO_LIMIT:
        return 0.0
    match = _SIZE.fullmatch(text)
    if match is None or not float(match[1]):
        raise click.BadParameter(f"{text!r} is not a number of bytes such as 500000, 512KiB or 16MiB, nor 'none'")
    return float(match[1]) * _UNITS[(match[2] or "").lower()]


@node_command(
    "nodetool repair_admin throttle",
    "nodetool repair_admin throttle --bytes-per-second 16MiB",
    "nodetool repair_admin throttle --bytes-per-second none",
    group=repair_admin,
)
@click.option("--bytes-per-second", type=_size, metavar="SIZE|none", help="What repair may send and receive.")
def throttle(options: Options, *, bytes_per_second: float | None) -> None:
    """Show or set how fast repair may go on this node.

    A limit holds at once, and until the node is restarted.
    """
    with connect(options) as node:
        if bytes_per_second is None:
            limits = node.ask_repair("GetThrottle").throttle
        else:
            limits = node.ask_repair("SetThrottle", bytes_per_second=bytes_per_second).throttle
    options.show(fields_of(limits) | {"bytes_per_second": limits.bytes_per_second or None}, throttle_text(limits))


@node_command(
    "nodetool repair_admin schedule",
    "nodetool repair_admin schedule pause",
    "nodetool repair_admin schedule --output json | jq .stalled_count",
    group=repair_admin,
)
@click.argument("action", type=click.Choice(["status", "pause", "resume"]), default="status")
@click.option("-v", "--verbose", "everything", is_flag=True, help="All ranges, however many there are.")
def schedule(options: Options, *, action: str, everything: bool) -> None:
    """Show, pause or resume what the node repairs by itself.

    Pausing begins nothing more; what is under way goes on.
    """
    with connect(options) as node:
        if action == "status":
            planned = node.ask_repair("GetSchedule", service="automatic repair").schedule
        else:
            planned = node.ask_repair("PauseSchedule", service="automatic repair", paused=action == "pause").schedule
    options.show(schedule_content(planned), schedule_text(planned, everything=everything))
