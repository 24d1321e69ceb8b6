"""Turns a seed into a random schema for two databases, the source's rows, and the target's damaged copy of them."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any, Final

from differential.column_types import (
    COLLIDING_KEYS,
    COMMON_FAMILIES,
    COUNTERS,
    ENGINES,
    INTEGER_KEYS,
    MARIADB,
    NATIVE_FAMILIES,
    NUMBERS,
    POSTGRESQL,
    SQLITE,
    TEXT_KEYS,
    TEXTS,
    UUIDS,
    ColumnType,
    Family,
    Invalid,
)

#: The indexes of the two databases in every pair.
SOURCE: Final = 0
TARGET: Final = 1
ENGINE_PAIRS: Final = tuple(product(ENGINES, ENGINES))

_TABLE_NAMES: Final = ("items", "orders", "people", "order", "Mixed Case", "naïve", "100%s", "it's", "a`b", 'a"b')
_COLUMN_NAMES: Final = (
    *("id", "name", "value", "key", "select", "group", "t", "k", "n", "v", "c0", "c1", "hash", "rowid", "camelCase"),
    *("two words", "größe", "50%", "%s", "a?", ":a", "$1", "{a}", "a.b", "a,b", "o'clock", 'x"y', "x`y", "x\\y"),
)
_REFERENTIAL_ACTIONS: Final = ("", "on delete cascade", "on delete cascade on update cascade", "on delete restrict")
#: The size of the occasional large table, which needs several batches.
_LARGE_ROW_COUNT: Final = 1200
#: The column that all tables have if the example has a condition.
FILTER_COLUMN: Final = "region"
#: The SQL conditions, each with the values of `FILTER_COLUMN` that it selects.
CONDITIONS: Final[dict[str, Sequence[int | None]]] = {
    "region < 12": range(12),
    "region % 2 = 0": range(0, 24, 2),
    "region is null or region >= 6": (None, *range(6, 24)),
}

Row = dict[str, Any]
StorableValues = Callable[[Family, ColumnType], Sequence[Any]]


@dataclass
class Column:
    """A column. `types` and `is_required` have one entry per database, and `values` lists what each one stores."""

    name: str
    family: Family
    types: tuple[ColumnType, ColumnType]
    values: tuple[Sequence[Any], Sequence[Any]]
    is_required: tuple[bool, bool] = (False, False)
    is_serial: bool = False
    #: The name of the column that this generated column doubles.
    generated_from: str | None = None


@dataclass
class Reference:
    """A foreign key to the primary key of `parent`."""

    columns: list[Column]
    parent: Table = field(repr=False)
    actions: str
    is_deferred: bool


@dataclass(eq=False)
class Table:
    """A table, with the rows to insert into each database. A database may reject some of them."""

    name: str
    key: list[Column]
    columns: list[Column]
    unique: list[Column] = field(default_factory=list)
    checked: Column | None = None
    references: list[Reference] = field(default_factory=list)
    has_triggers: bool = False
    #: Selects the engine's less common options, such as deferrable constraints or ``without rowid``.
    is_unusual: bool = False
    rows: tuple[list[Row], list[Row]] = field(default_factory=lambda: ([], []))
    #: The columns that are passed as ``key``, if any.
    explicit_key: list[Column] = field(default_factory=list)

    @property
    def chosen_key(self) -> list[Column]:
        """The columns that identify a row in a comparison. Foreign keys always refer to the primary key, `key`."""
        return self.explicit_key or self.key


@dataclass
class Example:
    """Two databases, and the way in which the test repairs one from the other."""

    seed: int
    engines: tuple[str, str]
    tables: list[Table]
    source_has_constraints: bool
    is_restricted: bool
    allow: tuple[str, ...]
    source_is_first: bool
    lists_tables: bool
    runs_script: bool
    where: str | None = None
    may_delete: bool = True
    jobs: int = 1
    #: The names of tables and columns in B that need an explicit mapping, by their names in A.
    mapped_names: dict[str, str] = field(default_factory=dict)
    #: The names in B that differ only in case and underscores, by their names in A.
    similar_names: dict[str, str] = field(default_factory=dict)

    def get_name(self, name: str, side: int) -> str:
        """Return the name that a table or column of A has in the database `side`."""
        if self.source_is_first == (side == SOURCE):
            return name
        return self.mapped_names.get(name) or self.similar_names.get(name, name)

    @property
    def can_suspend_triggers(self) -> bool:
        """Whether the target's user can keep triggers from firing."""
        return self.engines[TARGET] == SQLITE or (self.engines[TARGET] == POSTGRESQL and not self.is_restricted)


