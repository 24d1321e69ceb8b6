"""Tests that no column changes a row other than the written one, and that a failure is blamed on its cause."""

import sqlite3
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest
from dict_database import DictDatabase
from polling import wait_until

from antientropy import ApplicationRowStore, Row, RowRejectedError, StoreError, TokenRange
from antientropy.core.fields import decode_field, encode_field
from antientropy.core.rows import RowBatch
from antientropy.stores import application
from antientropy.stores.table import blame

KEPT = {"abcd": "kept", "ada": "kept", "zoe": "kept", "ада": "kept"}


def fail(*_):
    raise OSError("the connection was lost")


def to_rows(values, version=2):
    return [Row(encode_field(key), version, encode_field(value)) for key, value in values.items()]


def read_values(store):
    return {decode_field(row.key): decode_field(row.value) for row in store.scan()}


def assert_has(store, database, values):
    """Check the table, the index and a new start."""
    assert (database.read(), read_values(store)) == (values, values)
    store.close()
    with database.open() as reopened:
        assert read_values(reopened) == values


@pytest.fixture
def database():
    return DictDatabase()


@pytest.fixture(params=["running", "restarted"])
def store(request, database):
    with database.open() as store:
        store.apply(to_rows(KEPT, 1))
        if request.param == "restarted":
            store.close()
            store.claim("")
        yield store


def convert(database, change):
    save = database.save
    database.save = lambda rows: save([change(*row) for row in rows])


def refuse(database, is_bad):
    save = database.save
    database.save = lambda rows: fail() if any(map(is_bad, rows)) else save(rows)


@pytest.mark.parametrize(
    ("key", "change"),
    [
        ("abcd ", lambda key: key[:4]),
        ("abcdefgh", lambda key: key[:4]),
        ("wxyz and more", lambda key: key[:4]),
        ("адам", lambda key: key.encode()[:6].decode()),
        ("Ada", str.lower),
        ("Ада", str.lower),
        (" ADA ", lambda key: key.strip().lower()),
        ("zoë", lambda key: key.replace("ë", "e")),
    ],
)
def test_key_that_a_column_changes_overwrites_no_row(store, database, key, change):
    convert(database, lambda key, *rest: (change(key), *rest))
    with pytest.raises(RowRejectedError):
        store.write(to_rows({"new": "good", "zoe": "good", key: "bad"}))
    assert_has(store, database, KEPT)


@pytest.mark.parametrize("key", ["ada", "new"])
@pytest.mark.parametrize(
    "change",
    [
        lambda key, version: (key, version, 19.99),
        lambda key, version: (key, version, {"json": 1}),
        lambda key, version: (key, version, True),
        lambda key, version: (key, str(version), "bad"),
        lambda key, version: (key, None, "bad"),
        lambda key, version: (key, -version, "bad"),
    ],
)
def test_row_that_comes_back_with_another_type_is_undone_with_its_batch(store, database, key, change):
    convert(database, lambda *row: change(*row[:2]) if row[2] == "bad" else row)
    with pytest.raises(RowRejectedError, match=rf"{key}.*type"):
        store.write(to_rows({"zoe": "good", "other": "good", key: "bad"}))
    store.write(to_rows({"later": "good"}))
    assert_has(store, database, KEPT | {"later": "good"})


def test_row_that_cannot_be_read_back_is_undone(store, database):
    get = database.get
    database.get = lambda keys: fail() if any(row[2] == "bad" for row in get(keys)) else get(keys)
    with pytest.raises(RowRejectedError):
        store.write(to_rows({"ada": "bad", "new": "bad"}))
    assert_has(store, database, KEPT)


def test_undo_that_the_table_refuses_blocks_no_other_write_and_keeps_the_old_row(store, database):
    convert(database, lambda key, version, value: (key, version, 0.5 if value == "bad" else value))
    refuse(database, lambda row: row == ("ada", 1, "kept"))
    database.drop = fail
    for key in ("ada", "new"):
        with pytest.raises(RowRejectedError):
            store.write(to_rows({key: "bad"}))
    store.write(to_rows({"later": "good"}))
    assert (read_values(store), store.outage) == (KEPT | {"later": "good"}, "")


