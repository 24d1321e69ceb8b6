"""Handles Ctrl-C by exiting with a one-line message and status 130, even during imports.

Imports take up most of the run time of a short command, and an interrupt there would print a traceback through
third-party modules. A command's ``__main__`` therefore imports only this module, and :func:`run_quietly` imports the
rest.
"""

import os

TYPE_CHECKING = False  # Avoids importing typing, which takes longer to load than this module.
if TYPE_CHECKING:
    from collections.abc import Callable
    from signal import SIGINT, default_int_handler, getsignal, signal
    from types import FrameType
else:
    # The `signal` module wraps this one, and spends several milliseconds building its enums.
    from _signal import SIGINT, default_int_handler, getsignal, signal

#: The exit status that shells report for a command that was interrupted by Ctrl-C.
EXIT_INTERRUPTED = 130


def run_quietly(name: str, module: str) -> int:
    """Import ``module`` and call its ``main`` function, without printing a traceback on Ctrl-C.

    While ``main`` runs, Ctrl-C raises ``KeyboardInterrupt`` as usual.

    Args:
        name: The command name, used as the prefix of the message on standard error.
        module: The dotted name of the module to import.

    Returns:
        The exit status that ``main`` returned.

    Raises:
        KeyboardInterrupt: Only if a custom SIGINT handler raises it. Otherwise an interrupt exits the process.
    """

    def exit_interrupted(_signal_number: int = SIGINT, _frame: FrameType | None = None) -> None:
        os.write(2, f"{name}: interrupted\n".encode())
        os._exit(EXIT_INTERRUPTED)

    def load_main() -> Callable[[], int]:
        return __import__(module, fromlist=["main"]).main  # type: ignore[no-any-return]

    if getsignal(SIGINT) is not default_int_handler:  # For example, a script's background jobs ignore SIGINT.
        return load_main()()
    signal(SIGINT, exit_interrupted)
    try:
        command = load_main()
        try:
            signal(SIGINT, default_int_handler)
            return command()
        finally:
            signal(SIGINT, exit_interrupted)
    except KeyboardInterrupt:
        exit_interrupted()
        raise
