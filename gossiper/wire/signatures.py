"""Implements the core's ``Signatures`` protocol with TLS certificates, and decides who may sign which state.

A member signs its own state. A removal is signed by the member that received the operator's request, and includes the
operator's signed order (see ``peerkit.tls.orders``), which determines everything that the removal may say.

A removal must outlive the order and both certificates, because nodes that were down still have to learn of it. Their
validity therefore matters only to a node that does not consider the target down.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from gossiper.core.application_states import (
    GONE_EXPIRE_SECONDS,
    PROOF_KEYS,
    ApplicationState,
    ReplacedNode,
    Status,
    parse_replaces,
    parse_status,
)
from gossiper.core.endpoints import parse_endpoint
from gossiper.core.messages import (
    EndpointState,
    EventProof,
    EventVerification,
    Incumbent,
    UserEvent,
    VersionedValue,
)
from gossiper.core.versions import REMOVAL_STEP
from gossiper.wire.event_signatures import sign_event, verify_event
from peerkit.tls.credentials import Tls
from peerkit.tls.identity import NODE, Identity, format_identity_uri
from peerkit.tls.orders import Order, verify_order
from peerkit.tls.signatures import SignatureError, get_certificate, sign, verify_signature

#: The longest time between a removal and the expiry of its order. It bounds how long the removal is remembered.
ORDER_LIFETIME_SECONDS_MAX: Final = 3600
_PURPOSE: Final = "state"


class StateSignatures:
    """A signer and verifier of endpoint states. While TLS is optional, only removals are verified.

    Args:
        tls: The credentials to sign with and the CAs to verify against.
        clock: A function that returns the seconds since the epoch, by which orders expire.

    Raises:
        SignatureError: If peers would reject this node's signatures.
    """

    def __init__(self, tls: Tls, clock: Callable[[], float] = time.time) -> None:
        self._tls = tls
        self._clock = clock
        verify_signature(tls, _PURPOSE, *sign(tls, _PURPOSE, b""), b"")

    @property
    def certificate(self) -> str:
        """This node's current certificate, in the base64 form in which it is published."""
        return get_certificate(self._tls)

    def sign(self, full_state: EndpointState) -> EndpointState:
        """Return a signed copy of ``full_state``, updating its certificate if necessary."""
        values, version = dict(full_state.values), full_state.states_version
        certificate = self.certificate
        if full_state.get(ApplicationState.CERTIFICATE) != certificate:
            values[ApplicationState.CERTIFICATE] = VersionedValue(version, certificate)
        signed_with, signature = sign(self._tls, _PURPOSE, _serialize_for_signing(full_state, values))
        if signed_with != certificate:
            return self.sign(full_state)  # The files were renewed between the two calls.
        values[ApplicationState.SIGNATURE] = VersionedValue(version, signature)
        return replace(full_state, values=tuple(values.items()))

    def filter_replaces(self, host_id: str, nodes: Iterable[ReplacedNode]) -> tuple[ReplacedNode, ...]:
        """Return those of ``nodes``, newest first, that this node may claim to have replaced as ``host_id``."""
        return _filter_replaces(self._tls.identity, host_id, nodes)

    def read_order_generation(self, signed_order: str) -> int:
        """Return the generation that an operator's order names, or 0 if the order is not valid."""
        try:
            return verify_order(self._tls, signed_order)[0].generation
        except SignatureError:
            return 0

    def find_error(
        self, full_state: EndpointState, incumbent: Incumbent | None = None, *, historical: bool = False
    ) -> str:
        """Verify ``full_state`` and its signer's authority. Return an error message, or "" if it is accepted."""
        removed_by = full_state.get(ApplicationState.REMOVED_BY)
        is_removal = removed_by is not None or parse_status(full_state.get(ApplicationState.STATUS)) == Status.REMOVED
        if self._tls.optional and not is_removal:
            return ""
        try:
            signer = self._verify(full_state, historical=historical or (removed_by is not None and incumbent is None))
            if removed_by is None:
                return _find_owner_error(full_state, signer, incumbent)
            if not signer.can_use_host_id(removed_by):
                return f"the removal was signed by {signer}, which may not use the host id {removed_by}"
            signed_order = full_state.get(ApplicationState.ORDER) or ""
            order, _ = verify_order(self._tls, signed_order, historical=incumbent is None)
        except (SignatureError, ValueError) as error:
            return str(error)
        if incumbent is not None and (late_seconds := self._clock() - order.expires_at) > 0:
            return f"the operator's order expired {late_seconds:.0f} s ago; compare the clocks, and try again"
        if not _is_removal_covered(full_state, order) or incumbent not in (None, (order.target, order.generation)):
            return f"the operator's order to {order} does not cover this removal"
        return ""

    def sign_event(self, event: UserEvent, host_id: str, expires_at_ms: int) -> EventProof:
        """Return the proof that this node, which has ``host_id``, has sent ``event``."""
        return sign_event(self._tls, event, host_id, expires_at_ms)

    def verify_event(self, event: UserEvent, holder_id: str | None) -> EventVerification:
        """Verify that the signer of ``event`` may use its endpoint, its host id, and ``holder_id`` if that is given."""
        return verify_event(self._tls, event, holder_id)

    def _verify(self, full_state: EndpointState, *, historical: bool) -> Identity:
        """Return the signer of ``full_state``, or raise ``SignatureError``."""
        values = dict(full_state.values)
        certificate = full_state.get(ApplicationState.CERTIFICATE) or ""
        signature = full_state.get(ApplicationState.SIGNATURE) or ""
        data = _serialize_for_signing(full_state, values)
        signer = verify_signature(self._tls, _PURPOSE, certificate, signature, data, historical=historical)
        # With a lower version, the signature would be missing from the deltas that this node relays.
        if values[ApplicationState.SIGNATURE] != VersionedValue(full_state.states_version, signature):
            raise SignatureError(f"the version or the expiry of the signature of {signer} was altered")
        return signer


