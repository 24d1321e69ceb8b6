"""Compact digests, which replace per-endpoint names and numbers with columns in census order.

For heartbeats, both nodes compute each endpoint's expected heartbeat from the timestamp in the SYN. The SYN encodes how
far each actual heartbeat lags behind that, as one small symbol per endpoint.

For application states, versions published in the last 12 ticks are listed individually, because they may not have
reached every node yet. A single hash covers all older versions, and all verdicts.

If the two nodes interpret the columns differently, they fall back to plain digests in a further message. A wrong clock
or an unlucky hash therefore costs extra bytes, but the result is the same as with plain digests.

All comparisons are vectorized. This module never loops over endpoints.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
from xxhash import xxh3_64_intdigest

from gossiper.core.exchange.census import Census, Censuses
from gossiper.core.messages import CompactAnswer, CompactDigests, Int64Column, Slots, Symbols
from gossiper.core.table import EndpointTable, LivenessCode
from gossiper.core.versions import COUNTER_BITS
from gossiper.errors import PeerProtocolError
from gossiper.limits import INTEGER_MAX

#: The reserved symbols. ESCAPE means that the heartbeat is in ``escapes``. BEHIND means that the endpoint is down and a
#: hash covers its heartbeat. SUPERSEDED means that the generation in the census has ended.
ESCAPE: Final = 0
BEHIND: Final = 1
SUPERSEDED: Final = 2
#: The symbol for a heartbeat that lags exactly as much as the sender's own. Higher symbols mean more lag.
BASELINE_SYMBOL: Final = 19
#: The lag, in ticks, at which a heartbeat can no longer be encoded as a regular symbol.
BEHIND_TICKS: Final = 120
#: The number of ticks for which a new version is listed individually. With 10% message loss and no rumours, an update
#: takes up to 12 intervals to reach all of 1,000 nodes.
RECENT_TICKS: Final = 12
#: From this census size on, the leads in an ACK are multiples of this many ticks, if no member detects failures from
#: them. That saves 200 bytes per exchange at 1,000 members, where gossiped heartbeats are about 25 ticks old anyway.
COARSE_CENSUS_SIZE: Final = 256
COARSE_LEAD_TICKS: Final = 4
#: The upper bound for heartbeats. Versions are heartbeats times 16 and must stay below ``INTEGER_MAX``.
_HEARTBEAT_MAX: Final = INTEGER_MAX >> COUNTER_BITS
#: The ACK symbol for a heartbeat that is not newer at the responder.
_NOT_NEWER_SYMBOL: Final = 1
#: The size of the symbol alphabet.
_SYMBOL_COUNT: Final = 256

EMPTY_COLUMN: Final = np.zeros(0, dtype=np.int64)
NO_SLOTS: Final = np.zeros(0, dtype=np.intp)
_NO_SYMBOLS: Final = np.zeros(0, dtype=np.uint8)

StateRequests = list[tuple[int, int]]
"""A list of (slot, from_version) pairs, each selecting the application states newer than that version."""


@dataclass(frozen=True, slots=True, eq=False)
class SentColumns:
    """The data that the initiator of a compact SYN keeps until the ACK arrives."""

    census: Census
    heartbeats: Int64Column
    symbols: Symbols
    local_version: int
    """The local ``states_version`` at the time the SYN was sent."""


@dataclass(slots=True, eq=False)
class Differences:
    """The differences between the local state and a peer's state."""

    newer_slots: Slots
    """The slots for which the peer has a newer heartbeat."""
    newer_heartbeats: Int64Column
    states_to_send: StateRequests
    """The slots with newer application states on this node, each paired with the version that the peer has."""
    local_version: int = 0
    """The peer's ``states_version`` for this node, or 0 if the message did not include it."""


# -- the SYN -----------------------------------------------------------------------------------------------------------