def test_good_row_that_cannot_be_undone_counts_so_that_the_table_opens(store, database):
    convert(database, lambda key, version, value: (key, version, 0.5 if value == "bad" else value))
    database.drop = fail
    with pytest.raises(RowRejectedError):
        store.write(to_rows({"ada": "bad", "new": "good"}))
    store.write(to_rows({"ada": "later"}))
    assert_has(store, database, KEPT | {"ada": "later", "new": "good"})


def test_old_row_returns_although_a_new_one_cannot_be_dropped(store, database):
    convert(database, lambda key, version, value: (key, version, 0.5 if value == "bad" else value))
    store.write(to_rows({"later": "good"}))
    database.drop = fail
    with pytest.raises(RowRejectedError):
        store.write(to_rows({"ada": "bad", "new": "good"}))
    assert_has(store, database, KEPT | {"later": "good", "new": "good"})


def test_undo_waits_for_a_database_that_fails(store, database):
    def convert_and_disconnect(rows):
        DictDatabase.save(database, [(key, version, 0.5) for key, version, _ in rows])
        database.save = fail

    database.save = convert_and_disconnect
    with pytest.raises(StoreError, match="connection"):
        store.write(to_rows({"ada": "bad"}))
    assert read_values(store) == KEPT
    del database.save
    store.probe()
    assert_has(store, database, KEPT)


def test_two_spellings_in_one_write_are_both_undone():
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE t (key TEXT PRIMARY KEY COLLATE NOCASE, version INTEGER, value TEXT)")
        store = ApplicationRowStore(
            lambda: db.execute("SELECT * FROM t"),
            lambda keys: db.execute(f"SELECT * FROM t WHERE key IN ({','.join('?' * len(keys))})", keys),
            lambda rows: db.executemany("REPLACE INTO t VALUES (?, ?, ?)", rows),
            lambda rows: db.executemany("DELETE FROM t WHERE key = ?", [row[:1] for row in rows]),
            system_table={},
        )
        with store:
            store.write(to_rows({"bob": "kept"}, 1))
            for name in ("ada", "bob"):
                with pytest.raises(RowRejectedError):
                    store.write(to_rows({name: "first", name.title(): "second"}))
            with pytest.raises(RowRejectedError, match="TEXT"):
                store.write(to_rows({"Bob": "second"}))
            assert (read_values(store), db.execute("SELECT * FROM t").fetchall()) == (
                {"bob": "kept"},
                [("bob", 1, "kept")],
            )


def test_ordinary_write_reads_only_its_own_keys(store, database):
    store.write(to_rows({"a long Këy ": "teaches the store that such keys are kept"}))
    database.get = Mock(wraps=database.get)
    store.write(to_rows({"Zoë ": "new"}))
    assert [call.args for call in database.get.call_args_list] == [(["Zoë "],)] * 2


def test_longer_key_also_reads_only_the_stored_keys_to_which_it_could_be_cut(store, database):
    store.write(to_rows({"wxyz": "teaches the store that four characters are kept", "ab": "kept"}))
    database.get = Mock(wraps=database.get)
    store.write(to_rows({"abcdef": "new"}))
    assert {key for call in database.get.call_args_list for key in call.args[0]} == {"abcdef", "abcd"}


def test_key_with_few_characters_that_a_column_of_bytes_cuts_overwrites_no_row(store, database):
    convert(database, lambda key, *rest: (key.encode()[:6].decode(), *rest))
    store.write(to_rows({"abcdef": "good"}))
    with pytest.raises(RowRejectedError):
        store.write(to_rows({"адам": "bad"}))
    assert_has(store, database, KEPT | {"abcdef": "good"})


@pytest.mark.parametrize("is_ignored", [True, False])
def test_store_that_is_not_sharded_warns_once_if_its_column_ignores_case(store, database, is_ignored, caplog):
    if is_ignored:
        database.get = lambda keys: [row for row in database.scan() if row[0].lower() in map(str.lower, keys)]
    for key in ("EVE", "BOB"):
        store.write(to_rows({key: "good"}))
    warnings = [each.message for each in caplog.records if each.name.startswith("antientropy")]
    assert ["'EVE'" in each for each in warnings] == [True] * is_ignored
    assert_has(store, database, KEPT | {"EVE": "good", "BOB": "good"})


# --- blame ---


def assert_is_outage(store):
    with pytest.raises(StoreError) as raised:
        store.write(to_rows({"new": "good"}))
    assert not isinstance(raised.value, RowRejectedError)
    assert store.outage