def _find_owner_error(full_state: EndpointState, signer: Identity, incumbent: Incumbent | None) -> str:
    """Return why ``signer`` may not publish ``full_state`` as its own, or "" if it may."""
    host_id = full_state.get(ApplicationState.HOST_ID) or ""
    if not signer.can_use_host_id(host_id):
        return f"the state was signed by {signer}, which may not use the host id {host_id}"
    if not signer.covers_host(parse_endpoint(full_state.endpoint)[0]):
        return f"the certificate of {signer} is not valid for {full_state.endpoint}"
    if incumbent is not None and not signer.can_use_host_id(incumbent.host_id):
        return f"{signer} may not take the address of {incumbent.host_id}, which is not down"
    replaced_nodes = parse_replaces(full_state.get(ApplicationState.REPLACES))
    if _filter_replaces(signer, host_id, replaced_nodes) != replaced_nodes:
        return f"{signer} claims to replace a member whose host id it may not use"
    return ""


def _filter_replaces(signer: Identity, host_id: str, nodes: Iterable[ReplacedNode]) -> tuple[ReplacedNode, ...]:
    """Return the nodes whose host ids ``signer`` may use, or that a chain of replacements connects to one of them.

    A certificate that was issued to replace X has X in its URI, and its holder's host id ends with a hash of that URI.
    That host id therefore proves the right to replace X, and its successors inherit the right.
    """
    allowed_nodes: list[ReplacedNode] = []
    for node in nodes:
        successor = replace(signer, name=node.host_id, uri=format_identity_uri(signer.cluster, NODE, node.host_id))
        heirs = (host_id, *(allowed_node.host_id for allowed_node in allowed_nodes))
        if signer.can_use_host_id(node.host_id) or any(map(successor.can_use_host_id, heirs)):
            allowed_nodes.append(node)
    return tuple(allowed_nodes)


def _is_removal_covered(full_state: EndpointState, order: Order) -> bool:
    """Return True if ``full_state`` says exactly what ``order`` allows."""
    status, _, expiry_ms = (full_state.get(ApplicationState.STATUS) or "").rpartition(",")
    allowed_statuses = {"remove": f"{Status.REMOVED},{order.target}", "assassinate": Status.LEFT}
    allowed_values = {ApplicationState.HOST_ID: order.target, ApplicationState.REPLACES: order.replaces}
    other_keys = PROOF_KEYS | {ApplicationState.STATUS, ApplicationState.REMOVED_BY}
    latest_expiry_ms = (order.expires_at + GONE_EXPIRE_SECONDS) * 1000
    return (
        (full_state.endpoint, full_state.generation) == (order.endpoint, order.generation + REMOVAL_STEP)
        and status == allowed_statuses.get(order.action)
        and {key: value.value for key, value in full_state.values if key not in other_keys}
        == {key: value for key, value in allowed_values.items() if value}
        and not any(value.deleted or value.expires_at_ms for _, value in full_state.values)
        and re.fullmatch("[0-9]{1,18}", expiry_ms) is not None
        and 0 <= latest_expiry_ms - int(expiry_ms) <= ORDER_LIFETIME_SECONDS_MAX * 1000
    )


def _serialize_for_signing(full_state: EndpointState, values: dict[str, VersionedValue]) -> bytes:
    """Return the bytes that a signature covers: everything but the heartbeat, the verdict and purged tombstones."""
    signed_values = {
        key: (value.version, value.value, value.deleted, value.expires_at_ms)
        for key, value in values.items()
        if key != ApplicationState.SIGNATURE and not (value.deleted and value.version <= full_state.gc_version)
    }
    signed_fields = (
        full_state.endpoint,
        full_state.generation,
        full_state.interval_ms,
        full_state.states_version,
        full_state.gc_version,
        signed_values,
    )
    return json.dumps(signed_fields, sort_keys=True).encode()