def build_compact(table: EndpointTable, census: Census, as_of_ms: int) -> tuple[CompactDigests, SentColumns]:
    """Build the columns of a SYN for a non-empty census, and the context needed to interpret the ACK."""
    heartbeats = table.heartbeat[census.slots]
    lag = census.expected_heartbeats(as_of_ms) - heartbeats
    base = int(lag[max(census.local_index, 0)])
    lag += BASELINE_SYMBOL - base
    symbols = lag.astype(np.uint8)
    if int(lag.min()) <= SUPERSEDED or int(lag.max()) >= BASELINE_SYMBOL + BEHIND_TICKS:
        is_out_of_range = (lag <= SUPERSEDED) | (lag >= BASELINE_SYMBOL + BEHIND_TICKS)
        symbols[is_out_of_range] = ESCAPE
        symbols[is_out_of_range & (table.liveness[census.slots] == LivenessCode.DOWN)] = BEHIND
    if not census.is_current:
        symbols[census.superseded] = SUPERSEDED
    escapes, lagging_heartbeats = EMPTY_COLUMN, EMPTY_COLUMN
    if _has_reserved_symbols(symbols):
        escapes, lagging_heartbeats = heartbeats[symbols == ESCAPE], heartbeats[symbols == BEHIND]
    versions = _zero_superseded(census, table.states_version[census.slots])
    thresholds = _compute_recent_thresholds(symbols, heartbeats, RECENT_TICKS)
    recent_indexes = (versions >= thresholds).nonzero()[0]
    offsets = versions[recent_indexes] - thresholds[recent_indexes]
    versions[recent_indexes] = 0
    compact = CompactDigests(
        cut_ms=census.cut_ms,
        count=len(census),
        census_hash=census.digest,
        base=base,
        symbols=symbols,
        escapes=escapes,
        behind_hash=_hash(lagging_heartbeats, as_of_ms),
        recent_ticks=RECENT_TICKS,
        recent_index=recent_indexes,
        recent_offsets=offsets,
        states_hash=_hash_states(table, census, symbols, versions, as_of_ms),
    )
    local_version = int(table.states_version[census.slots[census.local_index]]) if census.local_index >= 0 else 0
    return compact, SentColumns(census, heartbeats, symbols, local_version)


# -- the ACK -----------------------------------------------------------------------------------------------------------


def compare_compact(
    table: EndpointTable, censuses: Censuses, compact: CompactDigests, as_of_ms: int, *, is_exact: bool = True
) -> tuple[CompactAnswer, Census | None, Differences]:
    """Compare a peer's compact digests with the local state, without modifying that state.

    Unless ``is_exact`` is True, the ACK for a large census understates each newer heartbeat by up to three ticks.

    Returns:
        The columns of the ACK, the shared census and the differences. If the censuses do not match, the census is None
        and nothing was compared.

    Raises:
        PeerProtocolError: If a heartbeat or version is out of range.
    """
    census = censuses.get(compact.cut_ms)
    if len(census) != compact.count or census.digest != compact.census_hash:
        reply = CompactAnswer(_NO_SYMBOLS, EMPTY_COLUMN, EMPTY_COLUMN, EMPTY_COLUMN, EMPTY_COLUMN, differs=True)
        return reply, None, Differences(NO_SLOTS, EMPTY_COLUMN, [])
    local_heartbeats = _zero_superseded(census, table.heartbeat[census.slots])
    peer_heartbeats = _decode_heartbeats(compact, census.expected_heartbeats(as_of_ms), local_heartbeats)
    local_lead = _zero_superseded(census, local_heartbeats - peer_heartbeats)
    thresholds = _compute_recent_thresholds(compact.symbols, peer_heartbeats, compact.recent_ticks)
    listed_indexes = compact.recent_index
    index, versions, differences = _compare_listed_versions(
        table, census, listed_indexes, compact.recent_offsets + thresholds[listed_indexes]
    )
    settled_versions, recent_indexes = _find_settled_versions(table, census, compact, thresholds)
    if len(recent_indexes):
        # These versions are recent locally but not listed in the SYN, so the peer only knows the previous version.
        recent_indexes = recent_indexes[~census.superseded[recent_indexes]]
        differences.states_to_send += zip(
            census.slots[recent_indexes].tolist(), settled_versions[recent_indexes].tolist(), strict=True
        )
    differs = _hash_states(table, census, compact.symbols, settled_versions, as_of_ms) != compact.states_hash
    if census.local_index >= 0 and not (differs or differences.local_version):
        differences.local_version = int(settled_versions[census.local_index])
    newer_indexes = (local_lead < 0).nonzero()[0]
    newer_indexes = newer_indexes[newer_indexes != census.local_index]
    differences.newer_slots, differences.newer_heartbeats = census.slots[newer_indexes], peer_heartbeats[newer_indexes]
    lagging_heartbeats = local_heartbeats[compact.symbols == BEHIND]
    if not compact.behind_hash or _hash(lagging_heartbeats, as_of_ms) == compact.behind_hash:
        lagging_heartbeats = EMPTY_COLUMN
    if not is_exact and len(census) >= COARSE_CENSUS_SIZE:
        local_lead -= local_lead % COARSE_LEAD_TICKS
    symbols, escapes = _encode_lead(local_lead)
    return CompactAnswer(symbols, escapes, index, versions, lagging_heartbeats, differs), census, differences


