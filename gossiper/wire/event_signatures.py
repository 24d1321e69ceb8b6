"""Signs user events, and decides who may sign for which origin.

An event carries its signer's certificate. A receiver can therefore verify it without the origin's state, which may not
have arrived yet, and regardless of whether the origin has renewed its certificate since.
"""

from __future__ import annotations

import json

from gossiper.core.endpoints import parse_endpoint
from gossiper.core.messages import EventProof, EventVerification, UserEvent
from peerkit.tls.credentials import Tls
from peerkit.tls.signatures import SignatureError, sign, verify_signature

_PURPOSE = "user event"


def sign_event(tls: Tls, event: UserEvent, host_id: str, expires_at_ms: int) -> EventProof:
    """Return the proof that the node with ``host_id`` has sent ``event``."""
    return EventProof(host_id, expires_at_ms, *sign(tls, _PURPOSE, _serialize(event, host_id, expires_at_ms)))


def verify_event(tls: Tls, event: UserEvent, holder_id: str | None) -> EventVerification:
    """Verify the proof of ``event``, as described in ``Signatures.verify_event``."""
    proof = event.proof
    if tls.optional:
        return EventVerification()
    if proof is None:
        return EventVerification(error="it is not signed")
    data = _serialize(event, proof.host_id, proof.expires_at_ms)
    try:
        signer = verify_signature(tls, _PURPOSE, proof.certificate, proof.signature, data)
    except SignatureError as error:
        return EventVerification(error=str(error))
    if not signer.can_use_host_id(proof.host_id):
        return EventVerification(error=f"it was signed by {signer}, which may not use the host id {proof.host_id!r}")
    if not signer.covers_host(parse_endpoint(event.endpoint)[0]):
        return EventVerification(error=f"the certificate of {signer} is not valid for that address")
    if holder_id is not None and not signer.can_use_host_id(holder_id):
        return EventVerification(error=f"it was signed by {signer}, but the address belongs to host id {holder_id}")
    return EventVerification(signer=signer.uri)


def _serialize(event: UserEvent, host_id: str, expires_at_ms: int) -> bytes:
    """Return the bytes that a signature covers, in addition to the cluster and the purpose."""
    origin = (event.endpoint, host_id, event.generation, event.lamport_time)
    return json.dumps((*origin, expires_at_ms, event.name, event.payload.hex())).encode()
