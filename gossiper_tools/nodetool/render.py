"""Formats tables, sizes, addresses and JSON, without printing anything or contacting a node."""

import shutil
import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TextIO

lazy from google.protobuf.message import Message

from peerkit.logs import escape_unprintable, format_rfc3339

_SIZE_UNITS: Final = ((1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
#: The length at which a faulty node's message is truncated. Real ones must fit, because they end with the advice.
_LINE_LENGTH_MAX: Final = 4_000
#: The maximum number of endpoints that an error message lists by name.
_LISTED_ENDPOINTS_MAX: Final = 5
#: The letter and the word for each value of the protobuf ``Liveness`` enum.
LIVENESS_LABELS: Final = {1: ("U", "up"), 2: ("D", "down"), 4: ("?", "suspect")}
#: The protobuf fields that are renamed in the JSON output, for example to add a unit.
_JSON_KEYS_BY_FIELD: Final = {
    "progress": "progress_ratio",
    "failures": "failure_count",
    "first": "first_token",
    "last": "last_token",
}


def to_single_line(text: str) -> str:
    """Collapse ``text`` into one printable line, and truncate it if it is too long."""
    line = escape_unprintable(" ".join(text.split()))
    return line if len(line) <= _LINE_LENGTH_MAX else line[:_LINE_LENGTH_MAX] + "..."


def format_endpoints(endpoints: Sequence[str]) -> str:
    """Format the first few endpoints for an error message, followed by the number of those omitted."""
    remaining_count = len(endpoints) - _LISTED_ENDPOINTS_MAX
    names = ", ".join(map(escape_unprintable, endpoints[:_LISTED_ENDPOINTS_MAX]))
    return f"{names} and {remaining_count} more" if remaining_count > 0 else names


def format_bytes(size_bytes: float | None) -> str:
    """Format a size like Cassandra's ``FileUtils``, as in ``132.51 KiB``. Return "?" if the size is unknown."""
    if size_bytes is None:
        return "?"
    for unit_bytes, unit in _SIZE_UNITS:
        if size_bytes >= unit_bytes:
            return f"{_format_decimal(size_bytes / unit_bytes)} {unit}"
    return f"{_format_decimal(size_bytes)} bytes"


def _format_decimal(number: float) -> str:
    return f"{number:.2f}".rstrip("0").rstrip(".")


def format_table(
    rows: Sequence[Sequence[str]],
    width: int | None = None,
    *,
    short_titles: Mapping[str, str] = frozendict(),
    optional_columns: Iterable[str] = (),
) -> list[str]:
    """Format rows as a table with left-aligned columns, and escape the unprintable characters in its cells.

    If the table is too wide, the titles are shortened first, and then optional columns are dropped one at a time. Cells
    are never truncated, because users copy their contents.

    Args:
        rows: The rows of cells, starting with the column titles.
        width: The width of the terminal in characters, or None for no limit.
        short_titles: Shorter alternatives for column titles.
        optional_columns: The titles of the columns that may be dropped, in the order in which to drop them.

    Returns:
        The lines of the table.
    """
    columns = [tuple(map(escape_unprintable, column)) for column in zip(*rows, strict=True)]
    droppable_titles = iter(optional_columns)
    while True:
        widths = [max(map(len, column)) for column in columns]
        lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in zip(*columns, strict=True)]
        if width is None or max(map(len, lines)) <= width:
            return lines
        narrower_columns = [(short_titles.get(title, title), *cells) for title, *cells in columns]
        if narrower_columns == columns:
            dropped_title = next(droppable_titles, None)
            if dropped_title is None:
                return lines
            dropped_title = short_titles.get(dropped_title, dropped_title)
            narrower_columns = [column for column in columns if column[0] != dropped_title]
        columns = narrower_columns


def format_fields(fields: Mapping[str, object], width: int = 23) -> list[str]:
    """Format an escaped ``label : value`` line for each field, padded as in Cassandra's ``nodetool info``."""
    return [escape_unprintable(f"{label:<{width}}: {value}") for label, value in fields.items()]


def join_with_notes(lines: Sequence[str], notes: Sequence[str], prefix: str = "") -> str:
    """Join ``lines``, and append a paragraph with a line for each of ``notes``, which starts with ``prefix``."""
    return "\n".join([*lines, *([""] if notes else []), *(prefix + note for note in notes)])


def message_to_dict(message: Message) -> dict[str, Any]:
    """Convert a protobuf message to a dictionary for JSON output.

    Times become RFC 3339 strings, and their keys end in ``_time`` instead of ``_at``. The fields of a nested token
    range or statistics message are flattened into the result.

    Returns:
        All fields of the message. Absent fields, empty strings and unset timestamps become None.
    """
    content: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        name, value = _JSON_KEYS_BY_FIELD.get(field.name, field.name), getattr(message, field.name)
        if name in {"token_range", "statistics"}:
            content |= message_to_dict(value)
            continue
        if field.has_presence and not message.HasField(field.name):
            value = None
        elif field.enum_type is not None:
            value = get_enum_name(message, field.name)
        elif isinstance(value, Mapping):
            value = dict(sorted(value.items()))
        elif isinstance(value, Sequence) and not isinstance(value, str | bytes):
            value = [message_to_dict(item) if hasattr(item, "DESCRIPTOR") else _round_if_float(item) for item in value]
        elif hasattr(value, "DESCRIPTOR"):
            value = message_to_dict(value)
        elif name.endswith("_seconds") and value < 0:  # A negative age means that the event has not happened.
            value = None
        if name.endswith("_at"):
            name, value = f"{name[:-3]}_time", format_rfc3339(value or 0)
        content[name] = None if value == "" else _round_if_float(value)
    return content


def get_enum_name(message: Message, name: str) -> str | None:
    """Return an enum field as a lowercase word, such as "up" for ``LIVENESS_ALIVE``, or None if it is unspecified."""
    values: Any = message.DESCRIPTOR.fields_by_name[name].enum_type
    value = values.values_by_number.get(getattr(message, name))
    word = "unknown" if value is None else value.name.rpartition("_")[2].lower()
    return {"alive": "up", "unspecified": None}.get(word, word)


def _round_if_float(value: Any) -> Any:
    return round(value, 6) if isinstance(value, float) else value


def get_terminal_width(stream: TextIO) -> int | None:
    """Return the terminal width, or None if ``stream`` is a file or a pipe. COLUMNS overrides the detected width."""
    return shutil.get_terminal_size().columns if stream.isatty() else None


def address_sort_key(endpoint: str) -> tuple[int, bytes, str, int]:
    """Return a sort key that orders IPv4 addresses numerically, then IPv6 addresses, then names. Ports break ties."""
    host, port = endpoint.rsplit(":", 1) if ":" in endpoint else (endpoint, "")
    port_number = int(port) if port.isdecimal() else -1
    for rank, family in enumerate((socket.AF_INET, socket.AF_INET6)):
        try:
            return rank, socket.inet_pton(family, host.strip("[]")), "", port_number
        except OSError, ValueError:
            continue
    return 2, b"", host, port_number
