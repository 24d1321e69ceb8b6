"""Defines the command-line arguments and options that the table commands share."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import click

from gossiper_tools.tablediff.api import DEFAULT_LAG_SECONDS, LAG_SECONDS_MAX, THROTTLE_MIN
from gossiper_tools.tablediff.catalog import NameSpec
from gossiper_tools.tablediff.connections import JOBS_MAX
from gossiper_tools.tablediff.errors import Risk

F = TypeVar("F", bound=Callable[..., Any])

_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}


class StrictCommand(click.Command):
    """A command that rejects a repeated option unless it takes several values. Click would use the last value."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments as Click does, after checking for repetitions."""
        if ctx.resilient_parsing:  # Shell completion must not fail.
            return super().parse_args(ctx, args)
        _, _, given = self.make_parser(ctx).parse_args(list(args))
        for option in given:
            if isinstance(option, click.Option) and not (option.multiple or option.is_flag) and given.count(option) > 1:
                raise click.UsageError(f"{option.opts[0]} can be given only once", ctx)
        return super().parse_args(ctx, args)


def parse_name(text: str) -> NameSpec:
    """Return ``NAME`` as it is, and ``A=B`` as a pair. An equals sign inside quotes is part of a name.

    Raises:
        click.BadParameter: A name is empty.
    """
    parts = _split_unquoted(text, "=")
    if len(parts) > 2 or not all(parts):
        raise click.BadParameter(f"expected NAME or NAME_IN_A=NAME_IN_B, got {text!r}")
    return text if len(parts) == 1 else (parts[0], parts[1])


def parse_period(text: str) -> float:
    """Return the number of seconds in a period such as ``30s``, ``5m``, ``1h`` or ``1d``.

    Raises:
        click.BadParameter: ``text`` is not a valid period.
    """
    number, unit = text[:-1], text[-1:]
    if unit not in _SECONDS_PER_UNIT or not number.isdecimal() or not int(number):
        raise click.BadParameter(f"invalid period {text!r}: expected a value such as 30s, 5m, 1h or 1d")
    return float(int(number) * _SECONDS_PER_UNIT[unit])


def _split_unquoted(text: str, separator: str) -> list[str]:
    parts, is_quoted = [""], False
    for char in text:
        is_quoted ^= char == '"'
        if char == separator and not is_quoted:
            parts.append("")
        else:
            parts[-1] += char
    return parts


def _unquote(name: str) -> str:
    name = name.strip()
    return name[1:-1].replace('""', '"') if len(name) > 1 and name[0] == name[-1] == '"' else name


def _parse_column_lists(_context: click.Context, _parameter: click.Parameter, texts: Sequence[str]) -> list[str] | None:
    names = [_unquote(name) for text in texts for name in _split_unquoted(text, ",")]
    if not all(names):  # An unset shell variable must not select all columns.
        raise click.BadParameter(f"expected column names separated by commas, got {','.join(texts)!r}")
    return names or None


def _parse_name_map(_context: click.Context, _parameter: click.Parameter, texts: Sequence[str]) -> dict[str, str]:
    mapping: dict[str, str] = {}
    for text in (part for item in texts for part in _split_unquoted(item, ",")):
        names = parse_name(text)
        if isinstance(names, str) or _unquote(names[0]) in mapping:
            raise click.BadParameter(f"expected NAME_IN_A=NAME_IN_B once per name, got {text!r}")
        mapping[_unquote(names[0])] = _unquote(names[1])
    return mapping


