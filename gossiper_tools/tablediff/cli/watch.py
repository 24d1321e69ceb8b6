"""Implements the ``tablediff watch`` command."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from gossiper_tools.tablediff.api import Comparison, compare_table
from gossiper_tools.tablediff.catalog import NameSpec, create_column_options, plan_tables
from gossiper_tools.tablediff.cli.options import StrictCommand, parse_name, selection_options, throttle_option
from gossiper_tools.tablediff.cli.output import EXIT_DIFFERENT, EXIT_PARTIAL, format_summary, summarize_as_dict
from gossiper_tools.tablediff.cli.process import get_termination_signals, redact_arguments
from gossiper_tools.tablediff.cli.webhook import Webhook
from gossiper_tools.tablediff.connections import CANCEL_INTERVAL_SECONDS, DatabasePair, open_databases
from gossiper_tools.tablediff.errors import TablesError
from gossiper_tools.tablediff.urls import validate_url
from gossiper_tools.tablediff.values import escape_controls
from peerkit.cli import EXIT_FAILURE, output_option, print_result
from peerkit.host_names import check_host_patterns
from peerkit.logs import format_rfc3339
from peerkit.metrics import Metrics, Sample
from peerkit.tasks import shield_quietly

if TYPE_CHECKING:
    from peerkit.http import WebListener

_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
_TIMESTAMP_METRIC: Final = "tablediff_compared_timestamp_seconds"

_EPILOG: Final = """\b
Exit status:
  0    stopped by Ctrl-C, SIGTERM or SIGHUP
  1    failure, such as an unreachable database or an unsupported table
  2    invalid usage
  3    rows differ
  4    some tables could not be compared, and rows may differ in the others
  With --webhook or --metrics, it keeps running when rows differ, a table
  cannot be compared, or the output cannot be written.

\b
The webhook receives a JSON POST for each table that differs or cannot be
compared. It contains the summary line as "text", and the row counts or
the error. A user name and password in its URL are sent with basic
authentication. Redirects are not followed.

\b
Prometheus metrics, served at http://HOST:PORT/metrics:
  tablediff_comparison_failed{table}   1 if the last attempt failed
  tablediff_rows_differing{table}      absent if it failed
  tablediff_compared_timestamp_seconds{table}   of the last success

\b
Examples:
  tablediff watch $A $B --table orders --every 5m
  tablediff watch $A $B --table orders --webhook https://hooks.slack.com/...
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


def parse_host_pattern(text: str) -> str:
    """Return ``text`` if it is a host name, or ``*.`` followed by a domain. Raise ValueError otherwise."""
    check_host_patterns([text])
    return text


def parse_address(text: str) -> tuple[str, int]:
    """Return the host and port of a ``HOST:PORT`` string. The host defaults to 127.0.0.1.

    Raises:
        click.BadParameter: The port is missing or invalid.
    """
    host, _, port = text.rpartition(":")
    if not port.isdecimal() or not 0 <= int(port) < 2**16:
        raise click.BadParameter(f"invalid address {text!r}: expected HOST:PORT, such as 127.0.0.1:9200")
    return host or "127.0.0.1", int(port)


