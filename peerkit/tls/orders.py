"""Signs and verifies an operator's orders, which members forward to each other."""

from __future__ import annotations

import json
from dataclasses import astuple, dataclass
from typing import Final

from peerkit.tls.credentials import Tls
from peerkit.tls.identity import OPERATOR, Identity
from peerkit.tls.signatures import SignatureError, sign, verify_signature

_PURPOSE: Final = "order"
_FIELD_TYPES: Final = (str, str, int, int, str, str)


@dataclass(frozen=True, slots=True)
class Order:
    """An operator's decision about one member. Its signature also covers the cluster."""

    action: str
    """Either ``remove`` or ``assassinate``."""
    target: str
    """The full host id of the member. It is empty if an endpoint is assassinated whose host id nobody knows."""
    generation: int
    """The generation of the member that the operator saw."""
    expires_at: int
    """The time in seconds since the epoch after which the order can no longer be used against a live member."""
    endpoint: str = ""
    """The canonical endpoint of the member."""
    replaces: str = ""
    """The member's list of the nodes that it has replaced, which must stay replaced after its removal."""

    def __str__(self) -> str:
        text = f"{self.action} {self.target or 'an unknown member'} at {self.endpoint} in generation {self.generation}"
        return f"{text}, which replaced {self.replaces}" if self.replaces else text


def sign_order(tls: Tls, order: Order) -> str:
    """Return the certificate, the signature and the order, separated by spaces."""
    text = json.dumps(astuple(order), separators=(",", ":"))
    return " ".join((*sign(tls, _PURPOSE, text.encode()), text))


def verify_order(tls: Tls, signed_order: str, *, historical: bool = False) -> tuple[Order, Identity]:
    """Verify an order that :func:`sign_order` produced. The caller must check that it applies and has not expired.

    Args:
        tls: The credentials to verify against.
        signed_order: The result of :func:`sign_order`.
        historical: Whether to accept a signer whose certificate has since expired or been revoked.

    Returns:
        The order and the operator who signed it.

    Raises:
        SignatureError: If the order is malformed, or was not signed by an operator of this cluster.
    """
    if not signed_order:
        raise SignatureError(
            "with TLS, this request must be signed by an operator; create a certificate with "
            "`gossiper tls client NAME --operator` and pass it to `nodetool --tls DIR`"
        )
    certificate, _, rest = signed_order.partition(" ")
    signature, _, text = rest.partition(" ")
    signer = verify_signature(tls, _PURPOSE, certificate, signature, text.encode(), historical=historical)
    if signer.role != OPERATOR:
        raise SignatureError(f"only operators may remove nodes, but the order was signed by {signer}")
    try:
        fields = json.loads(text)
    except (ValueError, RecursionError):
        fields = None
    if not isinstance(fields, list) or tuple(map(type, fields)) != _FIELD_TYPES:
        raise SignatureError(f"the order of {signer} is malformed")
    return Order(*fields), signer
