"""Tests that differences are found between every pair of supported databases."""

from __future__ import annotations

import pytest
from sql_servers import NewDatabase

from gossiper_tools.tablediff import compare

KINDS = ("postgresql", "mariadb", "sqlite")
ORDERS = "create table orders (id integer primary key, name varchar(20), price decimal(10, 2), at timestamp null)"


@pytest.mark.parametrize(("first", "second"), [(a, b) for a in KINDS for b in KINDS if a <= b])
def test_each_difference_is_found(new_database: NewDatabase, first: str, second: str) -> None:
    rows = [f"({n}, 'name {n}', {n}.50, '2026-01-01 10:00:{n % 60:02}')" for n in range(500)]
    fill = f"insert into orders values {', '.join(rows)}"
    a = new_database(first, ORDERS, fill)
    assert compare(a, new_database(second, ORDERS, fill), table="orders").equal
    changes = (
        "update orders set name = null where id = 7",
        "update orders set price = 1 where id = 400",
        "delete from orders where id = 9",
        "insert into orders values (900, '', 0, null)",
    )
    result = compare(a, new_database(second, ORDERS, fill, *changes), table="orders", lag_seconds=0)
    assert (result.changed, result.only_first, result.only_second) == (2, 1, 1)
    rows_by_id = {(row.first or row.second or {})["id"]: row for row in result.rows}
    assert rows_by_id["7"].columns == ("name",)
    assert rows_by_id["400"].columns == ("price",)
    assert rows_by_id["9"].second is None
    assert rows_by_id["900"].first is None
