"""Logs each Syn, Ack, Ack2 and rumour of a member, in the terms of docs/how-it-works.md.

These rules hold:

1. The trace is on only if the level of its own logger is DEBUG. A root logger at DEBUG would otherwise be flooded.
2. A message has a bounded number of lines, each of a bounded length, and text from peers is escaped.
3. The payload of a broadcast is not shown, because it may be confidential.
"""

import logging
import shlex
from collections.abc import Callable, Sequence
from typing import Final

from gossiper.core.model.messages import (
    STARTUP_GENERATION,
    Conviction,
    EndpointState,
    GossipDigest,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Rumour,
    UserEvent,
    VersionedValue,
)
from peerkit.logs import TRACE_LOGGER_NAME, escape_unprintable, get_logger
from peerkit.text import format_count

logger = get_logger(TRACE_LOGGER_NAME)

#: The number of entries of each kind that a message shows, and the number of values that a state shows.
_ENTRIES_MAX: Final = 5
#: The length at which a key or a value is cut. An endpoint may be longer, because host names differ only slightly.
_TEXT_CHARACTERS_MAX: Final = 32
_ENDPOINT_CHARACTERS_MAX: Final = 100
_NAMES: Final[dict[type, str]] = {
    GossipDigestSyn: "Syn",
    GossipDigestAck: "Ack",
    GossipDigestAck2: "Ack2",
    Rumour: "Rumour",
}


def trace_message(arrow: str, peer: str, message: object) -> None:
    """Log a message that is sent ("->") or received ("<-"), if the trace is on."""
    if logger.logger.level != logging.NOTSET and logger.isEnabledFor(logging.DEBUG):
        for line in format_message(message):
            logger.debug("%s %s  %-6s %s", arrow, _shorten(peer, _ENDPOINT_CHARACTERS_MAX), _NAMES[type(message)], line)


def format_message(message: object) -> list[str]:
    """Return the content of a message as lines. Other kinds, such as probes and heartbeats, have none."""
    match message:
        case GossipDigestSyn():
            return _format_syn(message)
        case GossipDigestAck():
            return _format_ack(message)
        case GossipDigestAck2():
            return _format_entries(message.states, _format_state) or ["empty"]
        case Rumour():
            return [
                *_format_entries(message.states, _format_state),
                *_format_entries(message.convictions, _format_conviction),
                *_format_entries(message.user_events, _format_event),
            ] or ["empty"]
    return []


def _format_syn(syn: GossipDigestSyn) -> list[str]:
    if syn.digests is not None:
        return [f"digests of {format_count(len(syn.digests), 'member')}", *_format_entries(syn.digests, _format_digest)]
    form = (
        f"versions of {format_count(len(syn.versions), 'member')}" if syn.versions else f"checksum {syn.checksum:016x}"
    )
    return [f"{form}, with heartbeats" if syn.heartbeats else form]


def _format_ack(ack: GossipDigestAck) -> list[str]:
    if ack.sender.generation == STARTUP_GENERATION:
        return ["not a member yet"]
    lines = [
        *_format_entries(ack.states, _format_state),
        *_format_entries(ack.requests, _format_request),
        *_format_entries(ack.dropped, lambda digest: _format_subject("dropped", digest)),
    ]
    if ack.needs_longer_syn:
        lines.append("different: needs a longer Syn")
    if ack.deferred is not None:
        lines.append("further states need another exchange")
    # With a checksum of the values, only the receiver finds out whether those are equal too.
    return lines or ["equal versions" if ack.rest_checksum else "equal"]


def _format_entries[T](entries: Sequence[T], format_entry: Callable[[T], str]) -> list[str]:
    texts = list(map(format_entry, entries[:_ENTRIES_MAX]))
    return texts if len(texts) == len(entries) else [*texts, f"and {len(entries) - len(texts):,} more"]


def _format_subject(kind: str, entry: GossipDigest | EndpointState | Conviction | UserEvent) -> str:
    return f"{kind:<8} {_shorten(entry.endpoint, _ENDPOINT_CHARACTERS_MAX)}  generation={entry.generation}"


def _format_digest(digest: GossipDigest) -> str:
    return f"{_format_subject('digest', digest)}  states_version={digest.states_version}"


def _format_request(digest: GossipDigest) -> str:
    return f"{_format_subject('request', digest)}  after_version={digest.states_version}"


def _format_state(state: EndpointState) -> str:
    # The newest come first, because a complete state would otherwise hide the change for which it was sent.
    # The values of a start have one version, and those of the application have the keys in lowercase.
    ordered = sorted(state.values, key=lambda item: (-item[1].version, not item[0][:1].islower()))
    values = " ".join(_format_entries(ordered, _format_value))
    verdict = "up" if state.is_admitted else "down" if state.verdict else "none"
    return f"{_format_subject('state', state)}  {values or f'states_version={state.states_version} verdict={verdict}'}"


def _format_value(item: tuple[str, VersionedValue]) -> str:
    key, value = item
    return f"{_shorten(key)}={'(deleted)' if value.deleted else _shorten(value.value)}@{value.version}"


def _format_conviction(conviction: Conviction) -> str:
    return f"{_format_subject('down', conviction)}  votes={len(conviction.observers)}"


def _format_event(event: UserEvent) -> str:
    return f"{_format_subject('event', event)}  name={_shorten(event.name)} payload_bytes={len(event.payload)}"


def _shorten(text: str, characters_max: int = _TEXT_CHARACTERS_MAX) -> str:
    escaped = escape_unprintable(text[: characters_max + 1])
    short = escaped if len(escaped) <= characters_max else f"{escaped[:characters_max]}..."
    return shlex.quote(short) if " " in short else short  # Otherwise it could pass for several fields.
