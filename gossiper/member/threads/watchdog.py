"""A watchdog that detects when the application stalls while the protocol thread keeps running.

The watchdog polls several times per timeout and counts polls instead of reading a clock. If the whole process is
paused, polling pauses too, so the pause is not attributed to the application.
"""

import asyncio
import math
import threading
from contextlib import suppress


class ApplicationWatchdog:
    """Tracks heartbeats from the application, which come from its event loop or from ``report_progress``.

    Args:
        poll_interval_seconds: The time between calls to :meth:`poll`.
    """

    def __init__(self, poll_interval_seconds: float) -> None:
        self.poll_interval_seconds = poll_interval_seconds
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timeout_seconds = math.inf
        self._thread: threading.Thread | None = None
        self._heartbeat_count = 0
        self._last_seen_count = 0
        self._missed_polls = 0

    def monitor_loop(self, loop: asyncio.AbstractEventLoop, within_seconds: float) -> None:
        """Start monitoring ``loop``, the caller's event loop, for stalls longer than ``within_seconds``."""
        self._loop = loop
        self.record_heartbeat(within_seconds)

    def record_heartbeat(self, within_seconds: float) -> None:
        """Record a heartbeat and expect the next one within ``within_seconds``. This may be called from any thread."""
        self._timeout_seconds, self._thread = within_seconds, threading.current_thread()
        self._heartbeat_count += 1

    def poll(self) -> str:
        """Return a description of the current stall, or an empty string if the application is responsive.

        The reported duration changes only each time the stall doubles in length, which limits how often the health
        status is republished.
        """
        # A guard ends with the work that it guards. Otherwise a finished thread would leave the member not serving.
        if self._loop is None and self._thread is not None and not self._thread.is_alive():
            return ""
        if self._heartbeat_count != self._last_seen_count:
            self._last_seen_count = self._heartbeat_count
            self._missed_polls = 0
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed, which counts as a stall
                self._loop.call_soon_threadsafe(self.record_heartbeat, self._timeout_seconds)
        stall_seconds = self._missed_polls * self.poll_interval_seconds
        self._missed_polls += 1
        if stall_seconds < self._timeout_seconds:
            return ""
        reported_seconds = self._timeout_seconds * 2 ** int(math.log2(stall_seconds / self._timeout_seconds))
        description = (
            "its application has been unresponsive" if self._loop is None else "its event loop has been blocked"
        )
        return f"{description} for {reported_seconds:g} s"
