"""Tests that repair copies a schema created by Django's ``migrate`` in a form that Django can use."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import dataclass
from itertools import product
from typing import Final

import pytest
from django_shop import application
from sql_servers import SqlServer, new_sqlite

from gossiper_tools.tablediff import TableRejectedError, compare, repair_schema

KINDS: Final = ("postgresql", "mariadb", "sqlite")
WARRANTIES: Final = "django_shop_warranty"


@dataclass(frozen=True)
class Site:
    """The Django process, and the URLs of its databases by kind."""

    process: Executor
    sources: dict[str, str]
    targets: dict[str, str]


@pytest.fixture(scope="module")
def site(postgresql: SqlServer, mariadb: SqlServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("django")
    sources, targets = (
        dict(zip(KINDS, (postgresql.new_database(), mariadb.new_database(), new_sqlite(directory)), strict=True))
        for _ in range(2)
    )
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        process.submit(application.migrate, [*sources.values(), *targets.values()]).result()
        for url in sources.values():
            process.submit(application.populate, url, range(6), 1).result()
        yield Site(process, sources, targets)


@pytest.mark.parametrize(("source_kind", "target_kind"), list(product(KINDS, KINDS)))
def test_django_finds_the_repaired_rows(site: Site, source_kind: str, target_kind: str) -> None:
    source, target = site.sources[source_kind], site.targets[target_kind]
    site.process.submit(application.populate, target, range(0, 9, 4), 2).result()
    before = site.process.submit(application.read_objects, target).result()

    results = repair_schema(source, target, source="A", apply=True, lag_seconds=0)

    expected = site.process.submit(application.read_objects, source).result()
    assert {result.table for result in results} == {*expected, "django_migrations"}
    incomplete = {result.table: result for result in results if not result.completed}
    # A duration is an interval in PostgreSQL, and a number of microseconds elsewhere.
    if (source_kind == "postgresql") != (target_kind == "postgresql"):
        assert "period" in str(incomplete.pop(WARRANTIES).error)
        expected[WARRANTIES] = before[WARRANTIES]
    assert not incomplete
    assert site.process.submit(application.read_objects, target).result() == expected
    for fields in expected["django_shop_product"]:
        assert site.process.submit(application.count_matches, target, fields).result() == 1, fields
    assert site.process.submit(application.create_user, target).result() > len(expected["auth_user"])


@pytest.mark.parametrize("kind", ["mariadb", "sqlite"])
def test_equal_objects_are_equal_rows_and_durations_are_rejected_by_name(site: Site, kind: str) -> None:
    urls = site.sources["postgresql"], site.sources[kind]
    for table in ("auth_user", "django_admin_log", "django_session", "django_shop_product", "django_shop_review"):
        assert compare(*urls, table=table, lag_seconds=0).equal, table
    with pytest.raises(TableRejectedError, match="period"):
        compare(*urls, table=WARRANTIES, lag_seconds=0)
