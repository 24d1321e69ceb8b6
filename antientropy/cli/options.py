"""Defines the command-line arguments and options that the table commands share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from antientropy.tables.api import DEFAULT_LAG_SECONDS

F = TypeVar("F", bound=Callable[..., Any])


def _parse_column_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]


def selection_options(command: F) -> F:
    """Add the parameters ``url_a``, ``url_b``, ``columns``, ``where`` and ``lag_seconds`` to a command."""
    for option in (
        click.option(
            "--lag",
            "lag_seconds",
            type=click.FloatRange(0, 3600),
            metavar="SECONDS",
            default=DEFAULT_LAG_SECONDS,
            show_default=True,
            help="Recheck differing rows after this delay. It should exceed the replication lag.",
        ),
        click.option("--where", metavar="SQL", help="Include only the rows that match this condition."),
        click.option(
            "--columns",
            type=_parse_column_names,
            metavar="A,B",
            default="",
            help="Include only these columns and the key.",
        ),
        click.argument("url_b"),
        click.argument("url_a"),
    ):
        command = option(command)
    return command


throttle_option = click.option(
    "--throttle",
    type=click.FloatRange(0.01, 1.0),
    metavar="FRACTION",
    default=1.0,
    help="Scan for only this fraction of the time, such as 0.2. Requires an integer key.",
)
