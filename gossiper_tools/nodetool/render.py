"""How things look: tables, sizes, addresses, JSON. Pure functions; nothing here prints or asks."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, TextIO

from peerkit.logs import printable, rfc3339

if TYPE_CHECKING:
    from google.protobuf.message import Message

_UNITS: Final = ((1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
#: A line of people's text; longer reasons are cut so that an error stays one line of a terminal or two.
_LINE_LENGTH_MAX: Final = 400
_NAMED_MAX: Final = 5
#: Letter and word of what a node says of an endpoint.
LIVENESS: Final = {1: ("U", "up"), 2: ("D", "down"), 4: ("?", "suspect")}
#: Names that say their unit, or of what they are.
_NAMES: Final = {
    "progress": "progress_ratio",
    "failures": "failure_count",
    "first": "first_token",
    "last": "last_token",
    "skipped": "left_out",
}


def one_line(text: str) -> str:
    """``text`` as one printable line of bounded length."""
    line = printable(" ".join(text.split()))
    return line if len(line) <= _LINE_LENGTH_MAX else line[:_LINE_LENGTH_MAX] + "..."


def named(endpoints: Sequence[str]) -> str:
    """Endpoints for an error line: some names, the rest is counted."""
    more = len(endpoints) - _NAMED_MAX
    return ", ".join(map(printable, endpoints[:_NAMED_MAX])) + (f" and {more} more" if more > 0 else "")


def byte_size(size_bytes: float | None) -> str:
    """``132.51 KiB``: at most two decimals, powers of 1024; "?" if unknown (Cassandra's ``FileUtils``)."""
    if size_bytes is None:
        return "?"
    for unit_bytes, unit in _UNITS:
        if size_bytes >= unit_bytes:
            return f"{_two_decimals(size_bytes / unit_bytes)} {unit}"
    return f"{_two_decimals(size_bytes)} bytes"


def _two_decimals(number: float) -> str:
    return f"{number:.2f}".rstrip("0").rstrip(".")


def table(
    rows: Sequence[Sequence[str]],
    width: int | None = None,
    *,
    short_titles: Mapping[str, str] = MappingProxyType({}),
    spare: Iterable[str] = (),
) -> list[str]:
    """Lines of left-aligned columns.

    Args:
        rows: titles first.
        width: Of the terminal, in columns; None: any width is right.
        short_titles: Where it is too narrow, other words for titles are tried first ...
        spare: ... then these columns are left out, one after the other. Texts are never cut: people copy them.
    """
    columns: list[tuple[str, ...]] = list(zip(*rows, strict=True))
    titles_to_leave_out = iter(spare)
    while True:
        widths = [max(map(len, column)) for column in columns]
        lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in zip(*columns, strict=True)]
        if width is None or max(map(len, lines)) <= width:
            return lines
        short = [(short_titles.get(title, title), *cells) for title, *cells in columns]
        if short == columns:
            left_out = next(titles_to_leave_out, None)
            if left_out is None:
                return lines
            left_out = short_titles.get(left_out, left_out)
            short = [column for column in columns if column[0] != left_out]
        columns = short


def labelled(label: str, value: object, width: int = 23) -> str:
    """``ID                     : value``, as ``nodetool info`` pads its labels."""
    return f"{label:<{width}}: {value}"


def fields_of(message: Message) -> dict[str, Any]:
    """A message of the node for JSON: all fields by their names; what is absent, empty or was never is None.

    Times become text (``repaired_at`` is ``repaired_time``). The fields of a token range and of statistics stand beside
    the others.
    """
    content: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        name, value = _NAMES.get(field.name, field.name), getattr(message, field.name)
        if name in {"token_range", "statistics"}:
            content |= fields_of(value)
            continue
        if field.has_presence and not message.HasField(field.name):
            value = None
        elif field.enum_type is not None:
            value = word_of(message, field.name)
        elif isinstance(value, Mapping):
            value = dict(sorted(value.items()))
        elif isinstance(value, Sequence) and not isinstance(value, str | bytes):
            value = [fields_of(part) if hasattr(part, "DESCRIPTOR") else _rounded(part) for part in value]
        elif hasattr(value, "DESCRIPTOR"):
            value = fields_of(value)
        elif name.endswith("_seconds") and value < 0:  # an age, while there was nothing yet
            value = None
        if name.endswith("_at"):
            name, value = f"{name[:-3]}_time", rfc3339(value or 0)
        content[name] = None if value == "" else _rounded(value)
    return content


def word_of(message: Message, name: str) -> str | None:
    """A field as a word: ``LIVENESS_ALIVE`` is ``up``, ``REPAIR_STATE_PARTIAL`` is ``partial``, others ``unknown``."""
    values: Any = message.DESCRIPTOR.fields_by_name[name].enum_type
    value = values.values_by_number.get(getattr(message, name))
    word = "unknown" if value is None else value.name.rpartition("_")[2].lower()
    return {"alive": "up", "unspecified": None}.get(word, word)


def _rounded(value: Any) -> Any:
    return round(value, 6) if isinstance(value, float) else value


def colour_wanted(stream: TextIO) -> bool:
    """Colour only on a terminal that has it, and never against NO_COLOR (no-color.org)."""
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def width_wanted(stream: TextIO) -> int | None:
    """The columns of a terminal (COLUMNS wins); None for what is no terminal: files and pipes take any width."""
    return shutil.get_terminal_size().columns if stream.isatty() else None


def split_endpoint(endpoint: str) -> tuple[str, str]:
    """Host without brackets, and port, of a canonical endpoint; the port is "" if there is none."""
    host, colon, port = endpoint.rpartition(":")
    if not colon:
        return endpoint, ""
    return host.removeprefix("[").removesuffix("]"), port


def address_order(endpoint: str) -> tuple[int, bytes, str, int]:
    """Sorts endpoints as people count: IPv4 by number, then IPv6, then names; then by port."""
    host, port = split_endpoint(endpoint)
    number = int(port) if port.isdecimal() else -1
    for rank, family in enumerate((socket.AF_INET, socket.AF_INET6)):
        try:
            return rank, socket.inet_pton(family, host), "", number
        except (OSError, ValueError):
            continue
    return 2, b"", host, number


class AddressBook:
    """How the endpoints of one output are written.

    Ports are shown if asked for, or if two endpoints share a host: without them their lines could not be told apart.
    """

    def __init__(
        self, endpoints: Iterable[str], *, print_port: bool, resolve: Callable[[str], str] | None = None
    ) -> None:
        hosts = [split_endpoint(endpoint)[0] for endpoint in endpoints]
        self.print_port = print_port or len(set(hosts)) < len(hosts)
        self._resolve = resolve
        self._names: dict[str, str] = {}

    def host(self, endpoint: str) -> str:
        """The host alone: as a name if names were asked for."""
        host = split_endpoint(endpoint)[0]
        if self._resolve is None:
            return printable(host)
        if host not in self._names:
            self._names[host] = printable(self._resolve(host))
        return self._names[host]

    def plain(self, endpoint: str) -> str:
        """``127.0.0.1``, or ``127.0.0.1:7000`` with ports."""
        host, port = self.host(endpoint), split_endpoint(endpoint)[1]
        if not self.print_port or not port:
            return host
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def resolved_name(host: str) -> str:
    """The name of an address (reverse lookup), or the address itself where there is none."""
    try:
        return socket.gethostbyaddr(host)[0]
    except (OSError, UnicodeError, TypeError):  # TypeError: a NUL, which no honest address has
        return host
