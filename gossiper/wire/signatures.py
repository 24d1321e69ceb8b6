"""Implements the core's ``Signatures`` protocol with TLS certificates, and decides who may sign which state.

A member signs its own state. A removal is signed by the member that received the operator's request, and includes the
operator's signed order (see ``peerkit.tls.signatures.sign_order``).
"""

from __future__ import annotations

import json
from dataclasses import replace

from gossiper.core.application_states import PROOF_KEYS, ApplicationState
from gossiper.core.endpoints import canonical_endpoint, parse_endpoint
from gossiper.core.messages import EndpointState, VersionedValue
from peerkit.tls.credentials import Tls
from peerkit.tls.orders import verify_order
from peerkit.tls.signatures import SignatureError, get_certificate, sign, verify_signature


class StateSignatures:
    """A signer and verifier of endpoint states. While TLS is optional, every state passes verification.

    Args:
        tls: The credentials to sign with and the CAs to verify against.

    Raises:
        SignatureError: If peers would reject this node's signatures.
    """

    def __init__(self, tls: Tls) -> None:
        self._tls = tls
        verify_signature(tls, "state", *sign(tls, "state", b""), b"")

    @property
    def certificate(self) -> str:
        """This node's current certificate, in the base64 form in which it is published."""
        return get_certificate(self._tls)

    def sign(self, full_state: EndpointState) -> EndpointState:
        """Return a signed copy of ``full_state``, updating its certificate if necessary."""
        certificate, signature = sign(self._tls, "state", _serialize_for_signing(full_state))
        values, version = dict(full_state.values), full_state.states_version
        if full_state.get(ApplicationState.CERTIFICATE) != certificate:
            values[ApplicationState.CERTIFICATE] = VersionedValue(version, certificate)
        values[ApplicationState.SIGNATURE] = VersionedValue(version, signature)
        return replace(full_state, values=tuple(values.items()))

    def find_error(self, full_state: EndpointState) -> str:
        """Verify ``full_state`` and its signer's authority. Return an error message, or "" if it is accepted."""
        if self._tls.optional:
            return ""
        values = {key: value.value for key, value in full_state.values}
        removed_by = values.get("REMOVED_BY")
        try:
            signer = verify_signature(
                self._tls,
                "state",
                values.get("CERTIFICATE", ""),
                values.get("SIGNATURE", ""),
                _serialize_for_signing(full_state),
            )
            if not signer.can_use_host_id(removed_by or values.get("HOST_ID", "")):
                return f"the state was signed by {signer}, which is not the expected node"
            if removed_by is None:
                is_own_host = signer.covers_host(parse_endpoint(full_state.endpoint)[0])
                return "" if is_own_host else f"the certificate of {signer} is not valid for {full_state.endpoint}"
            order, _ = verify_order(self._tls, values.get("ORDER", ""))
            action, subject, generation_max = order.action, order.target, order.generation
            if action == "assassinate":
                is_target = canonical_endpoint(subject) == full_state.endpoint
            else:
                is_target = action == "remove" and values.get("HOST_ID", "").startswith(subject)
        except (SignatureError, ValueError) as error:
            return str(error)
        if is_target and full_state.generation <= generation_max:
            return ""
        return f"the operator's order {order!r} for generations up to {generation_max} does not cover this state"


def _serialize_for_signing(full_state: EndpointState) -> bytes:
    """Return the bytes that a signature covers. Tombstones are excluded, because every node eventually purges them."""
    values = {
        key: (value.version, value.value, value.expires_at_ms)
        for key, value in full_state.values
        if not value.deleted and key not in PROOF_KEYS
    }
    signed_fields = (
        full_state.endpoint,
        full_state.generation,
        full_state.interval_ms,
        full_state.states_version,
        values,
    )
    return json.dumps(signed_fields, sort_keys=True).encode()
