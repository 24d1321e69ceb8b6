"""Formats the output of ``nodetool why`` for an on-call operator who may know nothing about gossip.

The report starts with the verdict and the recommended action, followed by the evidence and then the protocol details.
"""

import math
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Final

from gossiper.core.model.messages import Liveness, Opinion, PhiReading
from gossiper.errors import CONNECTION_REFUSED, UNTRUSTED
from gossiper.explain.explanation import Explanation, HistoryEntry, Reason, SuspicionLevel

WIDTH_MAX: Final = 100
#: The minimum width, which fits a host id next to its label. Narrower terminals wrap the lines themselves.
WIDTH_MIN: Final = 60
_LABEL_WIDTH: Final = 15
#: The column at which values start: after two spaces, the label, a space, a colon and a space.
_VALUE_INDENT: Final = 2 + _LABEL_WIDTH + 3
#: The maximum number of endpoints shown in one list. The rest are only counted.
LIST_ITEMS_MAX: Final = 8
#: The length to which strings from peers are truncated, because a peer can send an arbitrary host id.
_PEER_TEXT_LENGTH_MAX: Final = 64
#: The highest phi that is displayed. Higher values add no information.
_DISPLAYED_PHI_MAX: Final = 100.0
#: The fraction of the suspicion timeout after which a silence is reported.
_REPORTED_SILENCE_FRACTION: Final = 1 / 3
#: The age up to which a heartbeat or reply counts as fresh.
_FRESH_SECONDS: Final = 2.0
#: The age after which failed probes of a member that is UP are no longer reported.
_REPORTED_FAILURE_SECONDS: Final = 30.0
_SPARKLINE_BLOCKS: Final = "▁▂▃▄▅▆▇█"
_DURATION_UNITS: Final = ((86_400.0, "d"), (3_600.0, "h"), (60.0, "min"))
_LIVENESS_LABELS: Final = {
    Liveness.ALIVE: "UP",
    Liveness.SUSPECT: "SUSPECT",
    Liveness.DOWN: "DOWN",
    Liveness.UNKNOWN: "not confirmed",
}
_REJOIN_ADVICE: Final = "To bring it back, start it again."
_SETTINGS_ADVICE: Final = "If it is already running, check its address, seeds and cluster name."
_RESTART_ADVICE: Final = "Restart this node."
_UNREACHABLE_ADVICE: Final = "Check its `advertise` setting, published ports, firewalls and packet loss."
#: The verdict and advice for each reason whose text is fixed. `_get_verdict` builds the text for the others.
_VERDICT_BY_REASON: Final = {
    Reason.UNCONFIRMED: ("is not confirmed: other nodes know it, but it has not replied to a probe yet", ""),
    Reason.NEVER_ANSWERED: (
        "is DOWN: other nodes know it, but it has never replied to a probe",
        "Check that it is running and reachable at the address that it advertises.",
    ),
    Reason.SHUT_DOWN: ("is DOWN: it was shut down", "Start it again."),
    Reason.GOSSIP_ENDED: (
        "is DOWN: it is running, but its gossip has ended",
        "It was drained or is stopping. Restart it.",
    ),
    Reason.LEFT: ("has LEFT the cluster", _REJOIN_ADVICE),
    Reason.SAVED_PEER_ONLY: (
        "is DOWN: no node has reported it since this node started",
        f"Start it again. {_SETTINGS_ADVICE}",
    ),
    Reason.UNKNOWN_ENDPOINT: ("is UNKNOWN: no node has ever reported it", f"Start it. {_SETTINGS_ADVICE}"),
}
_NO_RESPONSE_DIAGNOSIS: Final = (
    "it is not responding",
    "It may be hung, overloaded or unreachable. Check its process and log, then the network.",
)
#: The likely cause and advice, keyed by a substring of the network error. The first match is used.
_DIAGNOSIS_BY_ERROR: Final = {
    CONNECTION_REFUSED: ("it is not running: connection refused", "Start it again."),
    "SETTINGS frame": (
        "it is hung: it accepts connections but does not respond",
        "Check its log, stop it with `kill -9`, and start it again.",
    ),
    "deadline": _NO_RESPONSE_DIAGNOSIS,
    "timed out": ("its host is not responding", "Check that the host is powered on and reachable."),
    UNTRUSTED: ("cannot connect: {}", "Compare the secrets or certificates of the two nodes."),
    "certificate": ("cannot connect: {}", ""),
    ": ": ("cannot connect: {}", "Check its host and the network."),
    "": _NO_RESPONSE_DIAGNOSIS,
}
_GONE_REASONS: Final = {Reason.LEFT, Reason.REMOVED}
_REMOVABLE_REASONS: Final = {Reason.CONVICTED, Reason.NEVER_ANSWERED, Reason.SHUT_DOWN, Reason.SAVED_PEER_ONLY}
_CHANGE_LABELS: Final = {"alive": "up", "dead": "down", "trusted": "no longer suspected"}


