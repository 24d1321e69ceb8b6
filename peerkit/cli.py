"""What all commands share: options, output, logs, and how they end.

That is an exit status, and for each failure one line on standard error.
"""

from __future__ import annotations

import difflib
import json
import logging
import math
import os
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

import click

from peerkit.interrupts import INTERRUPTED
from peerkit.logs import rfc3339

FAILED: Final = 1
USAGE: Final = 2
#: Nobody reads the output any more, as in ``nodetool status | head -1``. A shell shows this status for SIGPIPE.
UNREAD: Final = 141
#: Changes when a key of the JSON output is renamed or removed, or gets another meaning; additions leave it.
SCHEMA_VERSION: Final = 1
#: Of an unknown command and the one that is suggested: 0 nothing in common, 1 equal.
_SIMILARITY_MIN: Final = 0.65
#: gRPC counts milliseconds in 32 bits.
_SECONDS_MAX: Final = 1_000_000.0

_F = TypeVar("_F", bound=Callable[..., Any])

_JSON_HELP: Final = "json: one object per line."
output_option: Final = click.option(
    "--output", type=click.Choice(["text", "json"]), default="text", show_default=True, help=_JSON_HELP
)


def log_options(level: str) -> Callable[[_F], _F]:
    """``--log-level``, which is ``level`` by default, and ``--log-format``: for :func:`write_logs`."""
    levels, formats = click.Choice(["debug", "info", "warning", "error"]), click.Choice(["text", "json"])
    options = (
        click.option("--log-format", type=formats, default="text", show_default=True, help=_JSON_HELP),
        click.option("--log-level", type=levels, default=level, show_default=True, help="What goes to standard error."),
    )

    def decorate(command: _F) -> _F:
        for option in options:
            command = option(command)
        return command

    return decorate


def write_logs(level: str, form: str) -> None:
    """Write the log of this process to standard error, one line for each record."""
    text = logging.Formatter("%(asctime)s.%(msecs)03d %(levelname)-7s %(name)s: %(message)s", "%Y-%m-%d %H:%M:%S")
    handler = logging.StreamHandler()
    handler.setFormatter(_JsonLines() if form == "json" else text)
    logging.basicConfig(handlers=[handler], level=level.upper(), force=True)
    # At debug level they report every selector and every call.
    for name in ("asyncio", "grpc"):
        logging.getLogger(name).setLevel(max(logging.INFO, logging.root.level))


class _JsonLines(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        fields = {"time": rfc3339(record.created), "level": record.levelname.lower(), "logger": record.name}
        fields["message"] = record.getMessage()
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields)


def show(output: str, content: Mapping[str, Any], text: str = "") -> None:
    """Print the answer of a command: ``content`` if ``output`` is json, else ``text`` if there is any."""
    if output == "json":
        click.echo(json_line(content))
    elif text:
        click.echo(text)


def json_line(content: Mapping[str, Any]) -> str:
    """One object on one line, with ``schema_version`` first; what JSON cannot say (NaN, infinity) is null.

    It is ASCII: whatever a peer has published, it is valid in every encoding, and moves no cursor.
    """
    return json.dumps(_finite({"schema_version": SCHEMA_VERSION, **content}), allow_nan=False)


def _finite(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def examples(*lines: str) -> str:
    """The end of a help page: lines to copy."""
    return "\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)


def seconds(text: str) -> float:
    """The type of an option that says how long something may take.

    Raises:
        click.BadParameter: it is no such time.
    """
    with suppress(ValueError):
        if 0 < float(text) <= _SECONDS_MAX:
            return float(text)
    raise click.BadParameter(f"{text!r} is not a number of seconds above 0 and up to {_SECONDS_MAX:.0f}")


def run_command(
    command: click.Command, name: str, args: Sequence[str] | None = None, *, errors: tuple[type[Exception], ...] = ()
) -> int:
    """Run a click command and return the exit status of the process.

    Args:
        command: returns a status, or None for 0.
        name: as people type it.
        args: default: those of the process.
        errors: expected exceptions. The text is the line; ``exit_status`` is the status, or 1. An exception that has
            ``faults`` is a wrong configuration: each fault is a line, and the status is 2.
    """
    completion = f"_{name.upper()}_COMPLETE"
    if completion in os.environ:
        from click.shell_completion import shell_complete  # noqa: PLC0415 - only when a shell asks

        return shell_complete(command, {}, name, completion, os.environ[completion])
    try:
        with command.make_context(name, list(sys.argv[1:] if args is None else args)) as context:
            result = command.invoke(context)
        if sys.stdout is not None:
            sys.stdout.flush()
    except click.exceptions.Exit as end:
        return end.exit_code
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message())
        return 0
    except click.UsageError as error:
        return _fail(name, [_usage_line(name, error)], USAGE)
    except (click.ClickException, *errors) as error:  # type: ignore[misc]  # a tuple of types
        faults: list[str] | None = getattr(error, "faults", None)
        if faults is not None:
            return _fail(name, faults, USAGE)
        return _fail(name, [str(error)], getattr(error, "exit_status", FAILED))
    except (KeyboardInterrupt, click.Abort):
        return _fail(name, ["interrupted"], INTERRUPTED)
    except BrokenPipeError:
        return _fail(name, [], UNREAD)
    except OSError as error:
        # Errors of files that the user named have a file name.
        return _fail(name, [f"{error.filename or 'the output cannot be written'}: {error.strerror or error}"], FAILED)
    return result if isinstance(result, int) else 0


def _fail(name: str, lines: Sequence[str], status: int) -> int:
    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except OSError:
        # Python would try again when it ends, and show a traceback.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    with suppress(OSError):  # standard error may be full as well
        for line in lines:
            if any(isinstance(handler.formatter, _JsonLines) for handler in logging.root.handlers):
                logging.getLogger(name).error("%s", line)
            else:
                click.echo(f"{name}: {line}", err=True)
    return status


def _usage_line(name: str, error: click.UsageError) -> str:
    message = " ".join(error.format_message().split())
    command = name if error.ctx is None else error.ctx.command_path
    return f"{message}{'' if message.endswith(('.', '?')) else '.'} See '{command} --help'."


class CommandGroup(click.Group):
    """Suggests the nearest command for an unknown one, and lists commands in the order in which they were added.

    ``never_suggested``: commands that somebody who mistypes another must not be led to.
    """

    def __init__(self, *args: Any, never_suggested: Collection[str] = (), **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._never_suggested = never_suggested

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """As click does, with a better message."""
        if args and self.get_command(ctx, args[0]) is None:
            near = difflib.get_close_matches(args[0], list(self.commands), n=1, cutoff=_SIMILARITY_MIN)
            hint = f"; did you mean {near[0]!r}?" if near and near[0] not in self._never_suggested else "."
            raise click.UsageError(f"{args[0]!r} is not a command of {ctx.command_path}{hint}", ctx)
        return super().resolve_command(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """The names."""
        del ctx
        return list(self.commands)