@click.command("watch", cls=StrictCommand, epilog=_EPILOG)
@click.option(
    "--table",
    "tables",
    multiple=True,
    required=True,
    type=parse_name,
    metavar="NAME[=NAME]",
    help="Table to watch, with its name in B if that differs. Can be repeated.",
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
@click.option("--webhook", type=Webhook, metavar="URL", help="Notify this URL when rows differ, and keep running.")
@click.option("--metrics", type=parse_address, metavar="HOST:PORT", help="Serve Prometheus metrics, and keep running.")
@click.option(
    "--metrics-host",
    "metrics_hosts",
    type=parse_host_pattern,
    multiple=True,
    metavar="NAME",
    help="Also serve the metrics under this name.",
)
@output_option
def watch_tables(
    url_a: str,
    url_b: str,
    *,
    tables: Sequence[NameSpec],
    period_seconds: float,
    webhook: Webhook | None,
    metrics: tuple[str, int] | None,
    metrics_hosts: Sequence[str],
    output: str,
    **options: Any,
) -> int:
    """Compare tables periodically and report any differences."""
    for url in (url_a, url_b):
        validate_url(url)  # Retrying cannot help with an invalid URL.
    tables = list(dict.fromkeys(tables))
    keeps_running = webhook is not None or metrics is not None
    samples: dict[str, Sequence[Sample]] = {}
    if metrics is not None:
        _serve_metrics(*metrics, metrics_hosts, samples)

    async def check_table(index: int) -> int:
        spec = tables[index]
        table = redact_arguments(spec if isinstance(spec, str) else spec[0])  # It may be a misplaced URL.
        try:
            result = await _compare_one_table((url_a, url_b), tables, index, **options)
        except TablesError as error:
            reason = redact_arguments(str(error))
            status, line, content = EXIT_FAILURE, f"{table}: {reason}", {"table": table, "error": reason}
            samples[table] = _build_failure_samples(table, samples.get(table, ()))
        else:
            status, line, content = (
                0 if result.equal else EXIT_DIFFERENT,
                format_summary(result),
                summarize_as_dict(result),
            )
            samples[table] = _build_samples(table, result)
        if status and webhook is not None:
            webhook.notify(table, {"text": line, **content})
        _print_report(output, content, line, keeps_running=keeps_running)
        return status

    async def watch() -> int:
        delivery = None if webhook is None else asyncio.create_task(webhook.deliver(_warn))
        try:
            while True:
                started_at = time.monotonic()
                statuses = {await check_table(index) for index in range(len(tables))}
                if any(statuses) and not keeps_running:
                    return EXIT_PARTIAL if EXIT_FAILURE in statuses and len(statuses) > 1 else max(statuses)
                await asyncio.sleep(started_at + period_seconds - time.monotonic())
        finally:
            if delivery is not None:
                delivery.cancel()

    return asyncio.run(_run_until_signal(watch()))


async def _compare_one_table(
    urls: tuple[str, str],
    tables: Sequence[NameSpec],
    index: int,
    *,
    where: str | None,
    allow: Sequence[str],
    lag_seconds: float,
    throttle: float,
    **column_options: Any,
) -> Comparison:
    """Compare one of ``tables`` over new connections. The others determine which column options apply to it.

    Returns:
        The counts of the comparison, without its rows.

    Raises:
        asyncio.CancelledError: The task was cancelled. The running queries have been aborted.
    """
    open_pairs: list[DatabasePair] = []

    def compare() -> Comparison:
        with open_databases(urls, allow=allow) as connections:
            open_pairs.append(connections)
            try:
                request = plan_tables(connections, create_column_options(**column_options), tables)[index]
                result, _ = compare_table(
                    connections, request, where=where, rows_max=0, lag_seconds=lag_seconds, throttle=throttle
                )
                return result
            finally:
                open_pairs.clear()

    task = asyncio.ensure_future(asyncio.to_thread(compare))
    try:
        return await shield_quietly(task)
    except asyncio.CancelledError:
        while not task.done():
            for connections in tuple(open_pairs):
                await asyncio.to_thread(connections.cancel)
            await asyncio.wait([task], timeout=CANCEL_INTERVAL_SECONDS)
        raise


async def _run_until_signal(coroutine: Coroutine[Any, Any, int]) -> int:
    """Return the exit status from ``coroutine``, or 0 if SIGINT, SIGTERM or SIGHUP stops it."""
    task = asyncio.ensure_future(coroutine)

    def stop() -> None:
        if not task.cancelling():  # A second cancellation would interrupt the cancellation of the queries.
            task.cancel()

    for signal_number in (signal.SIGINT, *get_termination_signals()):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop)
    try:
        return await task
    except asyncio.CancelledError:
        return 0


def _print_report(output: str, content: dict[str, Any], line: str, *, keeps_running: bool) -> None:
    """Print the outcome of one comparison.

    Raises:
        click.ClickException: The output cannot be written, and nothing else receives the outcome.
    """
    try:
        print_result(
            output,
            {"time": format_rfc3339(time.time()), **content},
            f"{datetime.now().astimezone():%Y-%m-%d %H:%M:%S} {escape_controls(line)}",
        )
    except OSError as error:
        message = f"cannot write the output: {error.strerror or error}"
        if not keeps_running:
            raise click.ClickException(message) from error
        _warn(f"{message}; still watching")
        if isinstance(error, BrokenPipeError):  # Unlike a full disk, a closed pipe does not recover.
            with open(os.devnull, "wb") as null:  # noqa: PTH123 - os.devnull is a string.
                os.dup2(null.fileno(), sys.stdout.fileno())


def _warn(message: str) -> None:
    with suppress(OSError):  # Standard error may be closed too.
        click.echo(f"tablediff: {message}", err=True)


def _build_samples(table: str, result: Comparison) -> list[Sample]:
    labels = (("table", table),)
    differing_count = result.changed + result.only_first + result.only_second + result.unsettled
    return [
        Sample("tablediff_comparison_failed", 0, labels),
        Sample("tablediff_rows_differing", differing_count, labels),
        Sample(_TIMESTAMP_METRIC, time.time(), labels),
    ]


def _build_failure_samples(table: str, previous: Sequence[Sample]) -> list[Sample]:
    """Return the samples after a failure. They keep the time of the last success, but not its stale row count."""
    failed = Sample("tablediff_comparison_failed", 1, (("table", table),))
    return [failed, *(sample for sample in previous if sample.name == _TIMESTAMP_METRIC)]


def _serve_metrics(
    host: str, port: int, allowed_hosts: Sequence[str], samples: dict[str, Sequence[Sample]]
) -> WebListener:
    """Start serving ``samples`` as Prometheus metrics in a background thread.

    Returns:
        The listener.

    Raises:
        click.ClickException: The address cannot be bound.
    """
    from prometheus_client import CollectorRegistry  # noqa: PLC0415 - Only --metrics needs it.

    from peerkit.http import RequestGuard, WebListener, serve_metrics  # noqa: PLC0415 - Imports gRPC, which is slow.
    from peerkit.rpc.channels import ListenError  # noqa: PLC0415

    metrics = Metrics()
    metrics.add_source(lambda: [sample for table_samples in list(samples.values()) for sample in table_samples])
    registry = CollectorRegistry()
    registry.register(metrics)
    try:
        guard = RequestGuard(partial(serve_metrics, registry), allowed_hosts, "--metrics-host")
        return WebListener(guard, f"{host}:{port}")
    except ListenError as error:
        raise click.ClickException(f"cannot serve metrics: {error}") from error