def format_explanation(explanation: Explanation, width: int = WIDTH_MAX) -> str:
    """Format an explanation as a human-readable report, as shown by ``nodetool why``.

    Args:
        explanation: The result of ``Gossiper.explain`` or ``AsyncGossiper.explain``.
        width: The maximum line width in columns. It is clamped to the range from 60 to 100.

    Returns:
        The report, whose first paragraph gives the verdict and the recommended action.

    Raises:
        TypeError: An argument has the wrong type.
    """
    for name, value, expected in (("explanation", explanation, Explanation), ("width", width, int)):
        if isinstance(value, bool) or not isinstance(value, expected):
            raise TypeError(f"{name} must be an {expected.__name__}, got {type(value).__name__}")
    width = min(max(width, WIDTH_MIN), WIDTH_MAX)
    verdict, advice = _get_verdict(explanation)
    sentences = [f"{explanation.endpoint} {verdict}. {advice}".rstrip()]
    # A node whose own view may be wrong must not advise the removal of a member that may be healthy.
    has_current_view = explanation.gossip_ended_seconds is None and not _is_isolated(explanation)
    if explanation.host_id and explanation.reason in _REMOVABLE_REASONS and has_current_view:
        sentences.append(f"To remove it: nodetool removenode {_sanitize(explanation.host_id)}")
    lines = [line for sentence in sentences for line in textwrap.wrap(sentence, width, break_on_hyphens=False)]
    for title, rows in (
        ([], _build_summary_rows(explanation)),
        (["Views of other nodes:"], _build_opinion_rows(explanation.opinions)),
        (["Protocol details:"], _build_detail_rows(explanation, width)),
    ):
        section_lines = [line for label, value in rows for line in _format_row(label, value, width)]
        lines += ["", *title, *section_lines] if section_lines else []
    return "\n".join(lines)


def _format_row(label: str, value: str, width: int) -> list[str]:
    prefix = f"  {label:<{_LABEL_WIDTH}} : "
    return textwrap.wrap(
        value, width, initial_indent=prefix, subsequent_indent=" " * _VALUE_INDENT, break_on_hyphens=False
    )


# -- verdict -----------------------------------------------------------------------------------------------------------


def _get_verdict(explanation: Explanation) -> tuple[str, str]:
    """Return the verdict and the recommended action."""
    if explanation.reason in {Reason.THIS_NODE, Reason.UNREACHABLE} and explanation.endpoint == explanation.observer:
        return _get_local_verdict(explanation)
    if (
        explanation.gossip_ended_seconds is not None
        and explanation.liveness
        and explanation.reason not in _GONE_REASONS
    ):
        age_text = _format_age(explanation.gossip_ended_seconds)
        return (
            f"was {_LIVENESS_LABELS[explanation.liveness]} {age_text}, when gossip ended on this node",
            _RESTART_ADVICE,
        )
    match explanation.reason:
        case Reason.RESPONSIVE:
            return _get_up_verdict(explanation)
        case Reason.SUSPECTED:
            cause, advice = _diagnose(explanation)
            doubt = "its watcher expects such pauses" if _find_slack(explanation) else "too few nodes confirm that"
            return f"is SUSPECT: {cause}, but {doubt}", advice
        case Reason.PROBATION:
            verdict = (
                f"is DOWN: it replies again, but is on probation because it went down {explanation.conviction_count} "
                f"times recently. It will be marked UP within {format_duration(explanation.probation_seconds)} if it "
                "keeps replying"
            )
            return verdict, "Check its load and its network."
        case Reason.CONVICTED | Reason.UNREACHABLE if explanation.live_probe and explanation.live_probe.succeeded:
            return "is DOWN, but is responding again and will be marked UP shortly", ""
        case Reason.UNREACHABLE:
            age_text = _format_age(explanation.heartbeat_generated_age_seconds or 0.0)
            evidence = f"It was sending heartbeats {age_text}, but does not reply to calls at this address"
            label = _LIVENESS_LABELS[explanation.liveness or Liveness.DOWN]
            return f"is {label}: it is unreachable. {evidence}", _UNREACHABLE_ADVICE
        case Reason.CONVICTED if _is_isolated(explanation):
            return "is DOWN according to this node, which may be isolated: no peer replies to it", "Ask another node."
        case Reason.CONVICTED:
            cause, advice = _diagnose(explanation)
            return f"is DOWN: {cause}", advice
        case Reason.REMOVED:
            node = (
                "this node"
                if explanation.removed_by == explanation.observer
                else _sanitize(explanation.removed_by or "another node")
            )
            return f"was REMOVED from the cluster by an operator on {node}", _REJOIN_ADVICE
        case Reason.FORGOTTEN:
            return f"is no longer a member: {_describe_departure(explanation)}", ""
    return _VERDICT_BY_REASON[explanation.reason]


