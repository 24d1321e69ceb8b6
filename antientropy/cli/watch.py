"""Implements the ``antientropy watch`` command."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Coroutine, Iterator, Sequence
from datetime import datetime
from typing import Any, Final
from urllib.request import Request, urlopen

import click

from antientropy.cli.options import selection_options, throttle_option
from antientropy.cli.output import EXIT_DIFFERENT, format_summary, summarize_as_dict
from antientropy.tables.api import Comparison, compare_async
from antientropy.tables.errors import DatabaseError
from peerkit.cli import EXIT_FAILURE, format_json_line, output_option, print_result
from peerkit.logs import format_rfc3339
from peerkit.metrics import Metrics, Sample

_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
#: The timeout for a webhook request, so that an unresponsive webhook cannot hold up the next comparison.
_WEBHOOK_TIMEOUT_SECONDS: Final = 10.0

_EPILOG: Final = """\b
Exit status:
  0    stopped by Ctrl-C or SIGTERM
  1    failure, such as an unreachable database or an unsupported table
  2    invalid usage
  3    rows differ
  With --webhook or --metrics, differences and database errors do not stop it.

\b
The webhook receives a JSON POST for each table that differs or cannot be
compared. It contains the summary line as "text", and the row counts.

\b
Prometheus metrics, served at http://HOST:PORT/metrics:
  antientropy_table_rows_differing{table}
  antientropy_table_compared_timestamp_seconds{table}
  A timestamp older than the period means that comparisons are failing.

\b
Examples:
  antientropy watch $A $B --table orders --every 5m
  antientropy watch $A $B --table orders --webhook https://hooks.slack.com/...
"""


def parse_period(text: str) -> float:
    """Return the number of seconds in a period such as ``30s``, ``5m``, ``1h`` or ``1d``.

    Raises:
        click.BadParameter: ``text`` is not a valid period.
    """
    number, unit = text[:-1], text[-1:]
    if unit not in _SECONDS_PER_UNIT or not number.isdecimal() or not int(number):
        raise click.BadParameter(f"invalid period {text!r}: expected a value such as 30s, 5m, 1h or 1d")
    return float(int(number) * _SECONDS_PER_UNIT[unit])


def parse_address(text: str) -> tuple[str, int]:
    """Return the host and port of a ``HOST:PORT`` string. The host defaults to 127.0.0.1.

    Raises:
        click.BadParameter: The port is missing or invalid.
    """
    host, _, port = text.rpartition(":")
    if not port.isdecimal() or not 0 <= int(port) < 2**16:
        raise click.BadParameter(f"invalid address {text!r}: expected HOST:PORT, such as 127.0.0.1:9200")
    return host or "127.0.0.1", int(port)


@click.command("watch", epilog=_EPILOG)
@click.option(
    "--table", "tables", multiple=True, required=True, metavar="NAME", help="Table to watch. Can be repeated."
)
@click.option(
    "--every",
    "period_seconds",
    type=parse_period,
    default="5m",
    metavar="PERIOD",
    show_default=True,
    help="Interval between comparisons, such as 30s, 5m, 1h or 1d.",
)
@selection_options
@throttle_option
@click.option("--webhook", metavar="URL", help="Notify this URL when rows differ, and keep running.")
@click.option("--metrics", type=parse_address, metavar="HOST:PORT", help="Serve Prometheus metrics, and keep running.")
@output_option
def watch_tables(
    url_a: str,
    url_b: str,
    *,
    tables: tuple[str, ...],
    period_seconds: float,
    webhook: str | None,
    metrics: tuple[str, int] | None,
    output: str,
    **options: Any,
) -> int:
    """Compare tables periodically and report any differences."""
    if webhook is not None and not webhook.startswith(("http://", "https://")):
        raise click.UsageError(f"--webhook must be an http:// or https:// URL, got {webhook!r}")
    samples: dict[str, Sequence[Sample]] = {}
    if metrics is not None:
        _serve_metrics(*metrics, samples)

    async def check_table(table: str) -> int:
        try:
            result = await compare_async(url_a, url_b, table=table, rows_max=0, **options)
        except DatabaseError as error:
            status, line = EXIT_FAILURE, f"{table}: {error}"
            content = {"table": table, "error": str(error)}
        else:
            status, line, content = (
                0 if result.equal else EXIT_DIFFERENT,
                format_summary(result),
                summarize_as_dict(result),
            )
            samples[table] = tuple(_build_samples(result))
        print_result(
            output,
            {"time": format_rfc3339(time.time()), **content},
            f"{datetime.now().astimezone():%Y-%m-%d %H:%M:%S} {line}",
        )
        if status and webhook is not None:
            await asyncio.to_thread(_post_webhook, webhook, {"text": line, **content})
        return status

    async def watch() -> int:
        while True:
            started_at = time.monotonic()
            statuses = [await check_table(table) for table in tables]
            if any(statuses) and webhook is None and metrics is None:
                return max(statuses)
            await asyncio.sleep(started_at + period_seconds - time.monotonic())

    return asyncio.run(_run_until_signal(watch()))


async def _run_until_signal(coroutine: Coroutine[Any, Any, int]) -> int:
    """Return the exit status from ``coroutine``, or 0 if SIGINT or SIGTERM stops it."""
    task = asyncio.ensure_future(coroutine)
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signal_number, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        return 0


def _build_samples(result: Comparison) -> Iterator[Sample]:
    labels = (("table", result.table),)
    differing_count = result.changed + result.only_first + result.only_second + result.unsettled
    yield Sample("antientropy_table_rows_differing", differing_count, labels)
    yield Sample("antientropy_table_compared_timestamp_seconds", time.time(), labels)


def _serve_metrics(host: str, port: int, samples: dict[str, Sequence[Sample]]) -> None:
    """Start a background thread that serves ``samples`` as Prometheus metrics.

    Raises:
        click.ClickException: prometheus-client is not installed, or the address cannot be bound.
    """
    try:
        from prometheus_client import CollectorRegistry, start_http_server  # noqa: PLC0415 - Optional dependency.
    except ImportError:
        raise click.ClickException("--metrics requires prometheus-client: pip install prometheus-client") from None
    metrics = Metrics()
    metrics.add_source(lambda: [sample for table_samples in list(samples.values()) for sample in table_samples])
    registry = CollectorRegistry()
    registry.register(metrics)
    try:
        start_http_server(port, host, registry)
    except OSError as error:
        raise click.ClickException(f"cannot serve metrics on {host}:{port}: {error.strerror or error}") from error


def _post_webhook(url: str, content: dict[str, Any]) -> None:
    # watch_tables has checked that the URL scheme is http or https.
    request = Request(url, format_json_line(content).encode(), {"Content-Type": "application/json"})  # noqa: S310
    try:
        with urlopen(request, timeout=_WEBHOOK_TIMEOUT_SECONDS):  # noqa: S310
            pass
    except OSError as error:
        click.echo(f"antientropy: webhook request to {url} failed: {error}", err=True)
