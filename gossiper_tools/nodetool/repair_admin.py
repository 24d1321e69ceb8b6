"""The ``repair_admin`` commands, which manage active and past repairs, the throttle and the repair schedule."""

import re
from collections.abc import Sequence
from typing import Final

import click

from gossiper_tools.nodetool.cassandra import NodetoolGroup
from gossiper_tools.nodetool.options import Options, connect, implied_flag, node_command, node_options
from gossiper_tools.nodetool.render import format_bytes, format_fields, message_to_dict
from gossiper_tools.nodetool.repair_report import (
    format_pause,
    format_range_summaries,
    format_repairs,
    format_schedule,
    format_short_id,
    repair_info_to_json,
    schedule_to_json,
)
from gossiper_tools.progress import format_percent
from peerkit.cli import format_examples
from peerkit.logs import escape_unprintable
lazy from antientropy.v1.admin_pb2 import RepairInfo

HISTORY_LIMIT_DEFAULT: Final = 20
#: The maximum number of past repairs that a node returns.
HISTORY_LIMIT_MAX: Final = 1_000
_BYTES_PER_UNIT: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_BYTES_PER_MEGABIT: Final = 125_000
#: The highest limit that Cassandra can parse.
_MEGABITS_MAX: Final = 2**31 - 1
_SIZE_PATTERN: Final = re.compile(r"(\d+(?:\.\d+)?) ?(?:([kmgt])(?:i?b)?|b)?", re.IGNORECASE)
_UNLIMITED_VALUES: Final = ("0", "none", "unlimited")


