"""Interrupts calls on the main thread with real signals, whose handler raises an exception."""

import errno
import gc
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from types import FrameType

#: The deadline for something that must happen. Only failing tests reach it.
_WAIT_SECONDS_MAX = 60.0
#: Ctrl-C, a time limit that is also an ``OSError``, and an error that code might catch for reasons of its own.
_ERROR_TYPES = (KeyboardInterrupt, TimeoutError, RuntimeError)


class Interrupter:
    """Sends SIGALRM at random moments.

    It keeps the recent exceptions, as an error tracker does. A generator that one of them has left suspended is
    therefore not closed by its collection.
    """

    def __init__(self) -> None:
        self._random = Random(0)
        self._signals_left = 0
        self._errors: list[BaseException] = []

    def handle_signal(self, _number: int, _frame: FrameType | None) -> None:
        if self._signals_left:
            self._signals_left -= 1
            self._errors.append(self._random.choice(_ERROR_TYPES)(errno.ETIMEDOUT, "time limit"))
            raise self._errors[-1]

    def forget_errors(self) -> None:
        for error in self._errors:
            error.__traceback__ = None
        self._errors.clear()

    def interrupt(self, function: Callable[[], object], within_seconds: float, signals_max: int = 2) -> None:
        """Call ``function`` until a signal has arrived. Further signals, up to ``signals_max``, may follow closely."""
        del self._errors[:-20]
        first_seconds, next_seconds = self._random.uniform(1e-6, within_seconds), self._random.uniform(2e-5, 6e-5)
        count = self._signals_left = self._random.randint(1, signals_max)
        try:
            signal.setitimer(signal.ITIMER_REAL, first_seconds, next_seconds)
            while self._signals_left == count:
                function()
            self._signals_left = 0
        except BaseException:  # The standard library can replace the handler's exception with another.
            is_interrupted, self._signals_left = self._signals_left < count, 0
            if not is_interrupted:
                raise
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)


@contextmanager
def send_signals() -> Iterator[Interrupter]:
    """Take SIGALRM from pytest-timeout during the block."""
    interrupter, started_at = Interrupter(), time.monotonic()
    timeout_seconds, _ = signal.setitimer(signal.ITIMER_REAL, 0)
    previous_handler = signal.signal(signal.SIGALRM, interrupter.handle_signal)

    def handle_timeout(number: int, frame: FrameType | None) -> None:
        # On a busy machine, another thread can deliver one of the block's signals after its end.
        if timeout_seconds and time.monotonic() >= started_at + timeout_seconds and callable(previous_handler):
            previous_handler(number, frame)

    gc.disable()  # The handler would otherwise raise in the finalizers of other tests' objects.
    # Python discards an exception that a handler raises in a finalizer, and an interrupted ``open`` leaves its file.
    previous_hook, sys.unraisablehook = sys.unraisablehook, id
    try:
        yield interrupter
    finally:
        interrupter.forget_errors()
        sys.unraisablehook = previous_hook
        gc.enable()
        signal.signal(signal.SIGALRM, handle_timeout)
        if timeout_seconds:
            signal.setitimer(signal.ITIMER_REAL, max(0, timeout_seconds - (time.monotonic() - started_at)) + 1)


def call_in_thread[T](function: Callable[[], T]) -> T:
    """Return the result of ``function`` in a new thread, which fails the test if the main thread has kept a lock."""
    results: list[T] = []
    thread = threading.Thread(target=lambda: results.append(function()), daemon=True)
    thread.start()
    thread.join(_WAIT_SECONDS_MAX)
    assert results, "the call has failed, or waits for a lock"
    return results[0]
