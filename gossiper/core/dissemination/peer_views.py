"""Encoding and decoding of peer views. A peer view lists the members that a node does not consider alive.

Each member is identified by a 4-byte hash, so that about 200 of them fit in one payload.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from xxhash import xxh32_digest

from gossiper.core.messages import Liveness, PeerView
from gossiper.limits import USER_EVENT_PAYLOAD_BYTES_MAX

#: The name of the internal query for a peer view. It is never delivered to applications.
VIEW_QUERY_NAME: Final = "gossiper.view"

_LIVENESS_CODES: Final = {Liveness.DOWN: b"D", Liveness.UNKNOWN: b"U", Liveness.SUSPECT: b"S"}
_LIVENESS_BY_CODE: Final = {code[0]: liveness for liveness, code in _LIVENESS_CODES.items()}
_ENTRY_BYTES: Final = 5
_COUNT_BYTES: Final = 4
_ENTRIES_MAX: Final = (USER_EVENT_PAYLOAD_BYTES_MAX - _COUNT_BYTES) // _ENTRY_BYTES


def encode_view(not_alive: Mapping[str, Liveness]) -> bytes:
    """Encode ``not_alive`` as a count followed by (liveness code, endpoint hash) pairs, truncated to fit a payload."""
    entries = [_LIVENESS_CODES[liveness] + xxh32_digest(endpoint.encode()) for endpoint, liveness in not_alive.items()]
    return len(entries).to_bytes(_COUNT_BYTES) + b"".join(entries[:_ENTRIES_MAX])


def decode_view(peer: str, payload: bytes, endpoints: Iterable[str]) -> PeerView:
    """Decode the view of ``peer``, resolving hashes against ``endpoints``. Unresolved entries count as omitted."""
    endpoints_by_hash = {xxh32_digest(endpoint.encode()): endpoint for endpoint in endpoints}
    entries = [payload[offset : offset + _ENTRY_BYTES] for offset in range(_COUNT_BYTES, len(payload), _ENTRY_BYTES)]
    not_alive = {
        endpoints_by_hash[entry[1:]]: _LIVENESS_BY_CODE[entry[0]]
        for entry in entries
        if entry[1:] in endpoints_by_hash and entry[0] in _LIVENESS_BY_CODE
    }
    return PeerView(peer, not_alive, max(0, int.from_bytes(payload[:_COUNT_BYTES]) - len(not_alive)))
