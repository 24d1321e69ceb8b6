"""Defines :class:`Target`, which knows the rules of one table and renders the statements that write to it.

:mod:`gossiper_tools.tablediff.writing` decides what is written in which transaction, and verifies the result.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache, cached_property
from typing import Any, Final

from gossiper_tools.tablediff.capacity import Capacity
from gossiper_tools.tablediff.dialects.base import Database
from gossiper_tools.tablediff.errors import Cause, Risk, TableRejectedError, UnwritableRowsError
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Column, Field, Kind, Selection, Table
from gossiper_tools.tablediff.values import Converter, Invalid, RawValue, Row, convert_row, format_value

#: The number of existing values from which the format of a column is inferred.
_SAMPLE_SIZE: Final = 100
#: The number of characters of a value that a message quotes.
_QUOTED_LENGTH_MAX: Final = 60

#: The values of one row in the form that the target's driver accepts.
Parameters = tuple[Any, ...]
#: An SQL statement and its parameters.
Statement = tuple[str, Sequence[Any]]


class Action(Enum):
    """The way in which a row is repaired."""

    INSERT = auto()
    UPDATE = auto()
    DELETE = auto()
    REINSERT = auto()
    """An update that deletes the row and inserts it again. Unlike ``UPDATE``, it lets rows swap unique values."""


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A foreign key from ``columns`` of ``child`` to ``parent_columns`` of ``parent``. Either may be a partition."""

    child: TableName
    columns: tuple[str, ...]
    parent: TableName
    parent_columns: tuple[str, ...]
    cascades: bool
    """Whether the database changes the children when their parent is deleted or updated."""
    is_match_full: bool = False
    """Whether a reference must be either entirely NULL or not NULL at all."""
    deferrable_name: str | None = None
    """The quoted name of the constraint, if its check can be deferred."""

    def covers_key(self, parent: Selection) -> bool:
        """Return True if a reference includes the key by which the parent table is compared."""
        return all(field.name in self.parent_columns for field in parent.key)

    def is_protected(self, parent: Selection, action: Action) -> bool:
        """Return True if enforcing this key suffices to protect the children from one statement on their parents.

        The database accepts an update in which another row takes over the referenced value, and with it the children.
        """
        return not self.cascades and (action is Action.DELETE or self.covers_key(parent))


@dataclass(frozen=True, slots=True)
class WriteRequest:
    """A table that is to be written, and the table from which the rows come."""

    database: Database
    selection: Selection
    source: Database
    source_selection: Selection
    is_dry_run: bool
    where: str | None = None
    """The user's condition, which a row must still match when it is deleted."""


