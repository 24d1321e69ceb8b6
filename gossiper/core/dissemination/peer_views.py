"""How a node tells another one which members it does not see as alive: the payload of one answer.

A member is named by 4 bytes of a hash, so that 200 of them fit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from xxhash import xxh32_digest

from gossiper.core.messages import Liveness, PeerView
from gossiper.limits import USER_EVENT_PAYLOAD_BYTES_MAX

#: The name of the query; applications never get it.
VIEW_QUERY: Final = "gossiper.view"

_CODES: Final = {Liveness.DOWN: b"D", Liveness.UNKNOWN: b"U", Liveness.SUSPECT: b"S"}
_LIVENESS: Final = {code[0]: liveness for liveness, code in _CODES.items()}
_ENTRY_BYTES: Final = 5
_COUNT_BYTES: Final = 4
_ENTRIES_MAX: Final = (USER_EVENT_PAYLOAD_BYTES_MAX - _COUNT_BYTES) // _ENTRY_BYTES


def encode_view(not_alive: Mapping[str, Liveness]) -> bytes:
    """The number of members, then a code and a hash for each of the first ones."""
    entries = [_CODES[liveness] + xxh32_digest(endpoint.encode()) for endpoint, liveness in not_alive.items()]
    return len(entries).to_bytes(_COUNT_BYTES) + b"".join(entries[:_ENTRIES_MAX])


def decode_view(peer: str, payload: bytes, endpoints: Iterable[str]) -> PeerView:
    """The view of ``peer``; of ``endpoints``, those that it names. What cannot be read counts as left out."""
    named = {xxh32_digest(endpoint.encode()): endpoint for endpoint in endpoints}
    entries = [payload[at : at + _ENTRY_BYTES] for at in range(_COUNT_BYTES, len(payload), _ENTRY_BYTES)]
    not_alive = {
        named[entry[1:]]: _LIVENESS[entry[0]] for entry in entries if entry[1:] in named and entry[0] in _LIVENESS
    }
    return PeerView(peer, not_alive, max(0, int.from_bytes(payload[:_COUNT_BYTES]) - len(not_alive)))
