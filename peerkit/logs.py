"""Provides logging that is safe for input from peers: it escapes control characters and limits repeated messages.

A misconfigured peer sends the same invalid message every second. The first rejection is logged. The next log line
follows a minute later, and reports how many were suppressed.
"""

import logging
import math
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from datetime import UTC, datetime
from numbers import Number
from traceback import TracebackException
from typing import Any, Final

from peerkit.log_queue import submit
from peerkit.text import format_count

#: The logger for the messages of gossip, which must be enabled by this name.
TRACE_LOGGER_NAME: Final = "gossiper.trace"
#: The minimum time between two log lines with the same key.
LOG_INTERVAL_SECONDS: Final = 60.0
#: The maximum number of keys that a limiter tracks. Each uses about 300 bytes.
LOG_KEYS_MAX: Final = 1_000
#: The age, in intervals, at which a key makes way for a new one below that limit. Many keys name a peer that is gone.
_KEY_INTERVALS: Final = 5


def escape_unprintable(text: str) -> str:
    """Return ``text`` with unprintable characters escaped, so that it cannot forge log lines or control a terminal."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)


class Logger(logging.LoggerAdapter[logging.Logger]):
    """A logger that escapes arguments and exceptions, and leaves the application's code to :mod:`peerkit.log_queue`."""

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802 - overrides the standard method
        """Return True if records of ``level`` are logged. The standard method takes a lock to fill its cache."""
        logger = self.logger
        return not logger.disabled and level > logger.manager.disable and level >= logger.getEffectiveLevel()

    def log(self, level: int, msg: object, *args: object, exc_info: Any = None, **options: Any) -> None:
        """Log a message. ``msg`` itself is not escaped, so text from a peer belongs in ``args``."""
        if not self.isEnabledFor(level):
            return
        logger = self.logger
        if isinstance(exc_info, BaseException):
            exc_info = (type(exc_info), exc_info, exc_info.__traceback__)
        elif exc_info and not isinstance(exc_info, tuple):
            exc_info = sys.exc_info()
        path, line, function, _ = logger.findCaller(stacklevel=2)
        # This also captures the arguments before they change.
        args = tuple(arg if isinstance(arg, Number) else escape_unprintable(str(arg)) for arg in args)
        original = logging.LogRecord(logger.name, level, path, line, msg, args, exc_info or None, function)

        def emit() -> None:
            record = logger.makeRecord(logger.name, level, path, line, msg, (), None, function, options.get("extra"))
            vars(record).update(vars(original))
            if exc_info:  # Formatters prefer exc_text, while error trackers still get the exception itself.
                record.exc_text = _escape_traceback(TracebackException(*exc_info, compact=True))
            logger.handle(record)

        submit(emit, is_debug=level <= logging.DEBUG)


def get_logger(name: str) -> Logger:
    """Return the named logger."""
    return Logger(logging.getLogger(name))


def _escape_traceback(root: TracebackException) -> str | None:
    """Return a traceback with each exception's message and notes on one escaped line, or None if it needs no change."""
    plain, pending = "".join(root.format()), [root]
    while pending:
        error = pending.pop()
        line = escape_unprintable("".join(error.format_exception_only()).removesuffix("\n"))
        vars(error)["format_exception_only"] = lambda line=line, **_: [line + "\n"]
        pending += filter(None, [error.__cause__, error.__context__, *(error.exceptions or ())])
    escaped = "".join(root.format())
    return None if escaped == plain else escaped.removesuffix("\n")


def format_rfc3339(seconds: float) -> str | None:
    """Format a Unix time in UTC, as in ``2026-01-02T03:04:05.678Z``. Return None if it is 0 or out of range."""
    try:
        moment = datetime.fromtimestamp(seconds or math.nan, tz=UTC)
    except OverflowError, ValueError, OSError:
        return None
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class LogLimiter:
    """A rate limiter for log lines.

    Args:
        clock: A monotonic clock that returns seconds.
        interval_seconds: The minimum time between two lines with the same key.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        *,
        interval_seconds: float = LOG_INTERVAL_SECONDS,
    ) -> None:
        self._clock = clock
        self._interval_seconds = interval_seconds
        #: The time of each key's last line and the number of lines suppressed since then, oldest first.
        self._last_logged: OrderedDict[Hashable, tuple[float, int]] = OrderedDict()

    def acquire(self, key: Hashable) -> int | None:
        """Request permission to log a line for ``key``.

        Returns:
            None if the line must be suppressed, or else the number of lines suppressed since ``key`` was logged.
        """
        now = self._clock()
        logged_at, suppressed_count = self._last_logged.get(key, (None, 0))
        if logged_at is not None and now - logged_at < self._interval_seconds:
            self._last_logged[key] = (logged_at, suppressed_count + 1)
            return None
        if logged_at is None and self._last_logged:
            oldest_key, is_full = next(iter(self._last_logged)), len(self._last_logged) >= LOG_KEYS_MAX
            if now - self._last_logged[oldest_key][0] >= self._interval_seconds * (1 if is_full else _KEY_INTERVALS):
                del self._last_logged[oldest_key]
            elif is_full:
                return None
        self._last_logged[key] = (now, 0)
        self._last_logged.move_to_end(key)
        return suppressed_count

    def log(self, logger: Logger | logging.Logger, level: int, key: Hashable, message: str, *args: object) -> None:
        """Log a message unless ``key`` is rate limited, and report how many messages were suppressed before it."""
        suppressed_count = self.acquire(key)
        if suppressed_count:
            logger.log(level, "%s (%s suppressed)", message % args, format_count(suppressed_count, "similar message"))
        elif suppressed_count == 0:
            logger.log(level, message, *args)
