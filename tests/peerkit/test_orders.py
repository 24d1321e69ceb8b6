"""Tests for every reason to reject an operator's order."""

from __future__ import annotations

from pathlib import Path

import pytest
from certificates import Authority

from peerkit.tls.credentials import Tls
from peerkit.tls.orders import Order, sign_order, verify_order
from peerkit.tls.signatures import SignatureError, sign

ORDER = Order("remove", "host-1", 1234, 5678, "10.0.0.1:7000", "host-0,12")


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def operator(authority: Authority) -> Tls:
    return Tls(authority.issue("alice", "operator"))


@pytest.mark.parametrize("field", ["remove", "host-1", "1234", "5678", "10.0.0.1:7000", "host-0,12"])
def test_signature_covers_every_field_of_an_order(operator: Tls, field: str) -> None:
    signed_order = sign_order(operator, ORDER)
    assert verify_order(operator, signed_order) == (ORDER, operator.identity)
    assert field in str(ORDER) or field == str(ORDER.expires_at)
    proof, _, text = signed_order.rpartition(" ")
    with pytest.raises(SignatureError, match="match"):
        verify_order(operator, f"{proof} {text.replace(field, field + '0')}")


@pytest.mark.parametrize("role", ["node", "client"])
def test_order_of_another_role_is_rejected(authority: Authority, operator: Tls, role: str) -> None:
    with pytest.raises(SignatureError, match=f"/{role}/"):
        verify_order(operator, sign_order(Tls(authority.issue("mallory", role)), ORDER))


def test_missing_order_is_explained(operator: Tls) -> None:
    with pytest.raises(SignatureError, match="--operator"):
        verify_order(operator, "")


def test_signature_for_another_purpose_is_no_order(operator: Tls) -> None:
    text = sign_order(operator, ORDER).rpartition(" ")[2]
    with pytest.raises(SignatureError, match="match"):
        verify_order(operator, " ".join((*sign(operator, "state", text.encode()), text)))


@pytest.mark.parametrize("text", ["", "1", '["remove","host-1"]', '["remove","host-1","1",1,"",""]'])
def test_malformed_order_is_rejected(operator: Tls, text: str) -> None:
    with pytest.raises(SignatureError, match="malformed"):
        verify_order(operator, " ".join((*sign(operator, "order", text.encode()), text)))
