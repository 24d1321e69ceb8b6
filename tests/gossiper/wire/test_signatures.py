"""Tests for the rules that determine who may sign a state or a removal."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from certificates import Authority
from state_driver import GENERATION, A, B, build_delta, build_tombstone

from gossiper.core.application_states import GONE_EXPIRE_SECONDS, ReplacedNode
from gossiper.core.messages import EndpointState, Incumbent, VersionedValue
from gossiper.wire import signatures
from gossiper.wire.signatures import StateSignatures
from peerkit.tls.credentials import Tls
from peerkit.tls.orders import Order, sign_order
from peerkit.tls.signatures import SignatureError, get_certificate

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
    [
        {"endpoint": "127.0.0.2:7001"},
        {"generation": GENERATION + 2},
        {"interval_ms": 999},
        {"states_version": 11},
        {"gc_version": 1},
    ],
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
        ("added", build_tombstone(5)),
        ("added", build_tombstone(500)),
        ("SIGNATURE", None),
        ("CERTIFICATE", None),
    ],
)
def test_the_signature_covers_every_value(tls: Credentials, key: str, value: VersionedValue | None) -> None:
    assert not is_accepted(tls, set_value(sign_as(tls, "owner"), key, value))


@pytest.mark.parametrize("key", ["CERTIFICATE", "SIGNATURE"])
@pytest.mark.parametrize("fields", [{"version": 9}, {"expires_at_ms": 1}])
def test_the_proof_itself_cannot_be_altered(tls: Credentials, key: str, fields: dict[str, Any]) -> None:
    signed = sign_as(tls, "owner")
    assert not is_accepted(tls, set_value(signed, key, replace(dict(signed.values)[key], **fields)))


def test_a_renewal_during_signing_does_not_mix_two_certificates(
    tls: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = iter([get_certificate(tls["owner"]), get_certificate(tls["renewed"])])
    monkeypatch.setattr(signatures, "get_certificate", lambda _: next(certificates))
    assert is_accepted(tls, sign_as(tls, "renewed"))


def test_heartbeats_value_order_and_purged_tombstones_do_not_affect_the_signature(tls: Credentials) -> None:
    signed = set_value(sign_as(tls, "owner", replace(STATE, gc_version=5)), "deleted", build_tombstone(5))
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


def test_an_expired_certificate_signs_only_history(tls: Credentials, monkeypatch: pytest.MonkeyPatch) -> None:
    signed, verifier = sign_as(tls, "owner"), StateSignatures(tls["peer"])
    expires_at = tls["owner"].current_files().expires_at
    monkeypatch.setattr(time, "time", lambda: expires_at + 1)
    assert "expired" in verifier.find_error(signed)
    assert verifier.find_error(signed, historical=True) == ""
    with pytest.raises(SignatureError):
        StateSignatures(tls["owner"])


def test_only_the_same_identity_displaces_a_member_that_is_not_down(tls: Credentials) -> None:
    verifier, signed = StateSignatures(tls["peer"]), sign_as(tls, "owner")
    assert verifier.find_error(signed, Incumbent(tls["owner"].identity.make_host_id(PEER_ID), 1)) == ""
    assert "address" in verifier.find_error(signed, Incumbent(PEER_ID, 1))


def test_the_right_to_replace_follows_a_chain_of_certificates(tls: Credentials, tmp_path: Path) -> None:
    second_id = tls["owner"].identity.make_host_id(PEER_ID)  # This node was issued a certificate to replace OWNER_ID.
    third = Tls(Authority(tmp_path).issue("third", host="127.0.0.2", host_id=second_id))
    sibling_id = tls["owner"].identity.make_host_id(OWNER_ID)
    nodes = [ReplacedNode(host_id, 1) for host_id in (second_id, PEER_ID, sibling_id, OWNER_ID)]
    assert StateSignatures(third).filter_replaces(third.identity.make_host_id(PEER_ID), nodes) == (nodes[0], nodes[3])
    assert StateSignatures(third).filter_replaces(second_id, nodes[3:]) == (nodes[3],)
    for host_id, expected in ((sibling_id, True), (PEER_ID, False)):
        state = set_value(STATE, "REPLACES", VersionedValue(10, f"{host_id},1"))
        assert is_accepted(tls, sign_as(tls, "owner", state)) == expected


ORDER = Order("remove", OWNER_ID, GENERATION - 1, GENERATION + 60, A)
LATEST_EXPIRY_MS = (ORDER.expires_at + GONE_EXPIRE_SECONDS) * 1000
TARGET = Incumbent(OWNER_ID, ORDER.generation)


def build_removal(tls: Credentials, change: dict[str, Any]) -> EndpointState:
    """Return a signed removal. The uppercase keys of ``change`` set values, and None omits one."""
    order = sign_order(tls[change.get("author", "operator")], replace(ORDER, **change.get("order", {})))
    status = f"{change.get('status', f'removed,{OWNER_ID}')},{change.get('expiry', LATEST_EXPIRY_MS)}"
    values = {"STATUS": status, "HOST_ID": OWNER_ID, "REMOVED_BY": PEER_ID, "ORDER": order} | change
    values = {key: value for key, value in values.items() if key.isupper() and value is not None}
    return sign_as(tls, change.get("signer", "peer"), build_delta(A, values))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, True),
        ({"order": {"action": "assassinate"}, "status": "LEFT"}, True),
        ({"order": {"action": "assassinate", "target": ""}, "status": "LEFT", "HOST_ID": None}, True),
        ({"order": {"replaces": "old,1"}, "REPLACES": "old,1"}, True),
        ({"expiry": LATEST_EXPIRY_MS - 3_600_000}, True),
        ({"expiry": LATEST_EXPIRY_MS - 3_600_001}, False),
        ({"expiry": LATEST_EXPIRY_MS + 1}, False),
        ({"expiry": f"+{LATEST_EXPIRY_MS}"}, False),
        ({"order": {"target": OWNER_ID[:8]}, "status": f"removed,{OWNER_ID[:8]}"}, False),
        ({"order": {"endpoint": B}}, False),
        ({"order": {"generation": GENERATION}}, False),
        ({"order": {"generation": GENERATION - 2}}, False),
        ({"order": {"action": "assassinate"}}, False),
        ({"order": {"action": "restart"}}, False),
        ({"order": {"replaces": "old,1"}}, False),
        ({"status": "LEFT"}, False),
        ({"status": "NORMAL"}, False),
        ({"status": f"removed,{PEER_ID}"}, False),
        ({"STATUS": None}, False),
        ({"HOST_ID": PEER_ID}, False),
        ({"HOST_ID": None}, False),
        ({"HOST_ID": VersionedValue(10, OWNER_ID, expires_at_ms=1)}, False),
        ({"REPLACES": f"{PEER_ID},1"}, False),
        ({"JOB_RUNS": "x"}, False),
        ({"author": "client"}, False),
        ({"author": "peer"}, False),
        ({"signer": "owner"}, False),
        ({"signer": "client", "REMOVED_BY": OWNER_ID}, False),
        ({"ORDER": None}, False),
    ],
)
def test_a_removal_needs_a_matching_operator_order(tls: Credentials, change: dict[str, Any], expected: bool) -> None:
    assert is_accepted(tls, build_removal(tls, change)) == expected


@pytest.mark.parametrize(
    ("incumbent", "late_seconds", "keyword"),
    [
        (TARGET, 0, ""),
        (TARGET, 1, "expired"),
        (None, 86_400, ""),
        (Incumbent(PEER_ID, ORDER.generation), 0, "cover"),
        (Incumbent(OWNER_ID, ORDER.generation - 2), 0, "cover"),
    ],
)
def test_a_member_that_is_not_down_is_removed_only_by_a_current_order_that_names_it(
    tls: Credentials, incumbent: Incumbent | None, late_seconds: int, keyword: str
) -> None:
    verifier = StateSignatures(tls["peer"], lambda: ORDER.expires_at + late_seconds)
    error = verifier.find_error(build_removal(tls, {}), incumbent)
    assert keyword in error
    assert bool(error) == bool(keyword)


@pytest.mark.parametrize("revoked", ["operator", "peer"])
def test_a_revoked_signer_removes_only_a_member_that_is_down(tls: Credentials, revoked: str) -> None:
    removal, credentials = build_removal(tls, {}), Tls(tls["owner"].directory)
    credentials.revoke([tls[revoked].identity.key_id])
    verifier = StateSignatures(credentials, lambda: ORDER.expires_at)
    assert verifier.find_error(removal) == ""
    assert "revoked" in verifier.find_error(removal, TARGET)


def test_only_a_valid_order_supplies_a_generation(tls: Credentials) -> None:
    verifier = StateSignatures(tls["peer"])
    assert verifier.read_order_generation(sign_order(tls["operator"], ORDER)) == ORDER.generation
    assert verifier.read_order_generation(sign_order(tls["peer"], ORDER)) == 0


def test_the_error_for_a_removal_without_an_order_names_the_operator(tls: Credentials) -> None:
    assert "operator" in StateSignatures(tls["peer"]).find_error(build_removal(tls, {"ORDER": None}))


def test_verdict_is_not_signed(tls: Credentials) -> None:
    assert is_accepted(tls, replace(sign_as(tls, "owner"), verdict=2))
