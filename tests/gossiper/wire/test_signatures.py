"""Tests for the rules that determine who may sign a state or a removal."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from certificates import Authority
from state_driver import GENERATION, A, B, build_delta, build_tombstone

from gossiper.core.messages import EndpointState, VersionedValue
from gossiper.wire.signatures import StateSignatures
from peerkit.tls.credentials import Tls
from peerkit.tls.signatures import SignatureError, get_certificate, sign_order

OWNER_ID = "aaaaaaaa-0000-4000-8000-000000000000"
PEER_ID = "bbbbbbbb-0000-4000-8000-000000000000"
STATE = build_delta(A, {"HOST_ID": OWNER_ID, "key": "value"})
Credentials = dict[str, Tls]


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    authority = Authority(tmp_path_factory.mktemp("shop"))
    other = Authority(tmp_path_factory.mktemp("other"))
    return {
        "owner": Tls(authority.issue("owner", host="127.0.0.2", host_id=OWNER_ID)),
        "renewed": Tls(authority.issue("renewed", host="127.0.0.2", host_id=OWNER_ID)),
        "peer": Tls(authority.issue("peer", host="127.0.0.3", host_id=PEER_ID)),
        "operator": Tls(authority.issue("operator", "operator")),
        "client": Tls(authority.issue(OWNER_ID, "client", host="127.0.0.2")),
        "foreign": Tls(other.issue("owner", host="127.0.0.2", host_id=OWNER_ID)),
    }


def sign_as(tls: Credentials, name: str, state: EndpointState = STATE) -> EndpointState:
    return StateSignatures(tls[name]).sign(state)


def is_accepted(tls: Credentials, state: EndpointState) -> bool:
    error = StateSignatures(tls["peer"]).find_error(state)
    assert isinstance(error, str)
    return not error


def set_value(state: EndpointState, key: str, value: VersionedValue | None) -> EndpointState:
    values = {**dict(state.values), key: value}
    return replace(state, values=tuple((name, entry) for name, entry in values.items() if entry is not None))


@pytest.mark.parametrize(
    ("signer", "state", "expected"),
    [
        ("owner", STATE, True),
        ("client", STATE, False),
        ("foreign", STATE, False),
        ("owner", replace(STATE, endpoint=B), False),
        ("owner", build_delta(A, {"HOST_ID": PEER_ID}), False),
        ("owner", build_delta(A), False),
        ("owner", replace(STATE, endpoint="127.0.0.2"), False),
    ],
    ids=["valid", "role", "ca", "host", "host_id", "no_host_id", "malformed_endpoint"],
)
def test_only_the_owner_may_sign_a_state(tls: Credentials, signer: str, state: EndpointState, expected: bool) -> None:
    assert is_accepted(tls, sign_as(tls, signer, state)) == expected


@pytest.mark.parametrize(
    "fields",
    [{"endpoint": "127.0.0.2:7001"}, {"generation": GENERATION + 2}, {"interval_ms": 999}, {"states_version": 11}],
)
def test_the_signature_covers_the_header(tls: Credentials, fields: dict[str, Any]) -> None:
    assert not is_accepted(tls, replace(sign_as(tls, "owner"), **fields))


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("key", VersionedValue(10, "other")),
        ("key", VersionedValue(9, "value")),
        ("key", VersionedValue(10, "value", expires_at_ms=1)),
        ("key", VersionedValue(10, "value", deleted=True)),
        ("key", None),
        ("added", VersionedValue(10, "value")),
        ("SIGNATURE", None),
        ("CERTIFICATE", None),
    ],
)
def test_the_signature_covers_every_value(tls: Credentials, key: str, value: VersionedValue | None) -> None:
    assert not is_accepted(tls, set_value(sign_as(tls, "owner"), key, value))


def test_heartbeats_value_order_and_purged_tombstones_do_not_affect_the_signature(tls: Credentials) -> None:
    signed = set_value(sign_as(tls, "owner", set_value(STATE, "deleted", build_tombstone(5))), "deleted", None)
    assert is_accepted(tls, replace(signed, heartbeat=500, values=signed.values[::-1]))


@pytest.mark.parametrize(("signer", "certificate_version"), [("owner", 10), ("renewed", 20)])
def test_a_certificate_is_republished_only_if_it_changed(
    tls: Credentials, signer: str, certificate_version: int
) -> None:
    signed = sign_as(tls, signer, replace(sign_as(tls, "owner"), states_version=20))
    values = dict(signed.values)
    assert values["CERTIFICATE"] == VersionedValue(certificate_version, get_certificate(tls[signer]))
    assert values["CERTIFICATE"].value == StateSignatures(tls[signer]).certificate
    assert values["SIGNATURE"].version == 20
    assert is_accepted(tls, signed)


def test_an_unsigned_state_is_accepted_only_while_tls_is_optional(tls: Credentials) -> None:
    assert not is_accepted(tls, STATE)
    assert StateSignatures(Tls(tls["peer"].directory, optional=True)).find_error(STATE) == ""


def test_a_node_cannot_start_with_an_expired_certificate(tls: Credentials, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peerkit.tls.signatures.EXPIRY_GRACE_SECONDS", -365 * 86_400)
    with pytest.raises(SignatureError):
        StateSignatures(tls["owner"])


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, True),
        ({"order": f"remove {OWNER_ID[:8]}"}, True),
        ({"order": f"assassinate {A}"}, True),
        ({"order": "assassinate 127.0.0.2:07000"}, True),
        ({"order": f"assassinate {B}"}, False),
        ({"order": f"assassinate {OWNER_ID}"}, False),
        ({"order": f"remove {PEER_ID}"}, False),
        ({"order": f"remove {OWNER_ID} now"}, False),
        ({"order": f"restart {OWNER_ID}"}, False),
        ({"generation_max": GENERATION - 1}, False),
        ({"author": "client"}, False),
        ({"author": "peer"}, False),
        ({"signer": "owner"}, False),
        ({"signer": "client", "removed_by": OWNER_ID}, False),
        ({"omit": "ORDER"}, False),
        ({"omit": "HOST_ID"}, False),
    ],
)
def test_a_removal_needs_a_matching_operator_order(tls: Credentials, change: dict[str, Any], expected: bool) -> None:
    order = sign_order(
        tls[change.get("author", "operator")],
        change.get("order", f"remove {OWNER_ID}"),
        change.get("generation_max", GENERATION),
    )
    values = {"HOST_ID": OWNER_ID, "REMOVED_BY": change.get("removed_by", PEER_ID), "ORDER": order}
    removal = set_value(build_delta(A, {"STATUS": f"removed,{OWNER_ID},1", **values}), change.get("omit", ""), None)
    assert is_accepted(tls, sign_as(tls, change.get("signer", "peer"), removal)) == expected


def test_the_error_for_a_removal_without_an_order_names_the_operator(tls: Credentials) -> None:
    removal = build_delta(A, {"STATUS": f"removed,{OWNER_ID},1", "HOST_ID": OWNER_ID, "REMOVED_BY": PEER_ID})
    assert "operator" in StateSignatures(tls["peer"]).find_error(sign_as(tls, "peer", removal))


def test_verdict_is_not_signed(tls: Credentials) -> None:
    assert is_accepted(tls, replace(sign_as(tls, "owner"), verdict=2))
