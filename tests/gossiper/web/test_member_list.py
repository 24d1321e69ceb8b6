"""Tests that the page's list of members is always current, and describes a member again only after a change."""

import json
from dataclasses import replace
from unittest import mock

import pytest

from gossiper.core.model.events import EndpointView
from gossiper.core.model.messages import Liveness, VersionedValue
from gossiper.web.members import MemberList


def make_view(endpoint: str, **values: str) -> EndpointView:
    versioned = {key: VersionedValue(1, value) for key, value in {"STATUS": "NORMAL", **values}.items()}
    return EndpointView(endpoint, 1, 1, 1, 1000, Liveness.ALIVE, versioned)


def make_list(*views: EndpointView) -> MemberList:
    members = MemberList("shop", "a:1", is_private=True)
    members.update(views)
    return members


FIRST, SECOND = make_view("a:1"), make_view("b:1")


@pytest.mark.parametrize(
    "others",
    [
        [],
        [make_view("c:1")],
        [make_view("b:1", role="web")],
        [make_view("b:1", STATUS="LEFT")],
        [replace(SECOND, generation=2)],
        [replace(SECOND, liveness=Liveness.SUSPECT)],
        [replace(SECOND, confirmed=False)],
    ],
)
def test_every_visible_change_is_shown(others: list[EndpointView]) -> None:
    members = make_list(FIRST, SECOND)
    before = members.json
    members.update([FIRST, *others])
    assert before != members.json == make_list(FIRST, *others).json
    assert members.count == len(json.loads(members.json)["members"])


def test_member_that_has_left_is_not_listed() -> None:
    expected = json.loads(make_list(FIRST).json) | {"departures": {"b:1": "LEFT"}}
    assert json.loads(make_list(FIRST, make_view("b:1", STATUS="LEFT")).json) == expected


def test_only_changed_members_are_described_again() -> None:
    members, changed = make_list(FIRST, SECOND), make_view("b:1", role="web")
    with mock.patch.object(members, "_describe", wraps=members._describe) as describe:
        members.update([replace(FIRST, heartbeat=2), changed])
        text = members.json
        members.update([replace(FIRST, heartbeat=3), changed])
    describe.assert_called_once_with(changed)
    assert members.json is text
