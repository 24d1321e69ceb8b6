"""Stops a member at the end of a ``multiprocessing`` child, which may exit without running ``atexit`` handlers."""

import sys
import threading
from collections.abc import Callable
from typing import Final

_THREAD_NAME: Final = "gossiper exit"


def call_at_child_exit(stop: Callable[[], None]) -> Callable[[], None]:
    """In a child, call ``stop`` after all threads but the daemons have ended. Return a function that cancels this."""
    util = sys.modules.get("multiprocessing.util")
    if util is None or util.process.parent_process() is None:
        return lambda: None

    def list_threads() -> list[threading.Thread]:
        threads = threading.enumerate()
        return [thread for thread in threads if thread.is_alive() and not thread.daemon and thread.name != _THREAD_NAME]

    def stop_after_threads() -> None:
        while threads := list_threads():
            threads[0].join()
        stop()

    # A child runs its finalizers before it waits for its threads, which may still need the member.
    thread = threading.Thread(target=stop_after_threads, name=_THREAD_NAME, daemon=False)
    cancel: Callable[[], None] = util.Finalize(None, thread.start, exitpriority=0).cancel
    return cancel