@click.group(
    "repair_admin",
    cls=NodetoolGroup,
    invoke_without_command=True,
    epilog=format_examples(
        "nodetool repair_admin list",
        "nodetool repair_admin cancel 47249135",
        "nodetool repair_admin cancel --all",
        "nodetool repair_admin summarize kv",
        "nodetool repair_admin throttle --bytes-per-second 16MiB",
        "nodetool help repair_admin throttle",
    ),
)
@node_options
@click.pass_context
def repair_admin(ctx: click.Context) -> None:
    """List, cancel, throttle and schedule repairs.

    A repair is identified by its repair ID or a prefix of it. Its history entry is on the node that started it.
    A node that coordinates a part of a repair lists that part while it runs. The default command is list.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_command)


def _show_repairs(options: Options, repairs: Sequence[RepairInfo], now: float) -> None:
    options.show({"repairs": list(map(repair_info_to_json, repairs))}, format_repairs(repairs, now))


@node_command(
    "nodetool repair_admin list",
    "nodetool repair_admin list --output json | jq '.repairs[].progress_ratio'",
    group=repair_admin,
)
def list_command(options: Options) -> None:
    """List the repairs in progress."""
    with connect(options, keyspace="") as node:
        response = node.call_repair("ListRepairs")
    _show_repairs(options, response.repairs, response.now)


@node_command(
    "nodetool repair_admin history", "nodetool repair_admin history --limit 100 --output json", group=repair_admin
)
@click.option(
    "--limit",
    type=click.IntRange(1, HISTORY_LIMIT_MAX),
    default=HISTORY_LIMIT_DEFAULT,
    metavar="N",
    help=f"Maximum number of repairs to list.  [default: {HISTORY_LIMIT_DEFAULT}]",
)
def history(options: Options, *, limit: int) -> None:
    """List finished repairs, most recent first."""
    with connect(options, keyspace="") as node:
        response = node.call_repair("ListHistory", limit=limit)
    _show_repairs(options, response.repairs, response.now)


@node_command("nodetool repair_admin cancel 47249135", "nodetool repair_admin cancel --all", group=repair_admin)
@click.argument("repair_id", required=False, default="")
@click.option("-a", "--all", "cancel_all", is_flag=True, help="Cancel all repairs in progress.")
@implied_flag("-s", "--session")  # In Cassandra, this precedes the ID.
def cancel(options: Options, *, repair_id: str, cancel_all: bool) -> None:
    """Cancel one repair or all repairs.

    Cancelling a part of a repair cancels the whole repair. Rows that were already streamed are kept, so the next repair
    only handles the rest.
    """  # noqa: DOC501 - This docstring is the --help text.
    if bool(repair_id) == cancel_all:
        raise click.UsageError("specify either one repair ID or --all")
    with connect(options, keyspace="", must_be_unique=True) as node:
        cancelled_repairs = node.call_repair("CancelRepairs", repair_id=repair_id, all=cancel_all).cancelled
    lines = [
        f"Cancelled {format_short_id(repair)} "
        f"({escape_unprintable(repair.keyspace)}, at {format_percent(repair.progress)})"
        for repair in cancelled_repairs
    ]
    options.show(
        {"cancelled": [message_to_dict(repair) for repair in cancelled_repairs]}, "\n".join(lines) or "no repairs"
    )


@node_command(
    "nodetool repair_admin summarize",
    "nodetool repair_admin summarize kv --output json | jq '.ranges[].stalled'",
    group=repair_admin,
)
@click.argument("keyspace", default="")
@click.option("-v", "--verbose", "show_all", is_flag=True, help="Show all ranges instead of a selection.")
def summarize(options: Options, *, keyspace: str, show_all: bool) -> None:
    """Show when each range was last repaired and is next due.

    Only repairs that included all replicas of a range are counted.
    """
    with connect(options, keyspace=keyspace) as node:
        response = node.call_repair("SummarizeRepairs", keyspace=keyspace)
    options.show(
        {"ranges": [message_to_dict(summary) for summary in response.ranges]},
        format_range_summaries(response.ranges, response.now, show_all=show_all),
    )


def _parse_size(text: str) -> float:
    if text.lower() in _UNLIMITED_VALUES:
        return 0.0
    match = _SIZE_PATTERN.fullmatch(text)
    if match is None or not float(match[1]):
        raise click.BadParameter(f"{text!r} is not a valid size; examples: 500000, 512KiB, 16MiB, none")
    return float(match[1]) * _BYTES_PER_UNIT[(match[2] or "").lower()]


@node_command(
    "nodetool repair_admin throttle",
    "nodetool repair_admin throttle --bytes-per-second 16MiB",
    "nodetool repair_admin throttle --bytes-per-second none",
    group=repair_admin,
)
@click.option("--bytes-per-second", type=_parse_size, metavar="SIZE|none", help="Maximum rate of repair traffic.")
def throttle(options: Options, *, bytes_per_second: float | None) -> None:
    """Show or set the node's repair bandwidth limit.

    A new limit takes effect immediately and lasts until the node is restarted.
    """
    with connect(options, keyspace="", must_be_unique=bytes_per_second is not None) as node:
        if bytes_per_second is None:
            limits = node.call_repair("GetThrottle").throttle
        else:
            limits = node.call_repair("SetThrottle", bytes_per_second=bytes_per_second).throttle
    rate = limits.bytes_per_second or None
    (text,) = format_fields({"Bytes per second": format_bytes(rate) if rate else "no limit"})
    options.show(message_to_dict(limits) | {"bytes_per_second": rate}, text)


@node_command(
    "nodetool repair_admin schedule",
    "nodetool repair_admin schedule pause",
    "nodetool repair_admin schedule --output json | jq .stalled_count",
    group=repair_admin,
)
@click.argument("action", type=click.Choice(["status", "pause", "resume"]), default="status")
@click.option("-v", "--verbose", "show_all", is_flag=True, help="Show all ranges instead of a selection.")
def schedule(options: Options, *, action: str, show_all: bool) -> None:
    """Show, pause or resume automatic repairs.

    The schedule is that of this node. A pause applies to the whole cluster, and lasts until a resume, also through
    restarts. The output names any exception. Repairs in progress and manual repairs continue, and new nodes and stores
    are still filled.
    """
    method, fields = ("GetSchedule", {}) if action == "status" else ("PauseSchedule", {"paused": action == "pause"})
    with connect(options, keyspace="", must_be_unique=action != "status") as node:
        current_schedule = node.call_repair(method, service="showing or pausing a schedule", **fields).schedule
    text = format_schedule(current_schedule, show_all=show_all)
    if action != "status" or current_schedule.pause.is_paused:
        text += "\n\n" + format_pause(current_schedule)
    options.show(schedule_to_json(current_schedule), text)


@node_command("nodetool getstreamthroughput")
def getstreamthroughput(options: Options) -> None:
    """Show the repair bandwidth limit in megabits/s."""
    with connect(options, keyspace="") as node:
        rate = node.call_repair("GetThrottle").throttle.bytes_per_second
    text = f"{rate / _BYTES_PER_MEGABIT:g} Mb/s" if rate else "unlimited"
    options.show({"bytes_per_second": rate or None}, f"Current stream throughput: {text}")


@node_command("nodetool setstreamthroughput 200")
@click.argument("megabits", type=click.IntRange(0, _MEGABITS_MAX))
def setstreamthroughput(_options: Options, *, megabits: int) -> None:
    """Set the repair bandwidth limit in megabits/s.

    This is the limit of 'nodetool repair_admin throttle'. 0 removes it.
    """
    click.get_current_context().invoke(throttle, bytes_per_second=megabits * _BYTES_PER_MEGABIT)