def _get_local_verdict(explanation: Explanation) -> tuple[str, str]:
    if explanation.gossip_ended_seconds is not None:
        return "is this node. Its gossip has ended, so other nodes see it as DOWN", _RESTART_ADVICE
    if explanation.reason is Reason.UNREACHABLE:
        return (
            (
                "is this node, and is DOWN for the other nodes: it is unreachable, or was several times recently. It "
                "neither owns keys nor leads"
            ),
            _UNREACHABLE_ADVICE,
        )
    dissent_count = sum(opinion.liveness in {Liveness.DOWN, Liveness.SUSPECT} for opinion in explanation.opinions)
    if dissent_count:
        reply_count = sum(opinion.answered for opinion in explanation.opinions)
        summary = f"{dissent_count} of {reply_count} other nodes that replied see it as DOWN or SUSPECT"
        return f"is this node and is UP, but {summary}", "Check the network between them and this node."
    if explanation.health is not None and explanation.health.is_overloaded:
        return "is this node and is UP, but overloaded", "Check its CPU load and its CPU limit."
    return "is this node and is UP", ""


def _get_up_verdict(explanation: Explanation) -> tuple[str, str]:
    level = explanation.level
    if explanation.live_probe is not None and explanation.live_probe.reason.startswith(CONNECTION_REFUSED):
        cause, advice = _diagnose(explanation)
        return f"was UP a moment ago, but {cause}", advice
    relays = _list_peers(_get_probes_since_reply(explanation), "relayed")
    # Over a broken link, every silence lasts until the relays are asked.
    fraction = 2 * _REPORTED_SILENCE_FRACTION if relays else _REPORTED_SILENCE_FRACTION
    if level is not None and level.silence_seconds > fraction * level.timeout_seconds:
        return f"is UP, but silent for {format_duration(level.silence_seconds)}", ""
    live_probe = explanation.live_probe
    if not explanation.monitors and (live_probe is None or live_probe.succeeded):
        source = (
            ""
            if explanation.heartbeat_source in {None, explanation.endpoint}
            else f", through {explanation.heartbeat_source}"
        )
        age_text = _format_age(explanation.heartbeat_received_age_seconds or 0.0)
        return f"is UP: its last heartbeat arrived {age_text}{source}", ""
    if relays:
        if live_probe is not None and live_probe.succeeded:
            return "is UP, but does not always reply in time", "Check its load and the network."
        return (
            f"is UP, but does not reply to this node, although it replies to {relays[-1]}",
            "Check the network between it and this node.",
        )
    if live_probe is not None and not live_probe.succeeded:
        evidence = "monitors" if explanation.monitors else "heartbeats"
        return (
            f"is UP according to its {evidence}, but did not reply to this node just now",
            "Ask again in a few seconds. If it is still UP, check the network between it and this node.",
        )
    if level is not None and explanation.reply_age_seconds is not None:
        return f"is UP: it replied to this node {_format_age(explanation.reply_age_seconds)}", ""
    return "is UP: its monitors reach it", ""


def _is_left_to_monitors(explanation: Explanation) -> bool:
    """Return True for a live member that the observer does not watch, whose heartbeats are therefore normally old."""
    return explanation.reason is Reason.RESPONSIVE and bool(explanation.monitors) and explanation.level is None


