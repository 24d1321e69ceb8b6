"""Runs the ``tablediff`` command as a process: handles termination signals, and keeps passwords out of errors."""

from __future__ import annotations

import re
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import PurePath
from types import FrameType
from typing import Any, Final

import click

from gossiper_tools.tablediff.errors import DatabaseError, TablesError
from gossiper_tools.tablediff.urls import redact, strip_password, validate_url
from peerkit.cli import run_command

#: A shell reports a command that a signal ended with this status plus the number of the signal.
_EXIT_SIGNAL_BASE: Final = 128
#: How long further signals are ignored after the first. ``timeout`` and a closing terminal both send their signal
#: twice, and the second one must not interrupt the cancellation of the queries.
_CLEANUP_SECONDS: Final = 10.0
_CREDENTIALS: Final = re.compile(r"://|:.*@|(?:pass|pwd)\w*\s*=", re.IGNORECASE | re.DOTALL)
_REDACT_KEY: Final = "tablediff.redact"


class Terminated(KeyboardInterrupt):
    """The process received a signal to stop. Code that cleans up after Ctrl-C handles this in the same way."""


def run(command: click.Command, args: Sequence[str] | None) -> int:
    """Run ``command`` and return its exit status.

    SIGTERM and SIGHUP, unless they are ignored, end the command as Ctrl-C does, with status 128 plus the signal number.
    Error messages do not repeat the passwords in ``args``, which defaults to ``sys.argv[1:]``.

    Returns:
        The exit status for the process.
    """
    arguments = list(sys.argv[1:] if args is None else args)
    received: list[int] = []
    status = 0
    with suppress(Terminated), _interrupt_on_termination(received):
        status = run_command(_RedactingCommand(command, arguments), "tablediff", arguments, errors=(TablesError,))
    return _EXIT_SIGNAL_BASE + received[0] if received else status


def redact_arguments(message: str) -> str:
    """Return ``message`` without the passwords in the arguments of the running command."""
    return str(click.get_current_context().meta.get(_REDACT_KEY, str)(message))


def get_termination_signals() -> list[signal.Signals]:
    """Return those of SIGINT, SIGTERM and SIGHUP that the process does not ignore, as under ``nohup``."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    return [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]


@contextmanager
def _interrupt_on_termination(received: list[int]) -> Iterator[None]:
    ignore_until = 0.0

    def interrupt(number: int, _frame: FrameType | None) -> None:
        nonlocal ignore_until
        if time.monotonic() >= ignore_until:
            ignore_until = time.monotonic() + _CLEANUP_SECONDS
            received.append(number)
            raise Terminated

    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():  # No other thread may set a handler.
            for number in get_termination_signals():
                stack.callback(signal.signal, number, signal.getsignal(number))
                signal.signal(number, interrupt)
        yield


class _RedactingCommand(click.Command):
    """Delegates to a command, and removes the passwords in its arguments from the errors that it raises."""

    def __init__(self, command: click.Command, arguments: Sequence[str]) -> None:
        super().__init__(command.name)
        self._command = command
        values = {re.sub(r"^--[\w-]+=", "", argument) for argument in arguments}
        self._values = sorted(values, key=len, reverse=True)  # One value may contain another.

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        with self._redact_errors():
            return self._command.make_context(info_name, args, parent, **extra)

    def invoke(self, ctx: click.Context) -> Any:
        ctx.meta[_REDACT_KEY] = self._redact
        with self._redact_errors():
            return self._command.invoke(ctx)

    @contextmanager
    def _redact_errors(self) -> Iterator[None]:
        try:
            yield
        except click.UsageError as error:
            # The shell splits an unquoted URL at a space in its password, which leaves an argument such as word@host.
            values = [value for value in self._values if "@" in value or _CREDENTIALS.search(value)]
            raise click.UsageError(_hide_values(error.format_message(), values), error.ctx) from None
        except click.ClickException as error:
            if (message := self._redact(str(error))) != str(error):
                raise click.ClickException(message) from None
            raise
        except TablesError as error:
            error.args = (self._redact(str(error)),)
            raise
        except OSError as error:
            if error.filename:
                error.filename = self._redact(str(error.filename))
            raise

    def _redact(self, message: str) -> str:
        values = [value for value in self._values if _CREDENTIALS.search(value)]
        message = _hide_values(message, values)
        for value in values:
            with suppress(DatabaseError):  # An invalid URL never reaches a driver.
                validate_url(value)
                message = redact(message, value)
        return message


def _hide_values(message: str, values: Sequence[str]) -> str:
    for value in values:
        if (name := strip_password(value)) != value:
            for form in (repr(value)[1:-1], value, str(PurePath(value))):
                message = message.replace(form, name)
    return message