def _reject_blank(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    if text is not None and not text.strip():  # An unset shell variable must not select all rows.
        raise click.BadParameter("the condition is empty")
    return text


def reject_nan(_context: click.Context, _parameter: click.Parameter, value: float | None) -> float | None:
    """Return the value of an option, unless it is NaN, which passes every range check."""
    if value is not None and math.isnan(value):
        raise click.BadParameter("expected a number")
    return value


def _add_options(command: F, *options: Callable[[F], F]) -> F:
    for option in reversed(options):
        command = option(command)
    return command


def table_options(command: F) -> F:
    """Add the parameters ``tables``, ``schemas``, ``exclude_tables``, ``table_map`` and ``jobs`` to a command."""
    return _add_options(
        command,
        click.option(
            "--table",
            "tables",
            multiple=True,
            type=parse_name,
            callback=lambda _context, _parameter, tables: tables or None,
            metavar="NAME[=NAME]",
            help="Table or view, with its name in B if that differs. Can be repeated.  [default: all tables]",
        ),
        click.option(
            "--schema",
            "schemas",
            multiple=True,
            callback=lambda _context, _parameter, schemas: schemas or None,
            type=parse_name,
            metavar="NAME[=NAME]",
            help="Use all tables of this schema instead of the default one. Can be repeated.",
        ),
        click.option(
            "--exclude-table", "exclude_tables", multiple=True, metavar="NAME", help="Skip this table. Can be repeated."
        ),
        click.option(
            "--map-table",
            "table_map",
            multiple=True,
            callback=_parse_name_map,
            metavar="NAME=NAME",
            help="Match a table of A with a table of B, and still use all other tables. Can be repeated.",
        ),
        click.option(
            "--jobs", type=click.IntRange(1, JOBS_MAX), default=1, metavar="N", help="Compare N tables concurrently."
        ),
    )


def check_table_options(
    tables: Sequence[NameSpec] | None, schemas: Sequence[NameSpec] | None, table_map: Mapping[str, str]
) -> None:
    """Raise ``click.UsageError`` if ``--table`` was combined with ``--schema`` or ``--map-table``."""
    if tables and table_map:
        raise click.UsageError("--map-table cannot be combined with --table; use --table NAME_IN_A=NAME_IN_B instead")
    if tables and schemas:
        prefixes, names = ((spec, spec) if isinstance(spec, str) else spec for spec in (schemas[0], tables[0]))
        qualified = (name if "." in name else f"{prefix}.{name}" for prefix, name in zip(prefixes, names, strict=True))
        raise click.UsageError(
            "--schema cannot be combined with --table; qualify each table instead, as in"
            f" --table {'='.join(dict.fromkeys(qualified))}"
        )


def selection_options(command: F) -> F:
    """Add the URLs, the options that select columns and rows, ``allow`` and ``lag_seconds`` to a command."""
    column_list: dict[str, Any] = {"multiple": True, "callback": _parse_column_lists, "metavar": "A,B"}
    return _add_options(
        command,
        click.argument("url_a"),
        click.argument("url_b"),
        click.option("--key", **column_list, help="Columns that identify a row.  [default: the primary key]"),
        click.option("--columns", **column_list, help="Include only these columns and the key."),
        click.option(
            "--exclude-columns", **column_list, help="Leave out these columns. TABLE.COLUMN applies to one table."
        ),
        click.option(
            "--map-column",
            "column_map",
            multiple=True,
            callback=_parse_name_map,
            metavar="NAME=NAME",
            help="Match a column of A with a column of B. Can be repeated.",
        ),
        click.option(
            "--where", metavar="SQL", callback=_reject_blank, help="Include only the rows that match this condition."
        ),
        allow_option,
        click.option(
            "--lag",
            "lag_seconds",
            type=click.FloatRange(0, LAG_SECONDS_MAX),
            callback=reject_nan,
            metavar="SECONDS",
            default=DEFAULT_LAG_SECONDS,
            show_default=True,
            help="Recheck differing rows after this delay. It should exceed the replication lag.",
        ),
    )


def timeout_option(default: str) -> Callable[[F], F]:
    """Return the option for ``timeout_seconds``, whose ``default`` is a period."""
    return click.option(
        "--timeout",
        "timeout_seconds",
        type=parse_period,
        metavar="PERIOD",
        default=default,
        show_default=True,
        help="Skip a table whose scan or recheck takes longer.",
    )


allow_option = click.option(
    "--allow",
    multiple=True,
    type=click.Choice([risk.value for risk in Risk]),
    metavar="RISK",
    help=f"Accept a risk named in an error: {', '.join(Risk)}. Can be repeated.",
)
throttle_option = click.option(
    "--throttle",
    type=click.FloatRange(THROTTLE_MIN, 1.0),
    callback=reject_nan,
    metavar="FRACTION",
    default=1.0,
    help="Scan for only this fraction of the time, such as 0.2. Requires an integer key.",
)