def _is_isolated(explanation: Explanation) -> bool:
    """Return True if the observer appears isolated, because neither the endpoint nor any peer replied to it."""
    if (
        explanation.live_probe is None
        or explanation.live_probe.succeeded
        or explanation.live_probe.reason.startswith(CONNECTION_REFUSED)
    ):
        return False
    return all(opinion.liveness is None for opinion in explanation.opinions)


def _diagnose(explanation: Explanation) -> tuple[str, str]:
    """Return the likely cause and the recommended action for the latest probe error."""
    last_error = next((probe.reason for probe in reversed(explanation.probe_history) if probe.kind == "unanswered"), "")
    network_error = last_error if explanation.live_probe is None else explanation.live_probe.reason
    cause, advice = next(
        diagnosis for substring, diagnosis in _DIAGNOSIS_BY_ERROR.items() if substring in network_error
    )
    return cause.format(network_error.partition(": ")[2]), advice


def _describe_departure(explanation: Explanation) -> str:
    last_change = next((change for change in reversed(explanation.changes) if change.kind == "forgotten"), None)
    return (
        "it was silent for too long"
        if last_change is not None and last_change.reason == "silent"
        else "it has left or was removed"
    )


# -- evidence ----------------------------------------------------------------------------------------------------------


def _build_summary_rows(explanation: Explanation) -> Iterator[tuple[str, str]]:
    """Yield the (label, value) rows of the non-technical summary."""
    if explanation.since_seconds is not None:
        since = datetime.fromtimestamp(explanation.time_seconds - explanation.since_seconds, tz=UTC)
        yield "Since", f"{since:%Y-%m-%d %H:%M:%S UTC}, {_format_age(explanation.since_seconds)}"
    if explanation.not_serving is not None and explanation.liveness in {Liveness.ALIVE, Liveness.SUSPECT}:
        yield "Not serving", explanation.not_serving
    # Without a current heartbeat, an old reply only shows that this node has had no reason to call.
    heartbeat_age, has_departed = explanation.heartbeat_generated_age_seconds, explanation.reason in _GONE_REASONS
    if heartbeat_age is not None and not has_departed and not _is_left_to_monitors(explanation):
        reply_age = math.inf if explanation.reply_age_seconds is None else explanation.reply_age_seconds
        yield "Last seen", _format_age(min(heartbeat_age, reply_age))
    if len(explanation.changes) > 1:
        changes = explanation.changes[-LIST_ITEMS_MAX:]
        yield (
            "History",
            ", ".join(
                f"{_CHANGE_LABELS.get(change.kind, change.kind)} {_format_age(change.age_seconds)}"
                for change in changes
            ),
        )
    if explanation.probation_seconds and explanation.reason is not Reason.PROBATION:
        yield (
            "Flapping",
            (
                f"it went down {explanation.conviction_count} times recently, so it may have to reply for "
                f"{format_duration(explanation.probation_seconds)} before it is marked UP"
            ),
        )
    if explanation.gossip_ended_seconds is None:
        yield from _build_health_rows(explanation)


