"""What all commands for tables are told: the databases, and what of the tables counts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from antientropy.tables.api import LAG_SECONDS

F = TypeVar("F", bound=Callable[..., Any])


def _names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]


def selection_options(command: F) -> F:
    """``url_a``, ``url_b``, ``columns``, ``where`` and ``lag_seconds``, as the functions of this package take them."""
    for option in (
        click.option(
            "--lag",
            "lag_seconds",
            type=click.FloatRange(0, 3600),
            metavar="SECONDS",
            default=LAG_SECONDS,
            show_default=True,
            help="Look again at rows that differ after so long: more than a replica lags.",
        ),
        click.option("--where", metavar="SQL", help="Only the rows that meet this condition."),
        click.option("--columns", type=_names, metavar="A,B", default="", help="Only these columns and the key."),
        click.argument("url_b"),
        click.argument("url_a"),
    ):
        command = option(command)
    return command


throttle_option = click.option(
    "--throttle",
    type=click.FloatRange(0.01, 1.0),
    metavar="SHARE",
    default=1.0,
    help="Let the databases work only so much of the time, such as 0.2. Needs keys that are integers.",
)