class Target(ABC):
    """A table that rows are written to.

    The database's enforcement of foreign keys is suspended where possible, so that no cascade runs and rows in a cycle
    can be written. The writer then checks the foreign keys itself.

    Attributes:
        fields: The compared fields that can be written, which are those that are not generated.
        locator_fields: The key columns in their stored form. An existing row is addressed by these values.
        kept_fields: The columns that are not compared, and whose values must survive a repair.
        outgoing: The foreign keys by which this table references a table.
        incoming: The foreign keys that reference this table.
        keyed_parents: The parent tables that are compared by a key which the references to them do not include.
        guarded_columns: The columns that a table which this user cannot see may reference. If there are any, no row
            is deleted and none of these columns is changed.
        index_locks: The conditions that lock a row in the indexes which ``row_lock_clause`` does not cover.
        is_reader: Whether this is a dry run by a user who may not write. It assumes that another user will apply it.
        sequence_positions: The value to which each sequence of the table was advanced, or None if it was not.
        notes: Side effects and omissions that the user must know about, by subject.
    """

    row_lock_clause = " for update skip locked"
    """The clause that locks rows before they are verified and written. Rows locked by other sessions are skipped."""
    parent_lock_clause = ""
    """The clause that keeps the parents of written rows from being deleted."""
    insert_verb = "insert"
    update_verb = "update"
    insert_override_clause = ""
    """The clause that goes between the column list and the values of an INSERT statement."""
    script_hint: str
    """The command that runs a script and stops at the first error."""

    def __init__(self, request: WriteRequest) -> None:
        """Inspect the table.

        Raises:
            TableRejectedError: The table cannot be written safely.
        """
        self.request: Final = request
        self.database: Final = request.database
        self.selection: Final = request.selection
        self.table: Final = request.selection.table
        self.describe: Final[Callable[[TableName], Table]] = cache(self.database.describe)
        self.fields: Final = tuple(field for field in self.selection.fields if not field.column.is_generated)
        self.locator_fields: Final = tuple(Field.from_column(field.column) for field in self.selection.key)
        compared_columns = {field.column for field in self.selection.fields}
        self.kept_fields: Final = tuple(
            Field.from_column(column)
            for column in self.table.columns
            if column not in compared_columns and not column.is_generated
        )
        self.guarded_columns: frozenset[str] = frozenset()
        self.sequence_positions: dict[str, int | None] = {}
        self.notes: Final[dict[str, str]] = {}
        self.keyed_parents: Final[dict[ForeignKey, Selection]] = {}
        self.index_locks: list[str] = []
        self._check_table()
        self.is_reader: Final = request.is_dry_run and not self.can_write()
        if self.is_reader:
            self.notes["reader"] = (
                "this user may not write the table, so the plan assumes one with all privileges; it omits the triggers,"
                " foreign keys and sequences that this user cannot see"
            )
        self.outgoing, self.incoming = self.fetch_foreign_keys(self.table.name)
        self.inspect()
        self._capacities = self.fetch_capacities()
        self._required_indices = self.selection.find_indices(
            [field.name for field in self.fields if not self._capacities[field.name].is_nullable]
        )
        self._encoders = [self._make_checked_encoder(field) for field in self.selection.fields]
        self._locator_encoders = [self.make_encoder(field) for field in self.locator_fields]

    def _check_table(self) -> None:
        name = self.table.name
        if self.table.unwritable_reason:
            raise TableRejectedError(
                f"{name} {self.table.unwritable_reason}; it can be compared or be the --source, but not be written"
            )
        if self.table.has_hidden_columns:
            raise TableRejectedError(f"this user may read only some columns of {name}; grant SELECT on the whole table")
        if not self.selection.has_unique_index:
            # Statements find rows by the database's equality, under which 'Ann' and 'ann' may be the same key.
            key = self.render_columns(self.selection.key)
            if self.database.execute(f"select 1 from {self.table.sql_name} group by {key} having count(*) > 1 limit 1"):
                raise TableRejectedError(
                    f"the key of {name} is not unique under its collation; choose another key with --key"
                )

    # --- The rules of the table ---

    @abstractmethod
    def inspect(self) -> None:
        """Raise :class:`TableRejectedError` if a write would have unwanted side effects."""

    @abstractmethod
    def fetch_foreign_keys(self, name: TableName) -> tuple[list[ForeignKey], list[ForeignKey]]:
        """Return the foreign keys of any table of this database, and those that reference it."""

    def find_root(self, name: TableName) -> Hashable:
        """Return an ID that a table of this database shares with its partitions."""
        return name

    def can_write(self) -> bool:
        """Return True if this user may insert, update or delete rows."""
        return True

    @abstractmethod
    def fetch_capacities(self) -> dict[str, Capacity]:
        """Return the declared limits of each column."""

    @abstractmethod
    def is_enforcing(self, action: Action, *, is_joint: bool) -> bool:
        """Return True if the database enforces foreign keys, and runs their cascades, while ``action`` is applied."""

    @abstractmethod
    def render_setup(self, *, is_enforcing: bool, is_joint: bool) -> list[str]:
        """Return the statements that precede writes to this table within a transaction."""

    def render_teardown(self) -> list[str]:
        """Return the statements that follow writes to this table within a transaction."""
        return []

    def wait_for_replication(self) -> None:  # noqa: B027 - Only some databases can be fed by replication.
        """Wait until replication has delivered everything that has been read from the source so far."""

    def fetch_replicated_digests(self, keys: Sequence[int]) -> dict[int, int] | None:
        """Return the digests of the source rows that are fully replicated, or None if there is no replication.

        This is called after the rows were written and before they are committed.
        """
        del keys
        return None

    def render_sequence_updates(self, action: Action, rows: Iterable[Row]) -> list[str]:
        """Return the statements that advance the table's sequences past the written ``rows``."""
        del action, rows
        return []

    def is_updatable(self, column: Column) -> bool:
        """Return True if an UPDATE can assign a value to ``column``."""
        return not column.is_generated

    def require(self, risk: Risk, problem: str) -> None:
        """Record ``problem`` as a note if the user accepts ``risk``.

        Raises:
            TableRejectedError: The user has not accepted the risk.
        """
        if risk is Risk.TRIGGERS:
            problem += "; a row that swaps a unique value is deleted and inserted again"
            problem += "; an undo does not revert what a trigger writes"
        if risk not in self.database.allowed_risks:
            raise TableRejectedError(f"{self.table.name}: {problem}; to accept this risk, use --allow {risk}")
        self.notes[problem] = f"accepted with --allow {risk}: {problem}"

    def note_suspended_triggers(self, names: Sequence[str]) -> None:
        """Record that the triggers ``names`` do not fire for the repaired rows."""
        if names:
            self.notes["triggers"] = f"triggers that do not fire for repaired rows: {', '.join(sorted(set(names)))}"

    # --- Values ---

    @abstractmethod
    def make_encoder(self, field: Field) -> Converter:
        """Return a function that converts a value to a parameter, or raises ``ValueError`` with the reason."""

    def check_stored_value(self, field: Field, value: Any, parameter: Any) -> None:
        """Raise ``ValueError`` with the reason if the column would change ``value``, encoded as ``parameter``."""
        del field, value, parameter

    @abstractmethod
    def render_literal(self, parameter: Any) -> str:
        """Return a parameter as an SQL literal on one line, whose meaning does not depend on session settings."""

    def fetch_samples(self, column: Column) -> list[RawValue]:
        """Return some values of ``column`` other than NULL, or if it has none, of the nearest one that it references.

        A reference that is spelled unlike its parent, such as a UUID without hyphens, would violate its foreign key.
        """
        candidates = [(self.table.name, column.name)]
        for table_name, column_name in candidates:  # The list grows, as in a breadth-first search.
            if samples := self._read_samples(self.describe(table_name), column_name):
                return samples
            outgoing, _ = self.fetch_foreign_keys(table_name)
            for foreign_key in outgoing:
                for name, parent_name in zip(foreign_key.columns, foreign_key.parent_columns, strict=True):
                    if name == column_name and (foreign_key.parent, parent_name) not in candidates:
                        candidates.append((foreign_key.parent, parent_name))
        return []

    def _read_samples(self, table: Table, column_name: str) -> list[RawValue]:
        field, name = Field.from_column(table.get_column(column_name)), self.database.quote(column_name)
        query = f"select {self.database.render_value(field)} from {table.sql_name} where {name} is not null"
        parse = self.database.make_parser(field)
        return [parse(raw) for (raw,) in self.database.stream(f"{query} limit {_SAMPLE_SIZE}")]

    def _make_checked_encoder(self, field: Field) -> Converter:
        if field.column.is_generated and field not in self.selection.key:
            return lambda _: None
        encode, capacity = self.make_encoder(field), self._capacities[field.name]

        def encode_or_reject(value: Any) -> Any:
            if type(value) is Invalid:
                raise UnwritableRowsError(
                    f"column {field.name}: {quote_value(value)} is not a valid {field.kind} value"
                )
            try:
                capacity.check(field, value)
                parameter = encode(value)
                self.check_stored_value(field, value, parameter)
            except (ArithmeticError, RecursionError, ValueError) as error:
                reason = "it is not valid Unicode" if isinstance(error, UnicodeError) else error
                raise UnwritableRowsError(f"column {field.name} cannot hold {quote_value(value)}: {reason}") from error
            return parameter

        return encode_or_reject

    def encode(self, row: Row) -> Parameters:
        """Convert a source row to one parameter per compared field, or raise :class:`UnwritableRowsError`."""
        for index in self._required_indices:
            if row[index] is None:
                raise UnwritableRowsError(f"column {self.selection.fields[index].name} cannot hold NULL")
        return convert_row(self._encoders, row)

    def has_one_form(self, field: Field) -> bool:
        """Return True if the column stores equal values alike, unlike one that can hold both 1.0 and 1.00."""
        column, capacity = field.column, self._capacities[field.name]
        if column.type == "numeric":
            return capacity.scale is not None
        if column.type == "bpchar":
            return capacity.length is not None
        return field.kind is column.kind and column.kind not in (Kind.FLOAT, Kind.JSON, Kind.LIST, Kind.NATIVE)

    def keeps_form(self, index: int, stored: RawValue, row: Row) -> bool:
        """Return True if writing ``row`` is known to leave its equal value of field ``index`` exactly as ``stored``."""
        field = self.selection.fields[index]
        if stored is None or self.has_one_form(field):
            return True
        # The form of a generated value is up to the database, and a bpchar is read without its trailing spaces.
        if field.column.is_generated or field.column.type == "bpchar":
            return False
        stored_field = Field.from_column(field.column)
        parse, encode = self.database.make_parser(stored_field), self.make_encoder(stored_field)
        return bool(encode(parse(stored)) == self._encoders[index](row[index]))

    def encode_locator(self, locator: Row) -> Parameters:
        """Convert the values of the ``locator_fields`` to parameters."""
        return convert_row(self._locator_encoders, locator)

    @cached_property
    def _written_indices(self) -> list[int]:
        return [index for index, field in enumerate(self.selection.fields) if not field.column.is_generated]

    @cached_property
    def updated_indices(self) -> list[int]:
        """The indices of the compared fields that an UPDATE assigns."""
        fields = self.selection.fields
        return [
            index for index in range(self.selection.key_length, len(fields)) if self.is_updatable(fields[index].column)
        ]

    @cached_property
    def updated_fields(self) -> list[Field]:
        """The compared fields that an UPDATE assigns."""
        return [self.selection.fields[index] for index in self.updated_indices]

    @cached_property
    def fixed_columns(self) -> frozenset[str]:
        """The compared columns that can be changed only by reinserting the row."""
        fields = self.selection.fields[self.selection.key_length :]
        return frozenset(field.name for field in fields if field in self.fields and field not in self.updated_fields)

    def is_affected(self, foreign_key: ForeignKey, changed_columns: Collection[str]) -> bool:
        """Return True if changing these columns can remove a value that ``foreign_key`` references.

        Any update can move a row out of a partition.
        """
        return foreign_key.parent != self.table.name or any(
            name in changed_columns for name in foreign_key.parent_columns
        )

    def select_written(self, row: Parameters) -> Parameters:
        """Return the parameters of ``row`` that belong to :attr:`fields`."""
        return row if len(row) == len(self.fields) else tuple([row[index] for index in self._written_indices])

    # --- Statements ---

    def render_columns(self, fields: Sequence[Field], qualifier: str = "") -> str:
        """Return a comma-separated list of quoted column names."""
        return ", ".join(qualifier + self.database.quote(field.name) for field in fields)

    def render_source(self, table: Table) -> str:
        """Return the FROM item for the rows of ``table`` to which its foreign keys apply."""
        return table.sql_name

    def render_operand(self, column: Column, qualifier: str) -> str:
        """Return SQL for ``column`` as an operand of :meth:`render_equals`."""
        return qualifier + self.database.quote(column.name)

    def render_equals(self, column: Column, qualifier: str, other: str) -> str:
        """Return a condition that compares ``column`` with ``other`` by the column's own equality."""
        return f"{self.render_operand(column, qualifier)} = {other}"

    def render_join(self, foreign_key: ForeignKey, parent_qualifier: str, child_qualifier: str) -> str:
        """Return the condition under which a child row references a parent row."""
        parent, child = self.describe(foreign_key.parent), self.describe(foreign_key.child)
        return " and ".join(
            self.render_equals(
                parent.get_column(parent_name),
                parent_qualifier,
                self.render_operand(child.get_column(child_name), child_qualifier),
            )
            for parent_name, child_name in zip(foreign_key.parent_columns, foreign_key.columns, strict=True)
        )

    def render_in(
        self, fields: Sequence[Field], rows: Sequence[Parameters], qualifier: str, parameters: list[Any]
    ) -> str:
        """Return a condition that matches the rows whose ``fields`` equal one of ``rows``, and can use an index."""
        if len(fields) == 1 and all(type(value) is int for (value,) in rows):
            column = self.render_columns(fields, qualifier)
            return self.database.render_integer_filter(column, sorted({value for (value,) in rows}))
        return self.render_tuple_filter(fields, rows, qualifier, parameters)

    @abstractmethod
    def render_tuple_filter(
        self, fields: Sequence[Field], rows: Sequence[Parameters], qualifier: str, parameters: list[Any]
    ) -> str:
        """Return the condition of :meth:`render_in` for values other than single integers."""

    def render_preserving_assignments(self) -> list[str]:
        """Return the assignments with which an UPDATE keeps the uncompared columns unchanged."""
        return []

    def render_row_statement(
        self, action: Action, fields: Sequence[Field], row: Parameters, bind: Callable[[Any], str]
    ) -> str:
        """Return the statement for one row. For an update or a deletion, ``row`` ends with the row's locator."""
        table, quote = self.table.sql_name, self.database.quote
        if action is Action.INSERT:
            columns, values = self.render_columns(fields), ", ".join(map(bind, row))
            return f"{self.insert_verb} into {table} ({columns}){self.insert_override_clause} values ({values})"
        assignments = [f"{quote(field.name)} = {bind(value)}" for field, value in zip(fields, row, strict=False)]
        where = " and ".join(
            self.render_equals(field.column, "", bind(value))
            for field, value in zip(self.locator_fields, row[len(fields) :], strict=True)
        )
        if action is Action.DELETE:
            return f"delete from {table} where {where}"
        assignments += self.render_preserving_assignments()
        return f"{self.update_verb} {table} set {', '.join(assignments)} where {where}"

    def build_row_statements(
        self, action: Action, fields: Sequence[Field], rows: Sequence[Parameters]
    ) -> Iterator[Statement]:
        """Yield one statement with bound parameters for each row."""
        for row in rows:
            parameters: list[Any] = []
            bind = lambda value, parameters=parameters: self.database.bind(value, parameters)  # noqa: E731
            yield self.render_row_statement(action, fields, row, bind), parameters

    @abstractmethod
    def execute_rows(self, action: Action, fields: Sequence[Field], rows: Sequence[Parameters]) -> int:
        """Insert, update or delete ``rows``, laid out as for :meth:`render_row_statement`, and count the matches."""

    def write_rows(self, action: Action, fields: Sequence[Field], rows: Sequence[Parameters]) -> None:
        """Call :meth:`execute_rows`.

        Raises:
            UnwritableRowsError: The database rejected a row, or a statement matched more or fewer rows than intended.
        """
        if (count := self.execute_rows(action, fields, rows)) != len(rows):
            raise UnwritableRowsError(f"its key matches {count} rows instead of one", Cause.CONCURRENT)

    def write_together(
        self, action: Action, parts: Sequence[tuple[Target, Sequence[Field], Sequence[Parameters]]]
    ) -> bool:
        """Write to several tables in one statement, and return False if this database cannot do that."""
        del action, parts
        return False

    @abstractmethod
    def render_script_frame(self) -> tuple[list[str], list[str]]:
        """Return the statements that begin and that end a script. They leave the session's settings as they were."""


def quote_value(value: Any) -> str:
    """Return a value for use in a message, truncated if it is long."""
    raw = value.raw if isinstance(value, Invalid) else value
    text = format_value(raw[: _QUOTED_LENGTH_MAX + 1] if isinstance(raw, str | bytes) else raw)
    if text is None:
        return "NULL"
    text = text if len(text) <= _QUOTED_LENGTH_MAX else f"{text[:_QUOTED_LENGTH_MAX]}..."
    return repr(text) if isinstance(raw, str) else text


def group_foreign_keys(
    name: TableName, columns: Mapping[tuple[Any, TableName, TableName], Sequence[tuple[str, str]]], *, cascades: bool
) -> tuple[list[ForeignKey], list[ForeignKey]]:
    """Return the foreign keys from and to ``name``, given the column pairs of each ``(constraint, child, parent)``."""
    keys = []
    for (_, child, parent), pairs in columns.items():
        child_columns, parent_columns = zip(*pairs, strict=True)
        keys.append(ForeignKey(child, child_columns, parent, parent_columns, cascades))
    return [key for key in keys if key.child == name], [key for key in keys if key.parent == name]