def _build_detail_rows(explanation: Explanation, width: int) -> Iterator[tuple[str, str]]:
    """Yield the (label, value) rows that describe protocol details."""
    if explanation.reason in _GONE_REASONS:
        return
    if explanation.live_probe is not None:
        reason = explanation.live_probe.reason.removeprefix(f"{CONNECTION_REFUSED}: ")  # Its detail says the same.
        yield "Live probe", "replied" if explanation.live_probe.succeeded else f"no reply ({reason})"
    shows_ages = not _is_left_to_monitors(explanation)
    if shows_ages and explanation.reply_age_seconds is not None:
        yield "Last reply", _format_age(explanation.reply_age_seconds)
    failed_probes = _get_probes_since_reply(explanation)
    if reasons := [probe.reason.replace("_", " ") for probe in failed_probes if probe.kind == "unanswered"]:
        yield "Direct probes", f"{len(reasons)} failed ({', '.join(dict.fromkeys(reasons))})"
        if relays := _list_peers(failed_probes, "relayed"):
            yield "Indirect probes", f"reached by {_format_endpoints(relays)}"
        elif relays := _list_peers(failed_probes, "asked"):
            yield "Indirect probes", f"not reached by {_format_endpoints(relays)}"
    if shows_ages and (received_age_seconds := explanation.heartbeat_received_age_seconds) is not None:
        delay_seconds = (explanation.heartbeat_generated_age_seconds or 0.0) - received_age_seconds
        delay_text = f", when it was {format_duration(delay_seconds)} old" if delay_seconds > _FRESH_SECONDS else ""
        source = "itself" if explanation.heartbeat_source == explanation.endpoint else explanation.heartbeat_source
        yield "Last heartbeat", f"{_format_age(received_age_seconds)} from {source}{delay_text}"
    if explanation.level is not None and explanation.gossip_ended_seconds is None:
        yield from _build_phi_rows(explanation, explanation.level, width)
    if found := _find_slack(explanation):
        watcher, reading = found
        slack, timeout = format_duration(reading.slack_seconds), format_duration(reading.timeout_seconds)
        yield "Slack", f"{slack}, because its pauses recur; {watcher} suspects it after {timeout} of silence"
    if explanation.monitors and explanation.gossip_ended_seconds is None:
        agreement = (
            f"; {explanation.required_votes} must agree that it is DOWN" if len(explanation.monitors) > 1 else ""
        )
        yield "Monitors", _format_endpoints(explanation.monitors, explanation.observer) + agreement
    if explanation.suspected_by:
        yield "Suspected by", _format_endpoints(explanation.suspected_by, explanation.observer)
    if explanation.convicted_by:
        yield "Confirmed by", _format_endpoints(explanation.convicted_by, explanation.observer)


def _find_slack(explanation: Explanation) -> tuple[str, SuspicionLevel | PhiReading] | None:
    """Return the watcher that has given the endpoint slack, and its values. That may be the observer or a peer."""
    readings: list[tuple[str, SuspicionLevel | PhiReading | None]] = [("this node", explanation.level)]
    readings += [(opinion.peer, opinion.reading) for opinion in explanation.opinions]
    return next(((name, reading) for name, reading in readings if reading is not None and reading.slack_seconds), None)


def _get_probes_since_reply(explanation: Explanation) -> list[HistoryEntry]:
    """Return the probe results that follow the last reply or pushed heartbeat."""
    age_seconds_max = math.inf if explanation.reply_age_seconds is None else explanation.reply_age_seconds
    if explanation.reason is Reason.RESPONSIVE:
        # A node stops probing when a relay has reached the member, so no later reply may ever be recorded.
        age_seconds_max = min(age_seconds_max, _REPORTED_FAILURE_SECONDS)
    return [probe for probe in explanation.probe_history if probe.age_seconds < age_seconds_max]


def _list_peers(probes: Iterable[HistoryEntry], kind: str) -> list[str]:
    return list(dict.fromkeys(peer for probe in probes if probe.kind == kind for peer in probe.peers))


def _build_phi_rows(explanation: Explanation, level: SuspicionLevel, width: int) -> Iterator[tuple[str, str]]:
    has_gone_down = explanation.liveness is Liveness.DOWN and explanation.since_seconds is not None
    is_convicted = has_gone_down and explanation.reason is not Reason.NEVER_ANSWERED
    phi = f"over {_DISPLAYED_PHI_MAX:g}" if level.phi > _DISPLAYED_PHI_MAX else f"{level.phi:.1f}".removesuffix(".0")
    threshold_text = (
        f"the threshold is {level.threshold:g}, reached after {format_duration(level.base_timeout_seconds)}"
    )
    was_refused = any(probe.reason == CONNECTION_REFUSED for probe in explanation.probe_history)
    if is_convicted and level.phi < level.threshold and was_refused:
        threshold_text = "a refused connection is enough to convict it"
    elif level.timeout_seconds > level.base_timeout_seconds:
        verb = "waited" if is_convicted else "currently waits"
        threshold_text += f"; this node {verb} for {format_duration(level.timeout_seconds)}"
    silence_text = format_duration(level.silence_seconds)
    moment_text = ", when it went DOWN" if is_convicted else ""
    yield "Phi", f"{phi} after {silence_text} of silence{moment_text}; {threshold_text}"
    if level.silence_curve:
        legend = f"  silence (full block: {format_duration(level.timeout_seconds)})"
        # Show as many of the most recent rounds as fit on the line.
        silences = level.silence_curve[-(width - _VALUE_INDENT - len(legend)) :]
        duration_text = format_duration(len(silences) * level.round_seconds)
        label = f"  {duration_text} before" if is_convicted else f"  last {duration_text}"
        yield label, f"{format_sparkline(silences, level.timeout_seconds)}{legend}"


