"""Tests that children keep their parent when its referenced value is equal in the source, but is stored differently."""

from __future__ import annotations

from typing import Any, Final

import pytest
from sql_servers import NewDatabase, run_sql

from gossiper_tools.tablediff import repair

pytestmark = pytest.mark.slow

P, M, S = "postgresql", "mariadb", "sqlite"
OPTIONS: Final[dict[str, Any]] = {"table": "p", "source": "A", "lag_seconds": 0}
PARENT: Final = "create table p (id int primary key, code {} unique, n int unique)"
CHILD: Final = "create table c (id int primary key, code {}, foreign key (code) references p (code) on update set null)"
#: PostgreSQL runs the cascades of such a table even for a superuser.
KEEP_CASCADES: Final = "alter table p add unique (id) deferrable"
PARENT_IDS: Final = "select p.id from c join p using (code)"
UUID: Final = "123e4567-E89B-42d3-a456-42661417400a"


@pytest.mark.parametrize("is_swap", [False, True])
@pytest.mark.parametrize(
    ("source_type", "source_value", "kind", "type_", "value"),
    [
        ("numeric", "1.0", P, "numeric", "1.00"),
        ("float8", "0", P, "float8", "-0"),
        ("jsonb", "[1]", P, "jsonb", "[1.0]"),
        ("bpchar", "a", P, "bpchar", "a "),
        ("uuid", UUID, P, "text", UUID),
        ("uuid", UUID, M, "varchar(36) collate utf8mb4_bin", UUID),
        ("uuid", UUID, S, "text", UUID),
        ("numeric", "1.5", S, "text", "1.50"),
    ],
)
def test_child_keeps_its_parent(
    new_database: NewDatabase,
    source_type: str,
    source_value: str,
    kind: str,
    type_: str,
    value: str,
    is_swap: bool,
) -> None:
    a = new_database(P, PARENT.format(source_type), f"insert into p values (1, '{source_value}', 1), (2, null, 2)")
    b = new_database(kind, PARENT.format(type_), CHILD.format(type_))
    first, second = (2, 1) if is_swap else (3, 4)
    run_sql(b, f"insert into p values (1, '{value}', {first}), (2, null, {second})")
    run_sql(b, f"insert into c values (7, '{value}')")
    if kind == P:
        run_sql(b, KEEP_CASCADES)
    assert repair(a, b, **OPTIONS).updated == 1
    assert not repair(a, b, apply=True, **OPTIONS).completed
    assert run_sql(b, PARENT_IDS) == [(1,)]
    run_sql(b, "delete from c")
    assert repair(a, b, apply=True, **OPTIONS).completed


def test_generated_value_that_may_change_its_form_counts_as_changed(new_database: NewDatabase) -> None:
    parent = "create table p (id int primary key, x numeric, n int, code numeric generated always as (x) stored unique)"
    a = new_database(P, parent.replace("(x)", "(round(x, 2))"), "insert into p values (1, 1.0, 1)")
    b = new_database(P, parent, CHILD.format("numeric"), KEEP_CASCADES, "insert into p values (1, 1.00, 2)")
    run_sql(b, "insert into c values (7, 1)")
    assert not repair(a, b, apply=True, **OPTIONS).completed
    assert run_sql(b, PARENT_IDS) == [(1,)]


@pytest.mark.parametrize("kind", [P, M, S])
@pytest.mark.parametrize(
    ("type_", "value"),
    [("decimal(9, 2)", "1.50"), ("char(3)", "a"), ("timestamp(3)", "2020-01-01 01:02:03.5"), ("uuid", UUID.lower())],
)
def test_value_in_the_same_form_is_no_obstacle(new_database: NewDatabase, kind: str, type_: str, value: str) -> None:
    a = new_database(P, PARENT.format(type_), f"insert into p values (1, '{value}', 1)")
    b = new_database(kind, PARENT.format(type_), CHILD.format(type_), f"insert into p values (1, '{value}', 2)")
    run_sql(b, f"insert into c values (7, '{value}')")
    for apply in (False, True):
        assert repair(a, b, apply=apply, **OPTIONS).updated == 1


def test_column_with_a_fixed_scale_stores_equal_numbers_alike(new_database: NewDatabase) -> None:
    tables = PARENT.format("numeric(9, 2)"), CHILD.format("numeric(9, 2)")
    a = new_database(S, *tables, "insert into p values (1, 1.5, 1)")
    b = new_database(P, *tables, KEEP_CASCADES, "insert into p values (1, 1.5, 2)", "insert into c values (7, 1.5)")
    assert repair(a, b, apply=True, **OPTIONS).completed
    assert run_sql(b, PARENT_IDS) == [(1,)]
