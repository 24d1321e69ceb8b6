"""Builds the queries with which a database server hashes its own rows."""

from __future__ import annotations

import socket
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from decimal import Decimal
from typing import Any, Final

import numpy as np

from gossiper_tools.tablediff.dialects.base import INLINE_BYTES_MAX, Database, batch_keys, quote_plain_text
from gossiper_tools.tablediff.difference import SEGMENT_DIGEST_BYTES, SEGMENTS, SegmentLayout
from gossiper_tools.tablediff.iblt import CELL_INDEX_BITS, HALF_MASK, SUBTABLES, U64, Elements
from gossiper_tools.tablediff.schema import VARIABLE_LENGTH_KINDS, Field, Kind, Selection
from gossiper_tools.tablediff.spool import RawRow
from gossiper_tools.tablediff.values import Converter, parse_uuid

#: The column that numbers the identical rows of a table without a key.
COPY_NUMBER_COLUMN: Final = "tablediff_copy"


def shut_down_socket(descriptor: int) -> None:
    """Wake up the thread that waits for a driver's socket. The driver still closes it."""
    with suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)


class Server(Database):
    """A connection to a database that computes digests in SQL."""

    division_operator = "/"
    """The SQL operator for integer division."""
    text_length_template = "octet_length({})"
    """The SQL template for the length of a string in UTF-8."""
    sha256_text_template: str
    """The SQL template for the SHA-256 of a string in UTF-8, in hexadecimal."""
    sha256_bytes_template: str
    """The SQL template for the SHA-256 of a binary value, in hexadecimal."""
    optimization_fence: str
    """A subquery suffix that stops the planner from inlining the subquery and computing each digest several times."""

    @abstractmethod
    def render_text(self, field: Field) -> str:
        """Return SQL for the canonical text of a field. Equal values have the same text in every database."""

    @abstractmethod
    def render_digest(self, selection: Selection, fields: Sequence[Field], *, is_numbered: bool = False) -> str:
        """Return SQL for a 64-bit digest of ``fields``, followed by the row's copy number if ``is_numbered``."""

    @abstractmethod
    def render_concat(self, *texts: str) -> str:
        """Return SQL that concatenates string expressions. The result is NULL if any of them is NULL."""

    @abstractmethod
    def fetch_packed_elements(self, query: str) -> Elements:
        """Return the digests ``h`` and the keys ``k`` that ``query`` selects, transferred at 16 bytes per row."""

    def is_binary(self, field: Field) -> bool:
        """Return True if the canonical text of ``field`` is the hexadecimal form of its bytes."""
        return field.kind is Kind.BYTES

    def render_is_null(self, field: Field) -> str:
        """Return a condition that is true if the value is NULL."""
        return f"{self.quote(field.name)} is null"

    def make_parser(self, field: Field) -> Converter:
        """Return a function that converts the text of a value to a database-independent value."""
        if field.kind is Kind.NUMBER:
            return float if field.column.kind is Kind.FLOAT else int if field.column.is_integer else Decimal
        return parse_uuid if field.is_uuid_in_text else lambda raw: raw

    def render_row_text(self, fields: Sequence[Field], *, is_numbered: bool) -> str:
        """Return SQL that joins the values of ``fields`` into one unambiguous string.

        If the server fails to format a value and yields NULL, the whole text is NULL. It is not taken for a NULL value.
        """
        texts = [
            f"case when {self.render_is_null(field)} then 'N' else {self._render_delimited_text(field)} end"
            for field in fields
        ]
        if is_numbered:
            texts.append(COPY_NUMBER_COLUMN)
        return self.render_concat(*[part for text in texts for part in (text, "'|'")][:-1])

    def _render_delimited_text(self, field: Field) -> str:
        """Return SQL for the text of a field, with its length as a prefix and hashed if it is long."""
        text = self.render_text(field)
        if field.kind not in VARIABLE_LENGTH_KINDS:
            return text
        if self.is_binary(field):
            value = self.render_value(field)
            size, digest = f"octet_length({value})", self.sha256_bytes_template.format(value)
        else:
            size, digest = self.text_length_template.format(text), self.sha256_text_template.format(text)
        return self.render_concat(size, "':'", f"case when {size} > {INLINE_BYTES_MAX} then {digest} else {text} end")

    def render_row_digest(self, selection: Selection) -> str:
        """Return SQL for a row's digest, as a signed or unsigned 64-bit integer."""
        return self.render_digest(selection, selection.fields, is_numbered=not selection.key)

    def render_key(self, selection: Selection) -> str:
        """Return SQL for a row's key as a signed or unsigned 64-bit integer. Non-integer keys are hashed."""
        if selection.has_integer_key:
            return self.quote(selection.key[0].name)
        return self.render_digest(selection, selection.key) if selection.key else self.render_row_digest(selection)

    def render_from(self, selection: Selection, condition: str | None) -> str:
        """Return the FROM and WHERE clauses for the selected rows that match ``condition``."""
        if selection.key:
            return f"from {selection.table.sql_name}{self.render_where(selection, condition)}"
        # Identical rows would cancel out in an XOR, so each gets a number.
        columns = ", ".join(self.quote(field.name) for field in selection.fields)
        number = f"row_number() over (partition by {self.render_digest(selection, selection.fields)})"
        return (
            f"from (select {columns}, {number} {COPY_NUMBER_COLUMN} from {selection.table.sql_name}"
            f"{self.render_where(selection)}) numbered{self.render_where(replace(selection, where=None), condition)}"
        )

    def build_elements_query(self, selection: Selection, condition: str | None = None) -> str:
        """Return a query for the digest ``h`` and the key ``k`` of each selected row that matches ``condition``."""
        return (
            f"select {self.render_row_digest(selection)} h, {self.render_key(selection)} k"
            f" {self.render_from(selection, condition)}{self.optimization_fence}"
        )

    def build_segments_query(self, selection: Selection, layout: SegmentLayout) -> str:
        """Return a query for the segments that have rows.

        Each result row has the index ``part``, the row count ``n``, the digest XOR ``h``, and the number of bytes
        ``gap`` that the digests of the empty segments before it take.
        """
        rows = self.render_from(selection, self.render_segment_filter(selection, layout, range(SEGMENTS)))
        return f"""select part, n, h,
                {SEGMENT_DIGEST_BYTES} * (part - coalesce(lag(part) over (order by part) + 1, 0)) gap
            from (select {self._render_segment_index(selection, layout)} part, count(*) n,
                bit_xor({self.render_row_digest(selection)}) h {rows} group by 1) s"""

    def _render_segment_index(self, selection: Selection, layout: SegmentLayout) -> str:
        key = self.render_key(selection)
        if layout.width:
            return f"({key} - ({layout.first_key})) {self.division_operator} {layout.width}"
        return f"{key} & {SEGMENTS - 1}"

    def render_segment_filter(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> str | None:
        """Return a condition that matches the rows in ``segments`` (ascending), or None if every row matches."""
        conditions = [self.render_range_filter(selection, layout, segments)]
        if len(segments) < SEGMENTS:
            conditions.append(f"{self._render_segment_index(selection, layout)} in ({', '.join(map(str, segments))})")
        return " and ".join(filter(None, conditions)) or None

    def build_iblt_query(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int], size: int) -> str:
        """Return a query for the non-empty IBLT cells.

        Each result row has the cell index ``place``, the count ``n``, and the XORs of the digests ``h``, the keys
        ``k`` and the untruncated checksums ``g``.
        """
        elements = self.build_elements_query(selection, self.render_segment_filter(selection, layout, segments))
        subtables = " union all ".join(f"select {subtable} one" for subtable in range(SUBTABLES))
        bits = f"((h >> (one * {CELL_INDEX_BITS})) & {(1 << CELL_INDEX_BITS) - 1})"
        return f"""select one * {size} + (({bits} * {size}) >> {CELL_INDEX_BITS}) place,
                count(*) n, bit_xor(h) h, bit_xor(k) k, bit_xor((h & {HALF_MASK}) * ((h >> 33) & {HALF_MASK})) g
            from ({elements}) r cross join ({subtables}) one_of group by 1"""

    def render_key_filter(self, selection: Selection, keys: U64) -> str:
        """Return a condition that matches the rows with ``keys``."""
        if selection.has_integer_key:
            return self.render_integer_key_filter(selection, keys)
        has_digest = f"{self.render_key(selection)} in ({', '.join(map(str, self.to_sql_integers(keys)))})"
        index_filter = self.render_index_filter(selection, keys)
        return f"{index_filter} and {has_digest}" if index_filter else has_digest

    def render_key_literal(self, field: Field, value: object) -> str | None:
        """Return a number, text, UUID, date or timestamp as a literal, if the column stores it in that form."""
        if field.kind is not field.column.kind:
            return None
        if isinstance(value, int | Decimal):
            return f"{Decimal(value):f}" if Decimal(value).is_finite() else None
        if field.kind in (Kind.TIMESTAMP, Kind.DATE):
            with suppress(ValueError):  # Only some databases accept a zero date or infinity.
                datetime.fromisoformat(str(value))
                return quote_plain_text(value)
        return quote_plain_text(value) if field.kind in (Kind.TEXT, Kind.UUID) else None

    def to_sql_integers(self, digests: U64) -> list[int]:
        """Convert digests to this database's integer representation, which is signed by default."""
        signed_values: list[int] = digests.view(np.int64).tolist()
        return signed_values

    def fetch_elements(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> Elements:
        """Return the digest and key of each selected row in ``segments``."""
        condition = self.render_segment_filter(selection, layout, segments)
        return self.fetch_packed_elements(self.build_elements_query(selection, condition))

    def read_keys(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> Iterator[RawRow]:
        """Return the key, the digest and the key fields of each selected row in ``segments``."""
        return self.read_rows(
            selection, selection.key, self.render_segment_filter(selection, layout, segments) or "", ()
        )

    def fetch_elements_by_key(self, selection: Selection, keys: U64) -> Elements:
        """Return the digest and key of each selected row whose key is in ``keys``."""
        return Elements.concatenate(
            self.fetch_packed_elements(self.build_elements_query(selection, self.render_key_filter(selection, batch)))
            for batch in batch_keys(selection, keys)
        )

    def fetch_totals(self, selection: Selection, keys: U64) -> tuple[int, int]:
        """Return the number of selected rows in one batch of ``keys``, and the XOR of their digests."""
        return self.fetch_totals_where(selection, self.render_key_filter(selection, keys))

    def fetch_totals_where(
        self, selection: Selection, condition: str, parameters: Sequence[Any] = ()
    ) -> tuple[int, int]:
        """Return the number of selected rows that match ``condition``, and the XOR of their digests."""
        query = f"select count(*), coalesce(bit_xor(h), 0) from ({self.build_elements_query(selection, condition)}) r"
        ((count, digest_xor),) = self.execute(query, parameters)
        return int(count), int(digest_xor) % 2**64

    def has_duplicate_keys(self, selection: Selection) -> bool:
        """Return True if two selected rows have the same 64-bit key."""
        rows = self.render_from(selection, None)
        return bool(self.execute(f"select {self.render_key(selection)} {rows} group by 1 having count(*) > 1 limit 1"))

    def read_rows(
        self, selection: Selection, fields: Sequence[Field], condition: str, parameters: Sequence[Any], suffix: str = ""
    ) -> Iterator[RawRow]:
        """Yield the key, the digest and the ``fields`` of each selected row that matches ``condition``."""
        columns = [self.render_key(selection), self.render_row_digest(selection), *map(self.render_value, fields)]
        query = f"select {', '.join(columns)} {self.render_from(selection, condition)}{suffix}"
        run_query = self.stream if fields else self.execute  # Buffering digests is faster.
        for row in run_query(query, parameters):
            yield int(row[0]) % 2**64, int(row[1]) % 2**64, row[2:]

    def read_rows_by_key(self, selection: Selection, fields: Sequence[Field], keys: U64) -> Iterator[RawRow]:
        """Return the key, the digest and the ``fields`` of each selected row in one batch of ``keys``."""
        return self.read_rows(selection, fields, self.render_key_filter(selection, keys), ())
