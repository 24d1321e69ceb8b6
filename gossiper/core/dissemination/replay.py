"""Replay windows, which ensure that a node accepts each user event at most once.

The last ``REPLAY_WINDOW`` Lamport times of each origin are remembered, and older events are dropped, as in RFC 4303,
section 3.4.3. As there, a window is checked before a signature is verified, and advances only afterward.

An origin is an endpoint together with the host id that signed for it. Two nodes whose certificates cover the same host
therefore cannot advance each other's window.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from gossiper.core.messages import UserEvent

#: The size of the replay window, in Lamport times. It exceeds the number of events that are in flight concurrently.
REPLAY_WINDOW: Final = 1024
#: The maximum number of origins that have a replay window, which takes about 10 MB in total.
ORIGINS_MAX: Final = 16_384

_Origin = tuple[str, str]


class _Window(NamedTuple):
    generation: int = 0
    latest_time: int = 0
    bitmap: int = 0
    """Bit n is set if the event at ``latest_time - n`` has been accepted."""
    signer: str = ""


class ReplayWindows:
    """The events that this node has accepted from each origin."""

    def __init__(self) -> None:
        self._windows: dict[_Origin, _Window] = {}
        self._origins_by_signer: dict[str, dict[_Origin, None]] = {}
        """The origins of each signer, least recent first."""

    def is_new(self, event: UserEvent) -> bool:
        """Return True if ``event`` has not been accepted, and is recent enough for that to be certain."""
        window = self._windows.get(_get_origin(event), _Window())
        if event.generation != window.generation:
            return event.generation > window.generation
        age = window.latest_time - event.lamport_time
        return age < 0 or (age < REPLAY_WINDOW and not window.bitmap >> age & 1)

    def record(self, event: UserEvent, signer: str = "") -> None:
        """Record a new event. ``signer`` is the verified name of its certificate, or empty if it was not verified."""
        origin = _get_origin(event)
        generation, latest_time, bitmap, _ = self._remove(origin) if origin in self._windows else _Window()
        if event.generation > generation:
            latest_time, bitmap = event.lamport_time, 0
        if event.lamport_time > latest_time:
            latest_time, bitmap = event.lamport_time, bitmap << min(event.lamport_time - latest_time, REPLAY_WINDOW)
        bitmap = (bitmap | 1 << (latest_time - event.lamport_time)) & ((1 << REPLAY_WINDOW) - 1)
        self._windows[origin] = _Window(event.generation, latest_time, bitmap, signer)
        self._origins_by_signer.setdefault(signer, {})[origin] = None
        if len(self._windows) > ORIGINS_MAX:
            # A signer that invents origins must evict its own windows, or it could replay the events of others.
            origins = max(self._origins_by_signer.values(), key=len)
            self._remove(next(iter(origins)))

    def _remove(self, origin: _Origin) -> _Window:
        window = self._windows.pop(origin)
        del self._origins_by_signer[window.signer][origin]
        if not self._origins_by_signer[window.signer]:
            del self._origins_by_signer[window.signer]
        return window


def _get_origin(event: UserEvent) -> _Origin:
    return event.endpoint, "" if event.proof is None else event.proof.host_id