@pytest.mark.parametrize("function", ["save", "get"])
def test_table_that_refuses_its_own_rows_is_blamed_until_it_takes_one(store, database, function):
    setattr(database, function, fail)
    assert_is_outage(store)
    with pytest.raises(StoreError):
        store.probe()
    delattr(database, function)
    store.probe()
    assert not store.outage
    assert_has(store, database, KEPT)


def test_full_database_is_blamed_although_it_replaces_a_row():
    with closing(sqlite3.connect(":memory:", autocommit=True)) as db:
        db.execute("CREATE TABLE t (key TEXT PRIMARY KEY, version INTEGER, value TEXT)")
        db.execute("CREATE TABLE room (text TEXT)")

        class SystemTable(dict):
            def __setitem__(self, key, value):
                if key == "room":
                    db.execute("REPLACE INTO room (rowid, text) VALUES (1, ?)", [value])
                super().__setitem__(key, value)

        upsert = "INSERT INTO t VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET version = excluded.version"
        with ApplicationRowStore(
            lambda: db.execute("SELECT * FROM t"),
            lambda keys: db.execute(f"SELECT * FROM t WHERE key IN ({','.join('?' * len(keys))})", keys),
            lambda rows: db.executemany(upsert, rows),
            fail,
            system_table=SystemTable(),
        ) as store:
            store.write(to_rows(KEPT))
            db.execute("PRAGMA max_page_count = 1")
            with pytest.raises(StoreError, match="full") as raised:
                store.write(to_rows({"new": "x" * 10_000}))
            assert not isinstance(raised.value, RowRejectedError)
            db.execute("PRAGMA max_page_count = 1000")
            store.probe()
            assert not store.outage


def test_single_failure_of_a_good_row_is_not_a_rejection(store, database):
    database.save = lambda _: fail(delattr(database, "save"))
    store.write(to_rows({"new": "good"}))
    assert_has(store, database, KEPT | {"new": "good"})


def test_new_constraint_that_forbids_the_last_saved_row_is_no_outage(store, database):
    store.write(to_rows({f"key{number}": "good" for number in range(50)}))
    store.write(to_rows({"last": "bad"}))
    refuse(database, lambda row: row[2] == "bad")
    for number in range(20):
        with pytest.raises(RowRejectedError):
            store.write(to_rows({f"new{number}": "bad"}))
    assert not store.outage


@pytest.mark.parametrize("event", ["restart", "outage"])
def test_new_constraint_that_forbids_the_old_rows_is_no_outage(store, database, event):
    store.write(to_rows({f"key{number}": "old" for number in range(500)}))
    refuse(database, lambda row: row[2] != "good")
    store.write(to_rows({"last": "good"}, 3))
    if event == "restart":
        store.close()
        store.claim("")
    else:
        save, database.save = database.save, fail
        assert_is_outage(store)
        database.save = save
        store.probe()
    with pytest.raises(RowRejectedError):
        store.write(to_rows({"new": "bad"}))
    assert not store.outage


def test_probes_that_a_new_trigger_changes_damage_one_row_and_keep_it_readable(store, database):
    convert(database, lambda key, version, value: (key, version, value.upper()))
    refuse(database, lambda row: row[2] == "bad")
    for number in range(20):
        with pytest.raises(RowRejectedError):
            store.write(to_rows({f"new{number}": "bad"}))
    assert read_values(store) == KEPT
    assert sorted(database.read().values()) == ["KEPT", "kept", "kept", "kept"]


def test_key_that_displaces_another_through_a_second_index_is_undone(store, database):
    def replace(rows):
        for row in rows:
            database.rows = {key: each for key, each in database.rows.items() if key.lower() != row[0].lower()}
            database.rows[row[0]] = row

    database.save = replace
    with pytest.raises(RowRejectedError):
        store.write(to_rows({"Ada": "bad"}))
    assert_has(store, database, KEPT)


def test_check_reports_a_row_that_only_the_scan_returns(store, database):
    store.check_rows(lambda _: None)
    database.scan = lambda: [*database.rows.values(), ("unreadable", 1, "inserted")]
    with pytest.raises(StoreError, match="unreadable"):
        store.check_rows(lambda _: None)


def test_view_of_a_dict_may_change_during_a_scan(store, database):
    store.write(to_rows(dict.fromkeys(range(1_000), "good")))
    database.scan = database.rows.values
    store.check_rows(lambda _: store.write(to_rows({len(database.rows): "good"})))