def _compare_listed_versions(
    table: EndpointTable, census: Census, listed_indexes: Int64Column, peer_versions: Int64Column
) -> tuple[Int64Column, Int64Column, Differences]:
    """Compare the versions listed in a SYN with the local ones.

    Returns:
        The census indexes to request, the local version of each, and the differences.

    Raises:
        PeerProtocolError: If a version is out of range.
    """
    if not len(listed_indexes):
        return EMPTY_COLUMN, EMPTY_COLUMN, Differences(NO_SLOTS, EMPTY_COLUMN, [])
    if int(peer_versions.max()) >= INTEGER_MAX:
        raise PeerProtocolError("invalid_field", f"states_version must be below 2**62, got {int(peer_versions.max())}")
    slots = census.slots[listed_indexes]
    local_versions, is_current, is_local = (
        table.states_version[slots],
        ~census.superseded[listed_indexes],
        listed_indexes == census.local_index,
    )
    is_requested = (peer_versions > local_versions) & is_current & ~is_local
    is_stale = (peer_versions < local_versions) & is_current
    states_to_send = list(zip(slots[is_stale].tolist(), peer_versions[is_stale].tolist(), strict=True))
    differences = Differences(NO_SLOTS, EMPTY_COLUMN, states_to_send, int(peer_versions[is_local].max(initial=0)))
    return listed_indexes[is_requested], local_versions[is_requested], differences


def _encode_lead(ticks: Int64Column) -> tuple[Symbols, Int64Column]:
    """Encode how many ticks each local heartbeat is ahead as (symbols, escapes). Both are empty if none is ahead."""
    lead_ticks = np.maximum(ticks, 0)
    if not lead_ticks.any():
        return _NO_SYMBOLS, EMPTY_COLUMN
    needs_escape = lead_ticks + _NOT_NEWER_SYMBOL >= _SYMBOL_COUNT
    return np.where(needs_escape, ESCAPE, lead_ticks + _NOT_NEWER_SYMBOL).astype(np.uint8), lead_ticks[needs_escape]


# -- after the ACK -----------------------------------------------------------------------------------------------------


def compare_reply(table: EndpointTable, sent: SentColumns, reply: CompactAnswer) -> Differences:
    """Return the differences revealed by the reply to a compact SYN."""
    if not (len(reply.symbols) or len(reply.lagging_heartbeats) or len(reply.request_index)):
        return Differences(NO_SLOTS, EMPTY_COLUMN, [])
    census, slots = sent.census, sent.census.slots
    is_same_endpoint, is_same_generation = np.ones(len(census), dtype=np.bool_), ~census.superseded
    if table.membership_version != census.membership_version:
        # Since the SYN was sent, endpoints may have restarted or their slots may have been reused.
        is_same_endpoint = (table.hash_high[slots] == census.content[:, 0]) & (
            table.hash_low[slots] == census.content[:, 1]
        )
        is_same_generation = is_same_endpoint & (table.generation[slots] == census.generations)
    newer_slots, heartbeats = NO_SLOTS, EMPTY_COLUMN
    if len(reply.symbols):
        has_newer_heartbeat = (
            is_same_generation
            & (reply.symbols != _NOT_NEWER_SYMBOL)
            & (sent.symbols != BEHIND)
            & (sent.symbols != SUPERSEDED)
        )
        ticks = reply.symbols.astype(np.int64) - _NOT_NEWER_SYMBOL
        ticks[reply.symbols == ESCAPE] = reply.escapes
        newer_slots, heartbeats = census.slots[has_newer_heartbeat], (sent.heartbeats + ticks)[has_newer_heartbeat]
    states_to_send: StateRequests = []
    if len(reply.lagging_heartbeats) == np.count_nonzero(sent.symbols == BEHIND) > 0:
        behind_indexes = (sent.symbols == BEHIND).nonzero()[0]
        peer_heartbeats, local_heartbeats = reply.lagging_heartbeats, sent.heartbeats[behind_indexes]
        is_newer = is_same_generation[behind_indexes] & (peer_heartbeats > local_heartbeats)
        stale_slots = slots[behind_indexes][
            is_same_generation[behind_indexes] & (peer_heartbeats > 0) & (peer_heartbeats < local_heartbeats)
        ]
        newer_slots, heartbeats = (
            np.concatenate((newer_slots, slots[behind_indexes][is_newer])),
            np.concatenate((heartbeats, peer_heartbeats[is_newer])),
        )
        # A delta without values carries just the heartbeat.
        states_to_send += zip(stale_slots.tolist(), table.states_version[stale_slots].tolist(), strict=True)
    index = reply.request_index
    if len(index):
        versions = np.where(
            is_same_generation[index], reply.request_versions, 0
        )  # After a restart, send the full state.
        states_to_send += zip(
            slots[index][is_same_endpoint[index]].tolist(), versions[is_same_endpoint[index]].tolist(), strict=True
        )
    return Differences(newer_slots, heartbeats, states_to_send)


