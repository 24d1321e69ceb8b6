"""The encoding of a peer view, which lists the members that a node does not consider alive, as a query response.

Each member is identified by a 4-byte hash, so that about 200 of them fit in one payload.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from xxhash import xxh32_digest

from gossiper.core.messages import Liveness, PeerView
from gossiper.limits import USER_EVENT_PAYLOAD_BYTES_MAX

#: The name of the internal query for a peer view. It is never delivered to applications.
VIEW_QUERY: Final = "gossiper.view"

_CODES: Final = {Liveness.DOWN: b"D", Liveness.UNKNOWN: b"U", Liveness.SUSPECT: b"S"}
_LIVENESS: Final = {code[0]: liveness for liveness, code in _CODES.items()}
_ENTRY_BYTES: Final = 5
_COUNT_BYTES: Final = 4
_ENTRIES_MAX: Final = (USER_EVENT_PAYLOAD_BYTES_MAX - _COUNT_BYTES) // _ENTRY_BYTES


def encode_view(not_alive: Mapping[str, Liveness]) -> bytes:
    """Encode the total number of members, followed by a liveness code and a hash for as many as fit."""
    entries = [_CODES[liveness] + xxh32_digest(endpoint.encode()) for endpoint, liveness in not_alive.items()]
    return len(entries).to_bytes(_COUNT_BYTES) + b"".join(entries[:_ENTRIES_MAX])


def decode_view(peer: str, payload: bytes, endpoints: Iterable[str]) -> PeerView:
    """Decode the view of ``peer``, resolving hashes against ``endpoints``. Unresolved entries count as omitted."""
    by_hash = {xxh32_digest(endpoint.encode()): endpoint for endpoint in endpoints}
    entries = [payload[offset : offset + _ENTRY_BYTES] for offset in range(_COUNT_BYTES, len(payload), _ENTRY_BYTES)]
    not_alive = {
        by_hash[entry[1:]]: _LIVENESS[entry[0]] for entry in entries if entry[1:] in by_hash and entry[0] in _LIVENESS
    }
    return PeerView(peer, not_alive, max(0, int.from_bytes(payload[:_COUNT_BYTES]) - len(not_alive)))
