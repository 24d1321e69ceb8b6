"""Tests what `status --wait-alive` reports when its time runs out."""

from types import SimpleNamespace

from gossiper_tools.nodetool import status
from gossiper_tools.nodetool.errors import UnreachableError
from gossiper_tools.nodetool.options import Options


def make_member(endpoint, **changes):
    fields = {"alive": True, "is_sharded": True, "serving": True, "state": ("N", "normal"), "ring_member": None}
    return SimpleNamespace(endpoint=endpoint, **fields | changes)


def test_call_that_the_deadline_cuts_short_does_not_replace_the_last_answer(monkeypatch):
    members = [make_member("127.0.0.1:1", serving=False, health_reason="full disk")]
    views = [SimpleNamespace(info=SimpleNamespace(gossip_active=True), members=members)]

    def fetch_once(*_):
        if not views:
            clock.now = 30
            raise UnreachableError("no response within 0.2 s")
        return views.pop()

    monkeypatch.setattr(status, "_fetch_status", fetch_once)
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(status, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=lambda _: None))
    view, message = status._wait_alive(Options(), "", 1, 30)
    assert (view.members, "full disk" in message) == (members, True)


def test_members_without_rows_are_not_blamed_while_another_does_not_serve():
    worker = make_member("127.0.0.1:1", is_sharded=False)
    broken = make_member("127.0.0.1:2", serving=False, health_reason="full disk")
    assert "lower" not in status._describe_shortfall([worker, broken], 1)
    assert "lower" in status._describe_shortfall([worker, make_member("127.0.0.1:2")], 2)
