"""Tests what `status --wait-alive` reports when its time runs out."""

import math
from types import SimpleNamespace

from gossiper_tools.nodetool import status
from gossiper_tools.nodetool.errors import UnreachableError
from gossiper_tools.nodetool.options import Options


def make_member(endpoint, **changes):
    fields = {"alive": True, "is_sharded": True, "serving": True, "state": ("N", "normal"), "ring_member": None}
    return SimpleNamespace(endpoint=endpoint, values={}, **fields | changes)


def wait_for_slow_node(monkeypatch, reply_seconds, hangs_at=math.inf, stops_at=math.inf, timeout_seconds=10):
    clock = SimpleNamespace(now=0)
    members = [make_member("127.0.0.1:1", serving=False, health_reason="full disk")]

    def sleep(seconds):
        clock.now += seconds

    def fetch(options, _keyspace):
        if clock.now >= stops_at:
            raise UnreachableError("connection refused")
        if clock.now >= hangs_at or reply_seconds > options.timeout_seconds:
            sleep(options.timeout_seconds)
            raise UnreachableError(f"no response within {options.timeout_seconds:g} s")
        sleep(reply_seconds)
        return SimpleNamespace(info=SimpleNamespace(gossip_active=True), members=members)

    monkeypatch.setattr(status, "_fetch_status", fetch)
    monkeypatch.setattr(status, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    return status._wait_alive(Options(timeout_seconds=timeout_seconds), "", 1, 10)


def test_call_that_the_deadline_cuts_short_does_not_replace_the_last_answer(monkeypatch):
    for milliseconds in range(1, 4000, 7):
        view, message = wait_for_slow_node(monkeypatch, milliseconds / 1000)
        assert (view is not None, "full disk" in message) == (True, True), milliseconds


def test_fast_node_that_stalls_just_before_the_deadline_is_shown_with_its_last_answer(monkeypatch):
    for milliseconds in range(8100, 10_000, 7):
        view, message = wait_for_slow_node(monkeypatch, 0.01, hangs_at=milliseconds / 1000)
        assert (view is not None, "full disk" in message) == (True, True), milliseconds


def test_node_that_has_stopped_answering_is_not_shown_with_its_last_answer(monkeypatch):
    for milliseconds in range(0, 7500, 7):
        view, message = wait_for_slow_node(monkeypatch, 0.01, hangs_at=milliseconds / 1000)
        assert (view, "no response" in message, "within 0.2 s" in message) == (None, True, False), milliseconds


def test_call_that_uses_up_a_short_timeout_replaces_the_last_answer(monkeypatch):
    assert wait_for_slow_node(monkeypatch, 0.01, hangs_at=8.5, timeout_seconds=1) == (None, "no response within 1 s")


def test_node_that_exits_just_before_the_deadline_is_not_shown_with_its_last_answer(monkeypatch):
    assert wait_for_slow_node(monkeypatch, 0.01, stops_at=9.5) == (None, "connection refused")


def test_members_without_rows_are_not_blamed_while_another_does_not_serve():
    worker = make_member("127.0.0.1:1", is_sharded=False)
    broken = make_member("127.0.0.1:2", serving=False, health_reason="full disk")
    assert "lower" not in status._describe_shortfall([worker, broken], 1)
    message = status._describe_shortfall([worker, make_member("127.0.0.1:2")], 2)
    assert ("lower" in message, "seeds" in message) == (True, True)