def choose_engines(seed: int) -> tuple[str, str]:
    """Return the engines of the source and the target. Consecutive seeds cycle through all pairs."""
    return ENGINE_PAIRS[seed % len(ENGINE_PAIRS)]


class Generator:
    """Generates the example for one seed. The result depends only on the seed and on what the servers can store."""

    def __init__(self, seed: int, find_storable_values: StorableValues, *, is_mysql: bool) -> None:
        self._seed = seed
        self._random = random.Random(seed)
        self._engines = choose_engines(seed)
        self._find_storable_values = find_storable_values
        self._is_mysql = is_mysql
        # Most examples can be repaired completely, because that is the strongest assertion.
        self._has_obstacles = self._chance(0.35)

    def generate(self) -> Example:
        """Return the example."""
        names = self._random.sample(_TABLE_NAMES, self._random.choice((1, 1, 1, 2, 2, 3, 4)))
        links = [
            (child, parent)
            for child, parent in product(range(len(names)), repeat=2)
            if self._chance(0.55 if parent < child else 0.18)
        ]
        parents = {parent for _, parent in links}
        tables = [self._create_table(name, is_referenced=index in parents) for index, name in enumerate(names)]
        for child, parent in links:
            self._add_reference(tables[child], tables[parent], is_backward=parent >= child)
        for table in tables:
            self._random.shuffle(table.columns)
            self._create_rows(table)
        for table in tables:
            self._link_rows(table)
        self._random.shuffle(tables)
        example = Example(
            self._seed,
            self._engines,
            tables,
            source_has_constraints=self._chance(0.4),
            is_restricted=self._chance(0.25),
            allow=(),
            source_is_first=self._chance(0.7),
            lists_tables=self._chance(0.3),
            runs_script=self._chance(0.2),
        )
        risks = []
        has_two_servers = self._engines[0] != self._engines[1]  # Within one database, this risk cannot be accepted.
        if has_two_servers and any(table.has_triggers for table in tables) and not example.can_suspend_triggers:
            risks.append("triggers")
        if example.is_restricted and self._engines[TARGET] == MARIADB:
            risks.append("hidden-references")
        example.allow = tuple(risk for risk in risks if self._chance(0.7))
        self._choose_options(example)
        return example

    def _choose_options(self, example: Example) -> None:
        example.may_delete = self._chance(0.85)
        example.jobs = self._random.choice((1, 1, 3))
        if self._chance(0.4):
            for table in example.tables:
                self._choose_key(table)
        if self._chance(0.4):
            for name in (*_TABLE_NAMES, *_COLUMN_NAMES):
                if self._chance(0.3):
                    example.mapped_names[name] = f"new {name}"
                elif self._chance(0.4):
                    with_inner_underscores = ".".join(map("_".join, name.title().split(".")))
                    example.similar_names[name] = self._random.choice((name.upper(), with_inner_underscores))
        if self._chance(0.3):
            example.where = self._random.choice(list(CONDITIONS))
            for table in example.tables:
                column = replace(self._create_column((), [COUNTERS]), name=FILTER_COLUMN)
                self._add_filled_column(table, column, [None, None, *column.values[SOURCE]])

    def _choose_key(self, table: Table) -> None:
        """Choose a new unique column as the key, or else the columns of the primary key in reverse order."""
        column = replace(self._create_column(table.columns, [COUNTERS, TEXT_KEYS]), is_required=(True, True))
        if table.unique or len(table.rows[SOURCE]) > len(column.values[SOURCE]):
            table.explicit_key = table.key[::-1]
        else:
            table.explicit_key = table.unique = [column]
            self._add_filled_column(table, column, list(column.values[SOURCE]))

    def _add_filled_column(self, table: Table, column: Column, values: list[Any]) -> None:
        """Add a column that gives each primary key the next of `values`, and damage it in some of the target's rows."""
        table.columns.append(column)
        self._random.shuffle(values)
        value_by_key: dict[tuple[Any, ...], Any] = {}
        for row in (*table.rows[SOURCE], *table.rows[TARGET]):
            row[column.name] = value_by_key.setdefault(_get_key(table, row), values[len(value_by_key) % len(values)])
        damage = self._random.choice((0.0, 0.15, 0.3))
        for row in table.rows[TARGET]:
            if self._chance(damage):
                row[column.name] = self._choose_value(column, TARGET)
            elif self._chance(damage):
                other = self._random.choice(table.rows[TARGET])
                row[column.name], other[column.name] = other[column.name], row[column.name]

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _list_type_pairs(self, family: Family) -> list[tuple[ColumnType, ColumnType]]:
        available = [each for each in family.types if not (each.is_mariadb_only and self._is_mysql)]
        sources, targets = ([each for each in available if each.engine == engine] for engine in self._engines)
        if self._engines == (SQLITE, SQLITE):  # Two spellings of one value are different values here.
            return [(a, b) for a, b in product(sources, targets) if a is b or family in (NUMBERS, TEXTS, INTEGER_KEYS)]
        return [pair for pair in product(sources, targets) if any(not each.is_carrier for each in pair)]

    def _create_column(self, siblings: Sequence[Column], families: Sequence[Family]) -> Column:
        family = self._random.choice([family for family in families if self._list_type_pairs(family)])
        pairs = self._list_type_pairs(family)
        self._random.shuffle(pairs)
        for types in pairs:
            in_source, in_target = (list(self._find_storable_values(family, each)) for each in types)
            in_both = [value for value in in_source if value in in_target]
            if len(in_both) >= 2:
                break
        else:
            raise AssertionError(f"no pair of types in the family {family.name} has two values in common")
        values = (in_source if self._has_obstacles and self._chance(0.5) else in_both, in_target)
        return Column(self._choose_name(siblings), family, types, values)

    def _choose_name(self, siblings: Sequence[Column]) -> str:
        taken = {column.name for column in siblings}
        return self._random.choice([name for name in _COLUMN_NAMES if name not in taken] or [f"extra{len(taken)}"])

    def _create_table(self, name: str, *, is_referenced: bool) -> Table:
        columns: list[Column] = []

        def add(*families: Family, is_required: bool = False) -> Column:
            columns.append(self._create_column(columns, families))
            columns[-1].is_required = (is_required, is_required)
            return columns[-1]

        if self._chance(0.3):
            add(COUNTERS, is_required=True).is_serial = True
        else:
            for _ in range(self._random.choice((1, 1, 1, 2, 2, 3))):
                add(INTEGER_KEYS, TEXT_KEYS, UUIDS, TEXT_KEYS if is_referenced else COLLIDING_KEYS, is_required=True)
        table = Table(name, list(columns), columns, has_triggers=self._chance(0.2), is_unusual=self._chance(0.3))
        for _ in range(self._random.randint(0, 6)):
            is_native = self._engines[SOURCE] == self._engines[TARGET] and self._chance(0.35)
            families = NATIVE_FAMILIES if is_native else (*COMMON_FAMILIES, NUMBERS, NUMBERS, TEXTS, TEXTS)
            column = add(*families, is_required=self._chance(0.25))
            if self._has_obstacles and self._chance(0.1):
                column.is_required = (False, True)
            self._add_invalid_values(column)
        if self._chance(0.35):
            for _ in range(self._random.choice((1, 1, 2))):
                table.unique.append(add(COUNTERS, TEXT_KEYS, is_required=self._chance(0.4)))
        if self._chance(0.3):
            table.checked = checked = add(COUNTERS)
            if not self._has_obstacles:
                checked.values = (checked.values[SOURCE][:20], checked.values[TARGET][:20])
            if self._chance(0.5):
                add(COUNTERS).generated_from = checked.name
        return table

    def _add_invalid_values(self, column: Column) -> None:
        if self._engines.count(SQLITE) != 1 or not self._chance(0.3):
            return
        invalid = [Invalid(value) for value in column.family.invalid_in_sqlite]
        in_source, in_target = column.values
        if self._engines[TARGET] == SQLITE:
            # A column of invalid values alone would not show which spelling the application uses.
            if column.types[TARGET].spelling is None and column.family is not UUIDS:
                column.values = (in_source, [*in_target, *invalid])
        elif self._has_obstacles:
            column.values = ([*in_source, *invalid], in_target)

    def _add_reference(self, child: Table, parent: Table, *, is_backward: bool) -> None:
        is_deferred = MARIADB not in self._engines and self._chance(0.3)
        # Rows can form a cycle of required references only if the constraints are checked at commit.
        is_required = (is_deferred or not is_backward) and self._chance(0.4)
        columns = []
        for column in parent.key:
            name = self._choose_name(child.columns)
            columns.append(replace(column, name=name, is_required=(is_required, is_required), is_serial=False))
            child.columns.append(columns[-1])
        actions = self._random.choice((*_REFERENTIAL_ACTIONS, "" if is_required else "on delete set null"))
        if is_backward and is_required and "restrict" in actions:  # This action cannot be deferred.
            actions = ""
        child.references.append(Reference(columns, parent, actions, is_deferred))

    def _choose_value(self, column: Column, side: int, neighbor_of: Any = None) -> Any:
        values = column.values[side]
        if not column.is_required[side] and self._chance(0.15):
            return None
        if neighbor_of in values and self._chance(0.7):
            return values[(values.index(neighbor_of) + self._random.choice((-1, 1))) % len(values)]
        return self._random.choice(values)

    def _create_row(self, table: Table, side: int, others: Sequence[Row]) -> Row:
        """Return a row whose key and unique values differ from those of `others`, unless few values remain."""
        row = {column.name: self._choose_value(column, side) for column in table.columns}
        for columns in (table.key, table.unique):
            for _ in range(10):
                if not any(all(row[each.name] == other[each.name] for each in columns) for other in others):
                    break
                row |= {column.name: self._choose_value(column, side) for column in columns}
        return row

    def _create_rows(self, table: Table) -> None:
        source, target = table.rows
        if table.key[0].is_serial and not table.unique and self._chance(0.03):
            for number in range(_LARGE_ROW_COUNT):
                source.append(self._create_row(table, SOURCE, ()) | {table.key[0].name: str(number)})
        else:
            for _ in range(self._random.choice((0, 1, 3, 6, 6, 9, 9, 12))):
                source.append(self._create_row(table, SOURCE, source))
        damage = self._random.choice((0.0, 0.15, 0.3, 0.3, 0.6, 1.0))
        loss = 1.0 if self._chance(0.05) else damage / 3
        target.extend(dict(row) for row in source if not self._chance(loss))
        others = [column for column in table.columns if column not in table.key]
        for row in target:
            if others and self._chance(damage):
                for column in self._random.choices(others, k=self._random.choice((1, 1, 1, 3))):
                    row[column.name] = self._choose_value(column, TARGET, row[column.name])
            if self._chance(damage / 6):
                column = self._random.choice(table.key)
                row[column.name] = self._choose_value(column, TARGET, row[column.name])
        for _ in range(3):
            if self._chance(damage):
                target.append(self._create_row(table, TARGET, target))
        if table.unique and len(target) >= 3 and self._chance(0.5):
            cycle = self._random.sample(target, self._random.choice((2, 3)))
            values = [{column.name: row[column.name] for column in table.unique} for row in cycle]
            for index, row in enumerate(cycle):
                row.update(values[index - 1])

    def _link_rows(self, table: Table) -> None:
        """Point the foreign keys at existing rows. Most target rows refer to the same row as in the source."""
        for reference in table.references:
            names = [column.name for column in reference.columns]
            parent_of: dict[tuple[Any, ...], tuple[Any, ...]] = {}
            for side in (SOURCE, TARGET):
                parents = [_get_key(reference.parent, row) for row in reference.parent.rows[side]]
                null = (None,) * len(names)
                for row in table.rows[side]:
                    if side == SOURCE and self._has_obstacles and self._chance(0.03):
                        continue  # The random values probably refer to no row.
                    parent = parent_of.get(_get_key(table, row))
                    if parent is None or (parent != null and parent not in parents) or self._chance(0.1):
                        is_null = not parents or (not reference.columns[0].is_required[side] and self._chance(0.25))
                        parent = null if is_null else self._random.choice(parents)
                    parent_of[_get_key(table, row)] = parent
                    row.update(zip(names, parent, strict=True))


def _get_key(table: Table, row: Row) -> tuple[Any, ...]:
    return tuple(row[column.name] for column in table.key)