def format_sparkline(values: Iterable[float], full_scale: float) -> str:
    """Render each value as a block character. Values of ``full_scale`` or more are rendered as a full block."""
    return "".join(_SPARKLINE_BLOCKS[max(0, min(7, int(7 * value / full_scale)))] for value in values)


def _build_health_rows(explanation: Explanation) -> Iterator[tuple[str, str]]:
    health = explanation.health
    if health is None:
        return
    if health.is_overloaded:
        waiting_text = (
            f" and waits {health.timeout_multiplier:g} times as long" if health.timeout_multiplier > 1 else ""
        )
        yield "This node", f"is overloaded, so it gossips less{waiting_text}: {health.reason}"
    elif health.timeout_multiplier > 1:
        yield "This node", f"may be unhealthy, so it waits {health.timeout_multiplier:g} times as long: {health.reason}"
    if health.grace_seconds > 0:
        yield (
            "This node",
            f"was paused, so it will mark no node DOWN for another {format_duration(health.grace_seconds)}",
        )
    elif health.paused_seconds is not None and health.pause_age_seconds is not None:
        yield (
            "This node",
            f"was paused for {format_duration(health.paused_seconds)}, until {_format_age(health.pause_age_seconds)}",
        )


# -- opinions of other nodes -------------------------------------------------------------------------------------------


def _build_opinion_rows(opinions: tuple[Opinion, ...]) -> Iterator[tuple[str, str]]:
    """Yield a (verdict, peers) row for each distinct opinion, most common first."""
    peers_by_verdict: dict[str, list[str]] = {}
    for opinion in opinions:
        verdict = "no reply" if opinion.liveness is None else _LIVENESS_LABELS[opinion.liveness]
        if opinion.liveness is Liveness.UNKNOWN and not opinion.heartbeat:
            verdict = "forgotten" if opinion.generation else "never seen"
        peers_by_verdict.setdefault(verdict, []).append(_format_opinion(opinion))
    for verdict, peers in sorted(peers_by_verdict.items(), key=lambda item: (item[0] == "no reply", -len(item[1]))):
        yield verdict, _format_list(peers)


def _format_opinion(opinion: Opinion) -> str:
    reply_age, heartbeat_age = opinion.direct_silence_seconds, opinion.silence_seconds
    # Few peers watch or probe the endpoint. For the others, old replies and heartbeats are no sign of a problem.
    if heartbeat_age is None or (opinion.liveness is Liveness.ALIVE and heartbeat_age > _FRESH_SECONDS):
        return opinion.peer
    if reply_age is not None and reply_age < heartbeat_age + _FRESH_SECONDS:
        return f"{opinion.peer} (last reply {_format_age(reply_age)})"
    return f"{opinion.peer} (last seen {_format_age(heartbeat_age)})"


# -- formatting helpers ------------------------------------------------------------------------------------------------


def format_duration(seconds: float) -> str:
    """Format a duration in a suitable unit, such as ``0.4 s``, ``43 s``, ``12 min``, ``5 h`` or ``3 d``."""
    for unit_seconds, unit in _DURATION_UNITS:
        if seconds >= 1.995 * unit_seconds:
            return f"{seconds / unit_seconds:.0f} {unit}"
    return f"{seconds:.1f} s" if seconds < 9.95 else f"{seconds:.0f} s"


def _format_age(seconds: float) -> str:
    return "just now" if seconds < 0.05 else f"{format_duration(seconds)} ago"


def _format_endpoints(endpoints: Iterable[str], observer: str = "") -> str:
    return _format_list([f"{name} (this node)" if name == observer else name for name in endpoints])


def _format_list(names: Sequence[str]) -> str:
    omitted_count = len(names) - LIST_ITEMS_MAX
    return ", ".join(names[:LIST_ITEMS_MAX]) + (f" and {omitted_count} more" if omitted_count > 0 else "")


def _sanitize(text: str) -> str:
    """Truncate a string from a peer and replace its unprintable characters, so that it is safe for a terminal."""
    return "".join(char if char.isprintable() else "?" for char in text[:_PEER_TEXT_LENGTH_MAX])
