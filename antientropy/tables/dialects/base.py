"""What every database can do for a comparison; ``open_database`` opens one by its URL.

``postgresql.py``, ``mysql.py`` and ``sqlite.py`` have what each writes in its own way. All answers are columns of
numbers; only rows that differ are ever read as rows.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import urlsplit, urlunsplit

import numpy as np

from antientropy.tables.difference import PARTS, Parts, RowText
from antientropy.tables.errors import DatabaseError
from antientropy.tables.iblt import GROUPS, HALF_MASK, PLACE_BITS, U64, Cells, Elements
from antientropy.tables.schema import Field, Kind, Selection, Table

if TYPE_CHECKING:
    from antientropy.tables.dialects.writer import Writer

#: Longer values enter the text of a row by their SHA-256: a server may refuse to build a text of many megabytes.
LONG_BYTES: Final = 1_000
#: Kinds whose text may hold anything; its length stands before it, so that nothing can move between columns.
FREE_KINDS: Final = frozenset((Kind.TEXT, Kind.OTHER, Kind.JSON, Kind.ARRAY))
#: Keys named in one query: 100 kB of SQL if an index finds each of them, and some MB if the query reads all rows.
_INTEGERS_PER_QUERY: Final = 10_000
_DIGESTS_PER_QUERY: Final = 300_000


def batches(selection: Selection, keys: U64) -> Iterator[U64]:
    """Keys for one query after the other."""
    size = _INTEGERS_PER_QUERY if selection.has_integer_key else _DIGESTS_PER_QUERY
    for start in range(0, len(keys), size):
        yield keys[start : start + size]


class Database(ABC):
    """A connection to a database, for one thread at a time. It only reads, unless it was opened for writing.

    All methods see the tables as they were at the last :meth:`refresh`. They raise :class:`DatabaseError` when the
    database fails, and :class:`~antientropy.tables.errors.TableRefusedError` when a table cannot be compared.
    """

    kind: str
    """The name of the module."""
    title: str
    """For messages: the URL without the password."""
    quotes = '"'
    """Around names."""
    division = "/"
    """Of integers."""
    size = "octet_length({})"
    """SQL for the bytes of a value."""
    sha256_of_text: str
    """SQL for the hexadecimal digits."""
    sha256_of_bytes: str
    hashed: str
    """SQL for the first 64 bits of the SHA-256 of a text, as a number that is signed or not."""
    fence = ""
    """Ends a query that is not to be merged into the one around it, which would compute each digest several times."""
    own_hash: str = ""
    """Databases that say the same here, and not nothing, write and hash all values alike."""

    # -- what each database does in its own way

    @abstractmethod
    def refresh(self) -> None:
        """Let go of the snapshot, and of everything that others could wait for.

        The next question sees what is committed then.
        """

    def blocks_others(self) -> bool:
        """Called by another thread: whether somebody waits for a lock that our reading holds, to alter the table."""
        return False

    @abstractmethod
    def tables(self, schema: str | None = None) -> list[str]:
        """The names of all tables of a schema; by default of the usual one."""

    @abstractmethod
    def describe(self, name: str) -> Table:
        """Columns and keys of a table."""

    @abstractmethod
    def scan(self, selection: Selection, parts: Parts) -> tuple[int, int]:
        """Read all selected rows: their number and the XOR of their digests. The database keeps those of the parts."""

    @abstractmethod
    def part_digests(self) -> bytes:
        """What the last scan has kept: the last ``PART_BYTES`` of the XOR of the digests in each part."""

    @abstractmethod
    def cells(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Cells]:
        """The number of selected rows that meet a condition, and their cells, so many in each group."""

    @abstractmethod
    def cancel(self) -> None:
        """Called by another thread: what is asked at the moment ends with an error, and so does its load."""

    @abstractmethod
    def close(self) -> None:
        """End the connection."""

    @abstractmethod
    def ask(self, query: str, parameters: Sequence[Any] | None = None) -> Sequence[Any]:
        """The rows that a query gives. Without parameters a per cent sign in it is one."""

    @abstractmethod
    def text(self, field: Field) -> str:
        """SQL for a value as text of its kind: equal values have equal texts in all databases."""

    @abstractmethod
    def packed(self, selection: Selection, condition: str | None) -> Elements:
        """Digest and key of the selected rows that meet a condition."""

    @abstractmethod
    def open_writer(self, selection: Selection) -> Writer:
        """Return a writer for the selected table. The database must have been opened with ``writable=True``.

        Raises:
            TableRefusedError: The table cannot be written safely.
        """

    # -- what follows from that

    def quote(self, name: str) -> str:
        """The name of a column or table in SQL."""
        return self.quotes + name.replace(self.quotes, 2 * self.quotes) + self.quotes

    def joined(self, *texts: str) -> str:
        """SQL for one text of several; NULL if one of them is."""
        return " || ".join(texts)

    def digest(self, fields: Sequence[Field], selection: Selection) -> str:
        """SQL for 64 bits, signed or not, that depend on all these values."""
        del selection  # of which PostgreSQL needs to know more
        return self.hashed.format(self.whole(fields))

    def whole(self, fields: Sequence[Field]) -> str:
        """SQL for one text of all these values."""
        parts = [part for field in fields for part in (f"coalesce({self.marked(field)}, 'N')", "'|'")]
        return self.joined(*parts[:-1])

    def marked(self, field: Field) -> str:
        """The same as :meth:`text`, but so that nothing can move between columns; long values by their SHA-256."""
        text, name = self.text(field), self.quote(field.name)
        if field.kind is Kind.BYTES:
            digest = self.sha256_of_bytes.format(name)
            return f"case when {self.size.format(name)} > {LONG_BYTES} then {digest} else {text} end"
        if field.kind not in FREE_KINDS:
            return text
        size, digest = self.size.format(text), self.sha256_of_text.format(text)
        return self.joined(size, "':'", f"case when {size} > {LONG_BYTES} then {digest} else {text} end")

    def key(self, selection: Selection) -> str:
        """SQL for the key as one number of 64 bits, signed or not."""
        if selection.has_integer_key:
            return self.quote(selection.key[0].name)
        return self.digest(selection.key, selection)

    def rows_query(self, selection: Selection, condition: str | None = None) -> str:
        """SQL for digest ``h`` and key ``k`` of each row."""
        return (
            f"select {self.digest(selection.fields, selection)} h, {self.key(selection)} k"
            f" from {selection.table.name}{self.where(selection, condition)}{self.fence}"
        )

    def where(self, selection: Selection, condition: str | None = None) -> str:
        """The ``where`` of a selection; a comment at the end of the user's condition ends with its line."""
        conditions = [f"({one}\n)" for one in (selection.where, condition) if one]
        return f" where {' and '.join(conditions)}" if conditions else ""

    def part(self, selection: Selection, parts: Parts) -> str:
        """SQL for the part of the table in which a row lies."""
        key = self.key(selection)
        return f"({key} - ({parts.first})) {self.division} {parts.width}" if parts.width else f"{key} & {PARTS - 1}"

    def in_parts(self, selection: Selection, parts: Parts, chosen: Sequence[int] = range(PARTS)) -> str | None:
        """The condition that a row lies in one of these parts, which ascend. An index finds the first and the last."""
        conditions = (
            [] if len(chosen) == PARTS else [f"{self.part(selection, parts)} in ({', '.join(map(str, chosen))})"]
        )
        if parts.span and not (parts.is_whole and len(chosen) == PARTS):
            first, last = parts.span
            if parts.width:
                last = min(last, first + (chosen[-1] + 1) * parts.width - 1)
                first += chosen[0] * parts.width
            # The column as it is: no index finds a cast.
            conditions.append(f"{self.quote(selection.key[0].name)} between {first} and {last}")
        return " and ".join(conditions) or None

    def cells_query(self, selection: Selection, condition: str | None, size: int) -> str:
        """SQL for count ``n`` and the XORs ``h``, ``k`` and ``g`` of each cell that is not empty."""
        groups = " union all ".join(f"select {group} one" for group in range(GROUPS))
        bits = f"((h >> (one * {PLACE_BITS})) & {(1 << PLACE_BITS) - 1})"
        return f"""select one * {size} + (({bits} * {size}) >> {PLACE_BITS}) place,
                count(*) n, bit_xor(h) h, bit_xor(k) k, bit_xor((h & {HALF_MASK}) * ((h >> 33) & {HALF_MASK})) g
            from ({self.rows_query(selection, condition)}) r cross join ({groups}) one_of group by 1"""

    def among(self, selection: Selection, keys: U64) -> str:
        """The condition that a row has one of these keys. Neighbours are named by the first and the last."""
        if not selection.has_integer_key:
            return f"{self.key(selection)} in ({', '.join(map(str, self.numbers(keys)))})"
        integers = keys.view(np.int64)
        first, last = int(integers.min()), int(integers.max())
        name = self.quote(selection.key[0].name)
        if last - first + 1 == len(keys):
            return f"{name} between {first} and {last}"
        return f"{name} in ({', '.join(map(str, integers.tolist()))})"

    def numbers(self, digests: U64) -> list[int]:
        """Digests as the database writes them: with a sign, where it has no others."""
        signed: list[int] = digests.view(np.int64).tolist()
        return signed

    def key_ends(self, selection: Selection) -> tuple[int, int] | None:
        """The least and the greatest integer key of the table, by its index; None if it is empty."""
        key = self.quote(selection.key[0].name)
        ((first, last),) = self.ask(f"select min({key}), max({key}) from {selection.table.name}")
        return None if first is None else (first, last)

    def elements_at(self, selection: Selection, keys: U64) -> Elements:
        """Digest and key of the selected rows that have these keys."""
        return Elements.concatenated(
            self.packed(selection, self.among(selection, some)) for some in batches(selection, keys)
        )

    def total_at(self, selection: Selection, keys: U64) -> tuple[int, int]:
        """Number of the selected rows that have these keys, and XOR of their digests."""
        count, xor = 0, 0
        for some in batches(selection, keys):
            query = self.rows_query(selection, self.among(selection, some))
            ((rows, digests),) = self.ask(f"select count(*), coalesce(bit_xor(h), 0) from ({query}) r")
            count, xor = count + int(rows), xor ^ (int(digests) % 2**64)
        return count, xor

    def rows(
        self, selection: Selection, keys: U64, text: Callable[[Field], str] | None = None
    ) -> Iterator[tuple[int, RowText]]:
        """Key and values of the selected rows that have these keys; ``text`` is SQL for values in another form."""
        texts = ", ".join(map(text or self.text, selection.fields))
        for some in batches(selection, keys):
            where = self.where(selection, self.among(selection, some))
            for key, *values in self.ask(f"select {self.key(selection)}, {texts} from {selection.table.name}{where}"):
                yield int(key) % 2**64, tuple(values)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_MODULES: Final = {
    **dict.fromkeys(("postgresql", "postgres"), "postgresql"),
    **dict.fromkeys(("mysql", "mariadb"), "mysql"),
    "sqlite": "sqlite",
}


def open_database(url: str, *, writable: bool = False) -> Database:
    """Connect to ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.

    Args:
        url: of the database.
        writable: without a snapshot; each statement sees what is committed, and is committed itself.

    Raises:
        DatabaseError: an unknown kind of URL, a driver that is not installed, or no connection.
    """
    scheme = url.partition("://")[0].partition("+")[0]  # SQLAlchemy writes postgresql+psycopg://
    module = _MODULES.get(scheme) if "://" in url else None
    if module is None:
        raise DatabaseError(f"{without_password(url)} is no postgresql://, mysql:// or sqlite:/// URL")
    opened: Database = import_module(f"antientropy.tables.dialects.{module}").connect(url, writable=writable)
    return opened


def without_password(url: str) -> str:
    """The URL, to be shown."""
    parts = urlsplit(url)
    if "@" not in parts.netloc:
        return url.partition("?")[0] if "password" in parts.query else url
    user, _, host = parts.netloc.rpartition("@")
    return urlunsplit(parts._replace(netloc=f"{user.partition(':')[0]}@{host}", query=""))
