"""What people and programs read of repairs: tables and summaries that fit a terminal, and JSON objects.

In JSON, the messages of the node keep the names of their fields.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError, UnwrittenError
from gossiper_tools.nodetool.options import Options
from gossiper_tools.nodetool.render import (
    AddressBook,
    address_order,
    byte_size,
    fields_of,
    labelled,
    one_line,
    table,
    width_wanted,
    word_of,
)
from peerkit.logs import printable

if TYPE_CHECKING:
    from antientropy.v1.admin_pb2 import (
        FlowPreview,
        RangeSummary,
        RepairInfo,
        RepairStatistics,
        RepairUpdate,
        Schedule,
        ScheduledRange,
        Throttle,
        TokenRange,
    )

#: Digits of a repair id that commands show and take; more only where two repairs share them.
ID_LENGTH: Final = 8
FINAL: Final = frozenset({"completed", "partial", "failed", "cancelled"})
TOKEN_MAX: Final = 2**64 - 1


def state_of(update: RepairUpdate | RepairInfo) -> str:
    """The name of its state; "unknown" for one of another release."""
    return word_of(update, "state") or "unknown"


def duration(seconds: float) -> str:
    """``85 ms``, ``9.1 s``, ``4:05``, ``3:04:05``; ``?`` for what is no time."""
    if not math.isfinite(seconds):
        return "?"
    if seconds < 0.9995:
        return f"{max(0.0, seconds) * 1000:.0f} ms"
    if seconds < 10:
        return f"{seconds:.1f} s" if seconds < 9.95 else "10 s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    hours, minutes = divmod(whole // 60, 60)
    return f"{hours}:{minutes:02d}:{whole % 60:02d}" if hours else f"{minutes}:{whole % 60:02d}"


def percent(progress: float) -> str:
    """Never 100% before all is done."""
    share = min(max(progress, 0.0), 1.0) if math.isfinite(progress) else 0.0
    return f"{share * 100 // 1:.0f}%"


def schedule_content(schedule: Schedule) -> dict[str, Any]:
    """The schedule, with how many ranges are late and under way."""
    content = fields_of(schedule)
    del content["now"]
    stalled = sum(part.stalled for part in schedule.ranges)
    return content | {"stalled_count": stalled, "running_count": sum(bool(part.repair_id) for part in schedule.ranges)}


#: Ranges that are shown unless all are asked for.
RANGES_SHOWN: Final = 24
#: Where a terminal has fewer columns, tokens are shortened to their first two digits.
_SHORT_TOKENS_COLUMNS: Final = 100
_BUCKET_BITS: Final = 56
_SHORT_TITLES: Final = {
    "last repaired": "repaired",
    "rows differed": "differed",
    "rows moved": "moved",
}
_RESTRICTED: Final = "* replicas left out, or --force: does not count as a repair of all replicas"


def rough_duration(seconds: float) -> str:
    """``40 s``, ``4 min``, ``19 h``, ``10 d``: one number that people compare."""
    if not math.isfinite(seconds):
        return "?"
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"


def short_id(repair: RepairInfo | ScheduledRange) -> str:
    """The beginning of its id, which commands take."""
    return printable(repair.repair_id[:ID_LENGTH])


def ago(moment: float, now: float) -> str:
    """Time before ``now``."""
    return f"{rough_duration(now - moment)} ago"


def due_text(due_at: float, now: float) -> str:
    """``in 3 h``, or ``now``."""
    return "now" if due_at <= now else f"in {rough_duration(due_at - now)}"


def range_text(token_range: TokenRange) -> str:
    """``0000000000000000-00ffffffffffffff``; ``00..-00..`` on a narrow terminal."""
    first, last = token_range.first, token_range.last
    if (first, last) == (0, TOKEN_MAX):
        return "all tokens"
    if (width_wanted(sys.stdout) or _SHORT_TOKENS_COLUMNS) < _SHORT_TOKENS_COLUMNS:
        return f"{first >> _BUCKET_BITS:02x}..-{last >> _BUCKET_BITS:02x}.."
    return f"{first:016x}-{last:016x}"


def fitting(rows: Sequence[Sequence[str]]) -> list[str]:
    """A table. Where a terminal is too narrow for it, the last columns are left out."""
    return table(rows, width_wanted(sys.stdout), short_titles=_SHORT_TITLES, spare=rows[0][:0:-1])


# --- repairs


def repairs_text(repairs: Sequence[RepairInfo], now: float) -> str:
    """Repairs, how far they are or how they ended, and below why some are not complete."""
    if not repairs:
        return "no sessions"
    book = AddressBook({name for one in repairs for name in (one.coordinator, *one.replicas)}, print_port=False)
    rows = [["id", "keyspace", "state", "done", "started", "took", "rows differed", "rows moved", "bytes to find"]]
    rows[0] += ["coordinator", "participants"]
    rows += [
        [
            short_id(repair),
            printable(repair.keyspace),
            _outcome(repair),
            percent(repair.progress),
            ago(repair.started_at, now),
            duration(repair.statistics.elapsed_seconds),
            f"{repair.statistics.rows_differing:,}",
            f"{repair.statistics.rows_moved:,}",
            byte_size(repair.statistics.find_bytes),
            book.plain(repair.coordinator),
            ",".join(book.plain(name) for name in sorted(repair.replicas, key=address_order)),
        ]
        for repair in repairs
    ]
    tokens = [_tokens(repair) for repair in repairs]
    if set(tokens) != {"all tokens"}:
        rows = [[*row[:2], cell, *row[2:]] for row, cell in zip(rows, ["tokens", *tokens], strict=True)]
    lines = fitting(rows)
    notes = [_RESTRICTED] if any(_outcome(repair).endswith("*") for repair in repairs) else []
    notes += [f"{short_id(repair)}: {one_line(repair.detail)}" for repair in repairs if repair.detail]
    return "\n".join([*lines, *([""] if notes else []), *notes])


def _tokens(repair: RepairInfo) -> str:
    if len(repair.token_ranges) != 1:
        return f"{len(repair.token_ranges):,} ranges"
    return range_text(repair.token_ranges[0])


def _outcome(repair: RepairInfo) -> str:
    """The state; of what was no repair its mode before it, or alone where that has done its work."""
    mode, state = fields_of(repair)["mode"], state_of(repair)
    if mode in {None, "repair"}:
        return f"{state}*" if repair.restricted else state
    return mode if state == "completed" else f"{mode} {state}"


# --- ranges


def summary_text(ranges: Sequence[RangeSummary], now: float, *, everything: bool) -> str:
    """Ranges and when they were repaired; of many ranges those that wait longest."""
    if not ranges:
        return "no stats"
    shown = ranges
    if not everything and len(ranges) > RANGES_SHOWN:
        shown = sorted(ranges, key=lambda part: part.repaired_at)[:RANGES_SHOWN]
    rows = [["keyspace", "tokens", "last repaired", "rows differed", "due", "state"]]
    rows += [
        [
            *_range_cells(part, now, "unknown" if part.not_asked else "never"),
            f"{part.differences_last:,}" if part.repaired_at else "-",
            due_text(part.due_at, now) if part.due_at else "-",
            "stalled" if part.stalled else "ok",
        ]
        for part in shown
    ]
    unknown = [part for part in ranges if not part.repaired_at and part.not_asked]
    never = sum(not part.repaired_at for part in ranges) - len(unknown)
    stalled = sum(part.stalled for part in ranges)
    count = f"{len(ranges):,} range{'s' * (len(ranges) != 1)}"
    lines = [f"{count}: {never:,} never repaired with all replicas, {stalled:,} stalled", ""]
    lines += fitting(rows)
    if len(shown) < len(ranges):
        lines.append(f"... and {len(ranges) - len(shown):,} that were repaired later; -v shows all")
    if unknown:
        silent = ", ".join(map(printable, sorted({name for part in unknown for name in part.not_asked})))
        lines += ["", f"unknown: the node that coordinates a repair records it, and {silent} cannot be asked now"]
    return "\n".join(lines)


# --- throttle and schedule


def throttle_text(throttle: Throttle) -> str:
    """The limit in force."""
    limit = byte_size(throttle.bytes_per_second) if throttle.bytes_per_second else "no limit"
    return labelled("Bytes per second", limit)


def schedule_text(schedule: Schedule, *, everything: bool) -> str:
    """The automatic repair."""
    ranges, now = schedule.ranges, schedule.now
    stalled = sum(part.stalled for part in ranges)
    running = [part for part in ranges if part.repair_id]
    windows = ", ".join(map(printable, schedule.windows))
    open_now = "open now" if schedule.in_window else "closed now"
    lines = [
        labelled("Automatic repair", "off" if schedule.stopped else "paused" if schedule.paused else "on"),
        labelled("Period", f"each range once in {rough_duration(schedule.period_seconds)}"),
        labelled("Windows", f"{windows} ({open_now})" if windows else "always"),
        labelled("Ranges", f"{len(ranges):,}, running {len(running):,}, stalled {stalled:,}"),
    ]
    if schedule.stopped and not ranges:
        # The period is that of a scheduler that does nothing.
        return f"{lines[0]}\n\nNothing is repaired by itself: the node was started without it, or is stopping."
    if not ranges:
        return "\n".join([*lines, "", "No ranges yet: the node has just started, or is the first replica of none."])
    shown = ranges if everything else [*running, *(part for part in ranges if not part.repair_id)][:RANGES_SHOWN]
    rows = [["keyspace", "tokens", "last repaired", "due", "state"]]
    rows += [
        [
            *_range_cells(part, now),
            "" if part.repair_id else due_text(part.due_at, now),
            _state(part),
        ]
        for part in shown
    ]
    lines += ["", *fitting(rows)]
    if len(shown) < len(ranges):
        lines.append(f"... and {len(ranges) - len(shown):,} later; -v shows all")
    # Each once, in the order of the ranges.
    notes = {f"last failure: {one_line(part.last_error)}": None for part in shown if part.last_error}
    notes |= {f"waits for {printable(endpoint)}, which is down": None for part in shown for endpoint in part.waits_for}
    return "\n".join([*lines, *([""] if notes else []), *notes])


def _range_cells(part: RangeSummary | ScheduledRange, now: float, unrepaired: str = "never") -> tuple[str, str, str]:
    """Keyspace, tokens, last repair."""
    repaired = ago(part.repaired_at, now) if part.repaired_at else unrepaired
    return printable(part.keyspace), range_text(part.token_range), repaired


def _state(part: ScheduledRange) -> str:
    words = [f"running {short_id(part)}"] if part.repair_id else []
    words += ["stalled"] if part.stalled else []
    words += [f"failed {part.failures}x"] if part.failures else []
    return ", ".join(words) or "ok"


#: A key is shown so far; the whole of it is in the JSON.
_KEY_LENGTH_MAX: Final = 32
_WORDS: Final = {"repair": "Repair", "preview": "Repair preview", "validate": "Repair validation", "pull": "Repair"}


def differ(update: RepairUpdate) -> bool:
    """True if a preview or a validation found that replicas are not equal."""
    statistics = update.statistics
    return statistics.rows_differing > 0 or statistics.pairs_equal < statistics.pairs_compared


def bytes_text(count: int) -> str:
    """Exactly, and readable."""
    return f"{count:,} ({byte_size(count)})" if count >= 1024 else str(count)


def statistics_lines(statistics: RepairStatistics, mode: str) -> list[str]:
    """Labelled numbers; those that are seldom other than zero only when they are."""
    moving = mode in {"repair", "pull"}
    rows = [("Rows that differed", f"{statistics.rows_differing:,}")]
    if moving:
        rows += [
            ("Rows moved", f"{statistics.rows_moved:,}"),
            ("Fewest possible", f"{statistics.rows_optimal:,}"),
        ]
    if statistics.rows_conflicting:
        rows.append(("Equal versions", f"{statistics.rows_conflicting:,}, of different content"))
    rows.append(("Bytes for finding", bytes_text(statistics.find_bytes)))
    if moving:
        rows.append(("Bytes for moving", bytes_text(statistics.move_bytes)))
    rows.append(
        (
            "Round trips",
            f"{statistics.round_trips:,} ({statistics.requests:,} request{'s' * (statistics.requests != 1)})",
        )
    )
    rows.append(("Pairs compared", f"{statistics.pairs_compared:,}, equal before: {statistics.pairs_equal:,}"))
    return [labelled(f"  {label}", value) for label, value in rows]


def repair_text(update: RepairUpdate, mode: str) -> str:
    """The closing summary."""
    statistics = update.statistics
    what = _WORDS[mode]
    state = state_of(update)
    head = {
        "completed": f"{what} completed successfully",
        "partial": f"{what} partly done",
        "failed": f"{what} failed",
        "cancelled": f"{what} was cancelled at {percent(update.progress)}",
    }[state]
    lines = [f"{head} in {duration(statistics.elapsed_seconds)}"]
    lines += statistics_lines(statistics, mode)
    lines.append(labelled("  Session", one_line(update.repair_id)))
    if state in {"completed", "partial"}:
        if mode == "preview":
            lines += ["", *preview_lines(update)]
        elif mode == "validate":
            lines += ["", "Validated data is inconsistent" if differ(update) else "Validated data is in sync"]
        if mode in {"preview", "validate"} and state == "partial":
            lines.append("That is without the replicas that took no part")
    return "\n".join(lines)


def preview_lines(update: RepairUpdate) -> list[str]:
    """One line for each direction, then the first keys of each."""
    flows = [flow for flow in update.previews if flow.rows]
    if not flows:
        # Replicas that differ in nothing that would move: equal versions of other content, say.
        return ["Replicas differ, but no row would move" if differ(update) else "Previewed data was in sync"]
    book = AddressBook({name for flow in flows for name in (flow.source, flow.target)}, print_port=False)
    rows = [("From", "To", "Rows", "Bytes", "Tombstones")]
    rows += [(book.plain(flow.source), book.plain(flow.target), *_amounts([flow])) for flow in flows]
    if len(flows) > 1:
        rows.append(("Total", "", *_amounts(flows)))
    lines = fitting(rows)
    with_keys = [flow for flow in flows if flow.first_keys]
    if with_keys:
        lines += ["", "First keys:"]
    for flow in with_keys:
        lines.append(f"  {book.plain(flow.source)} -> {book.plain(flow.target)}")
        lines += [f"    {_shown(key)}" for key in flow.first_keys]
        if flow.rows > len(flow.first_keys):
            lines.append(f"    ... and {flow.rows - len(flow.first_keys):,} more")
    return lines


def _amounts(flows: Sequence[FlowPreview]) -> tuple[str, str, str]:
    rows, size, tombstones = (
        sum(getattr(flow, name) for flow in flows) for name in ("rows", "row_bytes", "tombstones")
    )
    return f"{rows:,}", f"{size:,}", f"{tombstones:,}"


def _shown(key: bytes) -> str:
    """Text as it is, other keys in hexadecimal; long ones are cut."""
    text = _decoded(key)
    shown = f"0x{key.hex()}" if text is None or not text.isprintable() else text
    return shown if len(shown) <= _KEY_LENGTH_MAX else shown[: _KEY_LENGTH_MAX - 1] + "…"


def _decoded(key: bytes) -> str | None:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return None


def repair_content(update: RepairUpdate, mode: str) -> dict[str, Any]:
    """The same for programs."""
    content = fields_of(update)
    for name in ("rows_to_move", "trace"):
        del content[name]
    outcome, previews = content.pop("state"), [_flow_content(flow) for flow in update.previews]
    return {"mode": mode, "outcome": outcome, **content, "differences_found": differ(update), "previews": previews}


def _flow_content(flow: FlowPreview) -> dict[str, Any]:
    return fields_of(flow) | {
        "first_keys": [_decoded(key) for key in flow.first_keys],
        "first_keys_hex": [key.hex() for key in flow.first_keys],
    }


def tell_outcome(update: RepairUpdate, mode: str, options: Options, *, exit_code: bool = False) -> None:
    """Print the outcome of a repair, and turn it into an exit status.

    Raises:
        UnwrittenError: it cannot be printed; the message says how the repair ended.
        NodetoolError: the repair did not do all; or it did, ``exit_code`` is set and replicas differ.
    """
    try:
        options.show(repair_content(update, mode), repair_text(update, mode))
    except BrokenPipeError:
        raise
    except OSError as error:
        raise UnwrittenError(error, f"the repair had already ended: {state_of(update)}") from None
    match state_of(update):
        case "partial":
            raise NodetoolError(one_line(update.message), ExitStatus.PARTLY_DONE)
        case "failed" | "cancelled":
            raise NodetoolError(one_line(update.message))
    if exit_code and differ(update):
        raise NodetoolError("the replicas differ", ExitStatus.DIFFERENCES)
