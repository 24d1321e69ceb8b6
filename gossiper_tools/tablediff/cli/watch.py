"""Implements the ``tablediff watch`` command."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from gossiper_tools.tablediff.api import Comparison, summarize_check
from gossiper_tools.tablediff.checks import Progress, plan_checks, run_checks
from gossiper_tools.tablediff.cli.options import (
    StrictCommand,
    check_table_options,
    parse_period,
    selection_options,
    table_options,
    throttle_option,
    timeout_option,
)
from gossiper_tools.tablediff.cli.output import EXIT_UNDECIDED, choose_exit_status, format_summary, summarize_as_dict
from gossiper_tools.tablediff.cli.process import get_termination_signals, redact_arguments
from gossiper_tools.tablediff.cli.webhook import Webhook
from gossiper_tools.tablediff.connections import ConnectionPool
from gossiper_tools.tablediff.errors import Outcome, TablesError
from gossiper_tools.tablediff.urls import validate_url
from peerkit.cli import output_option, print_result
from peerkit.host_names import check_host_patterns
from peerkit.logs import escape_unprintable, format_rfc3339
from peerkit.metrics import Metrics, Sample

if TYPE_CHECKING:
    from peerkit.http import WebListener

#: The name under which a failure is reported that ends a round, such as an unreachable database.
_ALL_TABLES: Final = "all tables"
_TIMESTAMP_METRIC: Final = "tablediff_compared_timestamp_seconds"

_EPILOG: Final = """\b
Exit status:
  0    stopped by Ctrl-C, SIGTERM or SIGHUP
  1    failure, such as an unreachable database or an unsupported table
  2    invalid usage
  3    rows differ
  4    some tables could not be compared, and rows may differ in the others
  With --webhook or --metrics, it keeps running when rows differ, a table
  cannot be compared, or the output cannot be written. An undecided table
  never ends it, and is not sent to the webhook.

\b
The webhook receives a JSON POST for each table that differs or cannot be
compared. It contains the summary line as "text", and the row counts or
the error. A user name and password in its URL are sent with basic
authentication. Redirects are not followed.

\b
Prometheus metrics, served at http://HOST:PORT/metrics:
  tablediff_comparison_failed{table}   1 if the last attempt failed
  tablediff_rows_differing{table}      absent if it failed
  tablediff_undecided{table}           1 if the result is undecided
  tablediff_compared_timestamp_seconds{table}   of the last success

\b
Examples:
  tablediff watch $A $B --every 5m
  tablediff watch $A $B --table orders --webhook https://hooks.slack.com/...
"""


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
@table_options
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
@timeout_option("10m")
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
    allow: Sequence[str],
    jobs: int,
    timeout_seconds: float,
    period_seconds: float,
    webhook: Webhook | None,
    metrics: tuple[str, int] | None,
    metrics_hosts: Sequence[str],
    output: str,
    **options: Any,
) -> int:
    """Compare tables periodically and report any differences. Without --table, each round lists the tables again."""
    for url in (url_a, url_b):
        validate_url(url)  # Retrying cannot help with an invalid URL.
    check_table_options(options["tables"], options["schemas"], options["table_map"])
    keeps_running = webhook is not None or metrics is not None
    samples: dict[str, Sequence[Sample]] = {}
    if metrics is not None:
        _serve_metrics(*metrics, metrics_hosts, samples)

    def report(table: str, result: Comparison | TablesError) -> str:
        content: dict[str, Any]
        if isinstance(result, TablesError):
            reason = redact_arguments(str(result))
            line, content = f"{table}: {reason}", {"table": table, "outcome": Outcome.SKIPPED, "error": reason}
            samples[table] = _build_failure_samples(table, samples.get(table, ()))
        else:
            line, content = "; ".join((format_summary(result), *result.notes)), summarize_as_dict(result)
            samples[table] = _build_samples(table, result)
        if webhook is not None and content["outcome"] in (Outcome.DIFFERENT, Outcome.SKIPPED):
            webhook.notify(table, {"text": line, **content})
        _print_report(output, content, line, keeps_running=keeps_running)
        return str(content["outcome"])

    async def run_round() -> int:
        outcomes, reported = [], set()
        with ConnectionPool((url_a, url_b), allow=allow, jobs=jobs, timeout_seconds=timeout_seconds) as pool:
            results = _compare_tables(pool, **options)
            while entry := await asyncio.to_thread(next, results, None):
                table = redact_arguments(entry[0])  # It may be a misplaced URL.
                outcomes.append(report(table, entry[1]))
                reported.add(table)
        for name in samples.keys() - reported:  # An old count of 0 must not outlive an outage or its table.
            if _ALL_TABLES in reported:
                samples[name] = _build_failure_samples(name, samples[name])
            else:
                del samples[name]
        return choose_exit_status(outcomes)

    async def watch() -> int:
        delivery = None if webhook is None else asyncio.create_task(webhook.deliver(_warn))
        try:
            while True:
                started_at = time.monotonic()
                status = await run_round()
                if status not in (0, EXIT_UNDECIDED) and not keeps_running:
                    return status
                await asyncio.sleep(started_at + period_seconds - time.monotonic())
        finally:
            if delivery is not None:
                delivery.cancel()

    return asyncio.run(_run_until_signal(watch()))


def _compare_tables(
    pool: ConnectionPool, *, lag_seconds: float, **options: Any
) -> Iterator[tuple[str, Comparison | TablesError]]:
    """Yield the name and the result of each table. A failure that concerns all tables ends the round."""
    try:
        for check in run_checks(pool, plan_checks(pool, **options), lag_seconds, Progress()):
            yield check.request.label, check.error or summarize_check(check)
    except TablesError as error:
        yield _ALL_TABLES, error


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
            f"{datetime.now().astimezone():%Y-%m-%d %H:%M:%S} {escape_unprintable(line)}",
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
    differing_count = result.changed + result.only_first + result.only_second
    return [
        Sample("tablediff_comparison_failed", 0, labels),
        Sample("tablediff_rows_differing", differing_count, labels),
        Sample("tablediff_undecided", int(result.outcome == Outcome.UNDECIDED), labels),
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
