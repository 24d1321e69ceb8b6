"""The verdict of one ``repair`` command, and the summary, JSON output and exit status that follow from it."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options
from gossiper_tools.nodetool.render import (
    address_sort_key,
    format_bytes,
    format_fields,
    message_to_dict,
    to_single_line,
)
from gossiper_tools.nodetool.repair_report import format_duration, format_fitted_table, get_state_name, is_incomplete
from gossiper_tools.progress import format_percent
from peerkit.logs import escape_unprintable
from peerkit.text import format_count

if TYPE_CHECKING:  # A dataclass would load the module behind a lazy name.
    from antientropy.v1.admin_pb2 import FlowPreview, RepairUpdate, TokenRange

#: The length at which keys are truncated in the text output. The JSON output contains the full keys.
_KEY_LENGTH_MAX: Final = 32
#: The number of faults, and of ranges in each list, that the summary shows without ``--verbose``.
#: A repair names ten skipped rows and then counts the rest. A lower limit would hide that count.
_FINDINGS_SHOWN_MAX: Final = 12
#: The number of equal parts of the token space.
_PARTITIONS: Final = 256
_MODE_TITLES: Final = {
    "repair": "Repair",
    "preview": "Repair preview",
    "validate": "Repair validation",
    "pull": "Repair",
}
_SUCCESS: Final = "completed successfully"


class Verdict(Enum):
    """The finding of a comparison, as far as it ran."""

    DIFFERENT = auto()
    EQUAL = auto()
    NOTHING_COMPARED = auto()
    #: The node has no primary range, so the repairs with ``-pr`` on the other nodes cover all tokens.
    NOTHING_SELECTED = auto()


@dataclass(frozen=True)
class RepairResult:
    """The last update of a repair, with the options that decide what it means."""

    update: RepairUpdate
    mode: str
    primary_only: bool

    @property
    def is_check(self) -> bool:
        """Whether this is a preview or a validation, which changes no rows."""
        return self.mode in {"preview", "validate"}

    @property
    def outcome(self) -> str:
        """The final state. It is "partial" if some of the requested tokens were not repaired."""
        state = get_state_name(self.update)
        return "partial" if state == "completed" and self.update.unheld_ranges else state

    @property
    def verdict(self) -> Verdict:
        """The finding of the comparison. Stray rows count only in a check, because a store may be unable to drop."""
        update, statistics = self.update, self.update.statistics
        if _has_differing_rows(update) or (self.is_check and update.stray_rows):
            return Verdict.DIFFERENT
        if statistics.pairs_compared:
            return Verdict.EQUAL
        if update.HasField("selected_ratio") and not update.selected_ratio:
            return Verdict.NOTHING_SELECTED if self.primary_only else Verdict.NOTHING_COMPARED
        # A ring with one copy of each row has no pairs, but its nodes were checked for stray rows.
        return Verdict.EQUAL if len(update.compared_endpoints) > 1 else Verdict.NOTHING_COMPARED


def _has_differing_rows(update: RepairUpdate) -> bool:
    statistics = update.statistics
    return statistics.rows_differing > 0 or statistics.pairs_equal < statistics.pairs_compared


def _format_headline(result: RepairResult) -> str:
    """Format the first words of the summary, such as ``Repair validation found differences``."""
    ending = {
        "completed": _SUCCESS,
        "partial": "partially completed",
        "failed": "failed",
        "cancelled": f"was cancelled at {format_percent(result.update.progress)}",
    }[result.outcome]
    if result.outcome == "completed":
        verdict = result.verdict
        if verdict is Verdict.DIFFERENT and result.mode == "validate":
            ending = "found differences"
        elif verdict is Verdict.NOTHING_SELECTED or (verdict is Verdict.NOTHING_COMPARED and result.is_check):
            ending = "compared nothing"
    return f"{_MODE_TITLES[result.mode]} {ending}"


def format_byte_count(count: int) -> str:
    """Format an exact byte count, followed by a human-readable size if it is at least 1 KiB."""
    return f"{count:,} ({format_bytes(count)})" if count >= 1024 else str(count)


def format_statistics(update: RepairUpdate, mode: str, *, verbose: bool) -> list[str]:
    """Format the statistics of a repair as labeled lines. Rare conditions are only listed if they occurred."""

    def format_rows(count: int) -> str:
        if not is_incomplete(update):
            return f"{count:,}"
        return f"at least {count:,}" if count else "unknown"

    statistics, streams_rows = update.statistics, mode in {"repair", "pull"}
    fields = {"Rows that differed": format_rows(statistics.rows_differing)}
    if statistics.rows_conflicting:
        fields["Conflicting rows"] = f"{statistics.rows_conflicting:,} (same version, different content)"
    if streams_rows:
        fields["Rows streamed"] = format_rows(statistics.rows_moved)
        fields["Streaming bytes"] = format_byte_count(statistics.move_bytes)
    if update.rows_dropped:
        fields["Stray rows dropped"] = f"{update.rows_dropped:,}"
    if strays := update.stray_rows:
        fields["Stray rows left"] = f"{sum(strays.values()):,}"
        for name in sorted(strays, key=address_sort_key):
            fields[f"  {escape_unprintable(name)} "] = f"{strays[name]:,}"
    fields["Comparison bytes"] = format_byte_count(statistics.find_bytes)
    if update.store_count:
        fields["Stores compared"] = str(update.store_count)
    elif update.compared_endpoints:
        fields["Nodes compared"] = str(len(update.compared_endpoints))
    if update.strategy and (verbose or (streams_rows and update.strategy == "tree")):
        fields["Strategy"] = to_single_line(update.strategy)
    if verbose:
        levels = zip(update.tree_nodes_compared, update.tree_nodes_differing, strict=False)
        for level, (compared, differing) in enumerate(levels, start=1):
            fields[f"Tree level {level}"] = f"{compared:,} tree nodes compared, {differing:,} differed"
        if streams_rows:
            fields["Minimum possible"] = format_rows(statistics.rows_optimal)
        fields["Round trips"] = f"{statistics.round_trips:,} ({format_count(statistics.requests, 'request')})"
        fields["Pairs compared"] = f"{statistics.pairs_compared:,} ({statistics.pairs_equal:,} already in sync)"
        fields["Repair ID"] = to_single_line(update.repair_id)
    return format_fields({f"  {label}": value for label, value in fields.items()})


def _format_findings(update: RepairUpdate, *, verbose: bool) -> list[str]:
    """Format the faults of a repair, the requested tokens that it skipped, and its notes."""

    def abbreviate(blocks: list[list[str]], indent: str, noun: str) -> list[str]:
        count = len(blocks) if verbose else _FINDINGS_SHOWN_MAX
        shown_lines = [line for block in blocks[:count] for line in block]
        if len(blocks) > count:
            rest = format_count(len(blocks) - count, f"more {noun}")
            shown_lines.append(f"{indent}... and {rest}; use -v to show all")
        return shown_lines

    def list_ranges(ranges: Sequence[TokenRange], indent: str) -> list[str]:
        blocks = [[f"{indent}-st 0x{part.first:016x} -et 0x{part.last:016x}"] for part in ranges]
        return abbreviate(blocks, indent, "range")

    lines = []
    if update.faults:
        faults: list[list[str]] = []
        previous_ranges: list[TokenRange] = []
        for fault in update.faults:
            reason, ranges = f"  {to_single_line(fault.reason)}", list(fault.token_ranges)
            if ranges and ranges == previous_ranges:  # Each skipped row would repeat all ranges of its session.
                faults.append([f"{reason} (same ranges)"])
            else:
                faults.append([reason, *list_ranges(ranges, "    ")])
            previous_ranges = ranges
        lines += ["", "Faults:", *abbreviate(faults, "  ", "fault")]
    if update.unheld_ranges:
        lines += ["", "Skipped, because this node is not a replica:", *list_ranges(update.unheld_ranges, "  ")]
    if update.notes:
        lines += ["", *(f"Note: {to_single_line(note)}" for note in update.notes)]
    return lines


def format_repair_summary(result: RepairResult, *, verbose: bool) -> str:
    """Format the summary that is printed when a repair finishes."""
    update = result.update
    lines = [f"{_format_headline(result)} in {format_duration(update.statistics.elapsed_seconds)}"]
    lines += format_statistics(update, result.mode, verbose=verbose)
    lines += _format_findings(update, verbose=verbose)
    if result.outcome in {"completed", "partial"}:
        if result.is_check and result.verdict in {Verdict.NOTHING_COMPARED, Verdict.NOTHING_SELECTED}:
            return "\n".join([*lines, "", "Nothing was compared"])
        if result.is_check:
            lines += ["", *_format_conclusion(result, verbose=verbose)]
        if update.HasField("selected_ratio") and update.selected_ratio < 1:
            lines += ["", _describe_selection(update.selected_ratio)]
    return "\n".join(lines)


def _format_conclusion(result: RepairResult, *, verbose: bool) -> list[str]:
    """Format what a preview or validation has found, and what it has left out."""
    is_partial, is_different = result.outcome == "partial", result.verdict is Verdict.DIFFERENT
    if is_partial and not is_different:
        lines = ["The check is incomplete. No difference was found among the replicas that were compared"]
    elif result.mode == "validate":
        lines = ["Validated data is inconsistent" if is_different else "Validated data is in sync"]
    elif flows := [flow for flow in result.update.previews if flow.rows]:
        lines = _format_flows(flows, verbose=verbose)
    else:
        # Replicas can differ in stray rows that the owners have too, or in the content of rows with equal versions.
        lines = ["Replicas differ, but no rows would be streamed" if is_different else "Previewed data was in sync"]
    if is_partial:
        lines.append("This result excludes the replicas and tokens that were skipped")
    elif result.update.notes:
        lines.append("This result excludes everything that is listed in the notes above")
    return lines


def _describe_selection(ratio: float) -> str:
    if 0 < ratio * _PARTITIONS < 1:
        return "This result applies to only the selected key or tokens"
    share = f"{round(ratio * _PARTITIONS, 3):g} of {_PARTITIONS} partitions"
    return f"This result applies to only {share} ({format_percent(ratio)})"


def _format_flows(flows: Sequence[FlowPreview], *, verbose: bool) -> list[str]:
    """Format a preview as a table with one row per source and target, followed by a sample of the keys."""
    rows = [["From", "To", "Rows", "Bytes", "Tombstones"]]
    rows += [[flow.source, flow.target, *_format_totals([flow])] for flow in flows]
    if len(flows) > 1:
        rows.append(["Total", "", *_format_totals(flows)])
    lines = format_fitted_table(rows)
    flows_with_keys = [flow for flow in flows if flow.first_keys]
    if flows_with_keys:
        lines += ["", "Keys:" if verbose else "First keys:"]
    for flow in flows_with_keys:
        lines.append(f"  {escape_unprintable(flow.source)} -> {escape_unprintable(flow.target)}")
        lines += [f"    {_format_key(key, verbose=verbose)}" for key in (*flow.first_keys, *flow.further_keys)]
        if count := _count_unlisted(flow):
            lines.append(f"    ... and {count:,} more{'' if verbose else '; use -v to list them'}")
    return lines


def _count_unlisted(flow: FlowPreview) -> int:
    return max(0, flow.rows - len(flow.first_keys) - len(flow.further_keys))


def _format_totals(flows: Sequence[FlowPreview]) -> list[str]:
    totals = (sum(getattr(flow, name) for flow in flows) for name in ("rows", "row_bytes", "tombstones"))
    return [f"{total:,}" for total in totals]


def _format_key(key: bytes, *, verbose: bool) -> str:
    """Format a key as text if it is printable, and in hexadecimal otherwise. Without ``verbose``, it is truncated."""
    text = _try_decode(key)
    if text is None or not text.isprintable():
        text = f"0x{key.hex()}"
    return text if verbose or len(text) <= _KEY_LENGTH_MAX else text[: _KEY_LENGTH_MAX - 1] + "…"


def _try_decode(key: bytes) -> str | None:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return None


def repair_to_json(result: RepairResult) -> dict[str, Any]:
    """Return the JSON output for a finished repair."""
    update, headline = result.update, _format_headline(result)
    content = message_to_dict(update)
    for name in ("rows_to_move", "trace", "state", "kind", "synced"):
        del content[name]
    # The node's message reports success whenever all steps have run, whatever they have found.
    if get_state_name(update) == "completed" and not headline.endswith(_SUCCESS):
        content["message"] = headline
    is_different = result.verdict is Verdict.DIFFERENT
    is_in_sync = result.verdict is Verdict.EQUAL and result.outcome == "completed"
    return {
        "mode": result.mode,
        "outcome": result.outcome,
        **content,
        "differences_found": None if result.is_check and not (is_different or is_in_sync) else is_different,
        "previews": [_flow_to_json(flow) for flow in update.previews],
    }


def _flow_to_json(flow: FlowPreview) -> dict[str, Any]:
    return message_to_dict(flow) | {
        "first_keys": [_try_decode(key) for key in flow.first_keys],
        "first_keys_hex": [key.hex() for key in flow.first_keys],
        "further_keys": [_try_decode(key) for key in flow.further_keys],
        "further_keys_hex": [key.hex() for key in flow.further_keys],
        "unlisted_count": _count_unlisted(flow),
    }


def check_outcome(result: RepairResult, options: Options, *, exit_code: bool) -> None:
    """Raise an error if the outcome of a repair calls for a nonzero exit status.

    Raises:
        NodetoolError: The repair did not complete, or ``exit_code`` is set and the replicas may differ.
    """
    update = result.update
    message = to_single_line(update.message)
    if not options.json and any(fault.reason in update.message for fault in update.faults):
        message = f"{message.partition(': ')[0]}; the summary lists the faults"
    match get_state_name(update):
        case "partial":
            raise NodetoolError(message, ExitStatus.PARTIAL_SUCCESS)
        case "failed" | "cancelled":
            raise NodetoolError(message)
    if count := len(update.unheld_ranges):
        raise NodetoolError(
            f"skipped {format_count(count, 'range')} of the requested tokens that this node does not hold; repair "
            "them on their replicas",
            ExitStatus.PARTIAL_SUCCESS,
        )
    if exit_code and result.verdict is Verdict.DIFFERENT:
        problems = ["the replicas differ"] if _has_differing_rows(update) else []
        if count := sum(update.stray_rows.values()):
            problems.append(f"found {format_count(count, 'stray row')}, which a repair removes if the store has drop()")
        raise NodetoolError("; ".join(problems), ExitStatus.DIFFERENCES)
    if exit_code and result.verdict is Verdict.NOTHING_COMPARED:
        raise NodetoolError("nothing was compared, because no other replica participated", ExitStatus.PARTIAL_SUCCESS)