def test_empty_table_is_blamed_for_a_timeout_but_not_for_a_quick_refusal(database, monkeypatch):
    database.save = fail
    with database.open() as store:
        monkeypatch.setattr(blame, "_REFUSAL_SECONDS_MAX", 1_000)
        for number in range(10):
            with pytest.raises(RowRejectedError):
                store.write(to_rows({number: "bad"}))
        assert not store.outage
        monkeypatch.setattr(blame, "_REFUSAL_SECONDS_MAX", -1)
        assert_is_outage(store)


@pytest.mark.parametrize("trouble", ["is empty", "does not commit", "sets the version"])
def test_table_that_no_probe_can_test_is_blamed_for_three_rows_of_other_replicas(database, trouble):
    with database.open() as store:
        if trouble == "is empty":
            database.save = fail
        else:
            store.write(to_rows(KEPT))
            convert(database, lambda key, _, value: (key, 7, value))
        if trouble == "does not commit":
            database.save = len
        for key in ("a", "a", "b", "c"):
            assert not store.outage
            with pytest.raises(RowRejectedError):
                store.apply_batch(RowBatch.from_rows(to_rows({key: "good"})))
        assert_is_outage(store)
        del database.save
        store.apply_batch(RowBatch.from_rows(to_rows({"a": "good"})))
        assert not store.outage


def test_values_that_only_this_replica_converts_are_no_outage(store, database):
    convert(database, lambda key, version, value: (key, version, 0.5 if value == "bad" else value))
    for number in range(10):
        with pytest.raises(RowRejectedError):
            store.apply_batch(RowBatch.from_rows(to_rows({number: "bad"})))
    assert not store.outage


@pytest.mark.parametrize("name", ["save", "get"])
def test_call_that_does_not_return_is_an_outage(store, database, name, monkeypatch):
    monkeypatch.setattr(application, "_WAIT_SECONDS_MAX", 0.01)
    released, function = threading.Event(), getattr(database, name)
    setattr(database, name, lambda items: released.wait(60) and function(items))
    call, argument = (store.write, to_rows({"new": "good"})) if name == "save" else (store.get, encode_field("ada"))
    (thread := threading.Thread(target=call, args=[argument])).start()
    try:
        wait_until(lambda: store.is_hanging and store.outage, "the store does not report the call", 30)
    finally:
        released.set()
        thread.join()
    assert (store.is_hanging, store.outage) == (False, "")


def test_rejection_quotes_the_database(store, database):
    refuse(database, lambda row: row[2] == "bad")
    with pytest.raises(RowRejectedError, match="connection"):
        store.write(to_rows({"new": "bad"}))


def test_probe_passes_after_the_last_saved_row_is_dropped(store, database):
    store.drop_range(TokenRange.full())
    store.probe()
    assert_has(store, database, {})


def test_probe_hides_no_later_change_of_its_row(store, database):
    store.probe()
    for key in KEPT:
        database.edit(key)
        with pytest.raises(StoreError, match="another program"):
            store.get(encode_field(key))


def test_probes_during_an_outage_try_two_rows_each_and_vary_them(store, database):
    store.write(to_rows(dict.fromkeys(range(200), "good")))
    database.save, tried = Mock(side_effect=fail), set()
    assert_is_outage(store)
    for _ in range(30):
        database.save.reset_mock()
        with pytest.raises(StoreError):
            store.probe()
        assert database.save.call_count <= 2
        tried.update(call.args[0][0] for call in database.save.call_args_list)
    assert len(tried) > 2


# --- results of plain functions ---


def test_scan_of_large_rows_holds_few_of_them_at_a_time(database):
    value, sizes = bytes(200_000), []
    database.scan = lambda: ((b"%d" % number, 1, value) for number in range(400))
    with database.open() as store:
        store._database.read("scan", lambda batch: sizes.append(len(batch)))
    assert (sum(sizes), max(sizes[1:]) < 50) == (400, True)


def test_result_that_can_be_iterated_both_ways_is_read_in_the_thread_of_its_function(store, database):
    class QuerySet(list):
        def __aiter__(self):
            raise AssertionError

    database.get = lambda keys: QuerySet(DictDatabase.get(database, keys))
    database.scan = lambda: QuerySet(DictDatabase.scan(database))
    assert_has(store, database, KEPT)
