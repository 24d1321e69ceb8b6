"""What members sign, and who may sign what: the core's ``Signatures`` with the certificates of TLS.

A member signs its own state. A removal is signed by the member that an operator has asked, and holds the order of that
operator; see ``peerkit.tls.signatures.sign_order``.
"""

from __future__ import annotations

import json
from dataclasses import replace

from gossiper.core.application_states import PROOF_KEYS, ApplicationState
from gossiper.core.endpoints import canonical_endpoint, parse_endpoint
from gossiper.core.messages import EndpointState, VersionedValue
from peerkit.tls.credentials import NODE, Tls
from peerkit.tls.signatures import SignatureError, certificate_of, order_in, sign, signer


class StateSignatures:
    """Signs with the certificate in ``tls``. While others may have no TLS yet, everything is believed.

    Raises:
        SignatureError: others would not believe this node.
    """

    def __init__(self, tls: Tls) -> None:
        self._tls = tls
        signer(tls, *sign(tls, b""), b"")

    @property
    def certificate(self) -> str:
        """See ``Signatures``."""
        return certificate_of(self._tls)

    def sign(self, whole: EndpointState) -> EndpointState:
        """See ``Signatures``."""
        certificate, signature = sign(self._tls, _text(whole))
        values, version = dict(whole.values), whole.states_version
        if whole.get(ApplicationState.CERTIFICATE) != certificate:
            values[ApplicationState.CERTIFICATE] = VersionedValue(version, certificate)
        values[ApplicationState.SIGNATURE] = VersionedValue(version, signature)
        return replace(whole, values=tuple(values.items()))

    def fault(self, whole: EndpointState) -> str:
        """See ``Signatures``."""
        if self._tls.optional:
            return ""
        said = {key: value.value for key, value in whole.values}
        removed_by = said.get("REMOVED_BY")
        try:
            who = signer(self._tls, said.get("CERTIFICATE", ""), said.get("SIGNATURE", ""), _text(whole))
            if who.role != NODE or who.name != (removed_by or said.get("HOST_ID")):
                return f"{who} has signed it"
            if removed_by is None:
                return "" if parse_endpoint(whole.endpoint)[0] in who.hosts else f"{who} is elsewhere"
            order, until = order_in(self._tls, said.get("ORDER", ""))
            what, _, subject = order.partition(" ")
            if what == "assassinate":
                is_meant = canonical_endpoint(subject) == whole.endpoint
            else:
                is_meant = what == "remove" and said.get("HOST_ID", "").startswith(subject)
        except (SignatureError, ValueError) as error:
            return str(error)
        return "" if is_meant and whole.generation <= until else f"the operator has signed {order!r} until {until}"


def _text(whole: EndpointState) -> bytes:
    """What is signed. Deletions are left out, as everybody forgets them in time."""
    values = {
        key: (value.version, value.value, value.expires_at_ms)
        for key, value in whole.values
        if not value.deleted and key not in PROOF_KEYS
    }
    named = whole.endpoint, whole.generation, whole.interval_ms, whole.states_version, values
    return json.dumps(named, sort_keys=True).encode()