# -- columns -----------------------------------------------------------------------------------------------------------


def _get_versions(table: EndpointTable, census: Census) -> Int64Column:
    """Return the known ``states_version`` for the generation of each census entry."""
    versions: Int64Column = table.states_version[census.slots]
    if not census.is_current:
        versions[census.superseded] = table.previous_states_version[census.slots[census.superseded]]
    return versions


def _compute_recent_thresholds(symbols: Symbols, heartbeats: Int64Column, recent_ticks: int) -> Int64Column:
    """Return the version from which each entry's updates count as recent.

    The threshold is ``INTEGER_MAX`` for entries whose heartbeat the SYN omits.
    """
    thresholds: Int64Column = heartbeats - recent_ticks
    thresholds <<= COUNTER_BITS
    np.maximum(thresholds, 1, out=thresholds)
    if _has_reserved_symbols(symbols):
        thresholds[(symbols == BEHIND) | (symbols == SUPERSEDED)] = INTEGER_MAX
    return thresholds


def _find_settled_versions(
    table: EndpointTable, census: Census, compact: CompactDigests, thresholds: Int64Column
) -> tuple[Int64Column, Int64Column]:
    """Return each entry's ``states_version`` excluding recent updates, and the indexes of recently updated entries.

    An entry's version is 0 if the SYN lists the entry explicitly, if the SYN marks its generation as superseded, or if
    the version history does not reach back far enough.
    """
    versions = _get_versions(table, census)
    versions[compact.recent_index] = 0
    if _has_reserved_symbols(compact.symbols):
        versions[compact.symbols == SUPERSEDED] = 0
    recent_indexes = (versions >= thresholds).nonzero()[0]
    if not len(recent_indexes):
        return versions, recent_indexes
    slots, limits = census.slots[recent_indexes], thresholds[recent_indexes]
    settled_versions = np.zeros(len(recent_indexes), dtype=np.int64)
    for older_versions in (table.older_version_3[slots], table.older_version_2[slots], table.older_version_1[slots]):
        settled_versions = np.where(older_versions < limits, older_versions, settled_versions)
    versions[recent_indexes] = settled_versions
    return versions, recent_indexes


def _decode_heartbeats(
    compact: CompactDigests, expected_heartbeats: Int64Column, local_heartbeats: Int64Column
) -> Int64Column:
    """Decode the sender's heartbeat for each entry, using the local heartbeat where the SYN omits it."""
    peer_heartbeats = expected_heartbeats - (compact.base - BASELINE_SYMBOL) - compact.symbols
    if _has_reserved_symbols(compact.symbols):
        is_reserved = compact.symbols <= SUPERSEDED
        peer_heartbeats[is_reserved] = local_heartbeats[is_reserved]
        peer_heartbeats[compact.symbols == ESCAPE] = compact.escapes
    if int(peer_heartbeats.min()) < 0 or int(peer_heartbeats.max()) >= _HEARTBEAT_MAX:
        raise PeerProtocolError(
            "invalid_heartbeat",
            "compact heartbeats must be at least 0 and below 2**58, "
            f"got values from {int(peer_heartbeats.min())} to {int(peer_heartbeats.max())}",
        )
    return peer_heartbeats


def _zero_superseded(census: Census, column: Int64Column) -> Int64Column:
    """Zero the superseded entries of ``column`` in place, and return it."""
    if not census.is_current:
        column[census.superseded] = 0
    return column


def _has_reserved_symbols(symbols: Symbols) -> bool:
    """Return True if any symbol is reserved. A stable cluster has none, which lets callers skip extra passes."""
    return int(symbols.min(initial=BASELINE_SYMBOL)) <= SUPERSEDED


def _hash_states(table: EndpointTable, census: Census, symbols: Symbols, versions: Int64Column, seed: int) -> int:
    """Return the hash of ``versions`` followed by the verdicts, which are 0 where the SYN says superseded."""
    verdicts = table.verdict[census.slots]
    if not census.is_current:
        verdicts[census.superseded] = table.previous_verdict[census.slots[census.superseded]]
    verdicts[symbols == SUPERSEDED] = 0
    return _hash(np.concatenate((versions, verdicts)), seed)


def _hash(column: Int64Column, seed: int) -> int:
    """Return the xxh3_64 hash of a column. The value 0 is reserved for an empty column."""
    return xxh3_64_intdigest(column.tobytes(), seed) or 1 if len(column) else 0
