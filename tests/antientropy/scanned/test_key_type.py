"""Tests of the rules for the type of a store's keys, without a service."""

import threading

import pytest

from antientropy.errors import ScanError, StoreError
from antientropy.scanned import key_type
from antientropy.scanned.key_type import KeyType, check_key_types, count_class_call


@pytest.fixture(autouse=True)
def wait_for_the_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a loaded machine from ending the wait of the first key early."""
    monkeypatch.setattr(key_type, "_SAVE_SECONDS_MAX", 60)


def bind(table: dict[str, str]) -> KeyType:
    (keys := KeyType(table)).bind("kv")
    return keys


@pytest.mark.parametrize(("key", "name"), [(b"s1", "str"), (b"b1", "bytes"), (b"i1", "int")])
def test_first_named_key_is_saved_for_its_keyspace_or_for_all(key: bytes, name: str) -> None:
    table: dict[str, str] = {}
    bind(table).check_named_key(key)
    assert table == {"key_type:kv": name}
    KeyType(table).check_named_key(key)
    assert table == {"key_type:kv": name, "key_type": name}


def test_first_scan_records_that_no_process_has_named_a_key() -> None:
    table: dict[str, str] = {}
    bind(table).check_scanned_keys(b"s")
    assert table == {"key_type:kv": "str", "key_type": "unknown"}


def test_scan_with_two_types_sets_neither() -> None:
    table: dict[str, str] = {}
    with pytest.raises(ScanError, match="int"):
        (keys := bind(table)).check_scanned_keys(b"si")
    assert (keys.name, table) == ("", {})


def test_failed_scan_reports_the_same_named_type_as_its_error() -> None:
    keys = bind({"key_type": "int"})
    count_class_call(b"b1")
    with pytest.raises(ScanError) as raised:
        keys.check_scanned_keys(b"s")
    assert (keys.name, keys.named_elsewhere) == ("", "bytes")
    assert "bytes" in str(raised.value)


def test_call_on_the_class_counts_only_for_the_stores_that_exist_by_then() -> None:
    count_class_call(b"i1")
    earlier = bind({})
    count_class_call(b"i1")
    bind({}).check_scanned_keys(b"s")
    with pytest.raises(ScanError, match="only int"):
        earlier.check_scanned_keys(b"s")
    earlier.check_scanned_keys(b"i")
    assert earlier.name == "int"


def test_table_that_fails_is_logged_and_neither_fails_the_caller_nor_delays_an_exit(
    caplog: pytest.LogCaptureFixture,
) -> None:
    threads = []

    class Table(dict[str, str]):
        def setdefault(self, _key: str, _value: str, /) -> str:
            threads.append(threading.current_thread())
            raise ConnectionError("outage")

    (keys := bind(Table())).check_named_key(b"i1")
    assert (keys.name, [thread.daemon for thread in threads]) == ("int", [True])
    assert [(record.name, "outage" in record.getMessage()) for record in caplog.records] == [(key_type.__name__, True)]


def test_different_key_types_are_named_with_one_node_each() -> None:
    a, b, c = "a:1", "b:1", "c:1"
    check_key_types({a: "int", b: "int"})
    with pytest.raises(StoreError) as raised:
        check_key_types({a: "int", b: "str", c: "int"})
    assert [word in str(raised.value) for word in ("int", "str", a, b, c)] == [True, True, True, True, False]
