"""``antientropy watch``."""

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
from antientropy.cli.output import DIFFERENT, numbers, summary
from antientropy.tables.api import Comparison, compare_async
from antientropy.tables.errors import DatabaseError
from peerkit.cli import FAILED, json_line, output_option, show
from peerkit.logs import rfc3339
from peerkit.metrics import Metrics, Sample

_UNITS: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
#: A webhook that does not answer must not keep the next comparison waiting.
_WEBHOOK_SECONDS: Final = 10.0

_EPILOG: Final = """\b
Exit status:
  0    ended by Ctrl-C or SIGTERM
  1    failed: a database cannot be reached, a table cannot be compared, ...
  2    wrong usage
  3    rows differ
  With --webhook or --metrics it goes on, whatever the databases answer.

\b
The webhook gets a POST for each table that differs or cannot be compared,
with the line as "text" and the numbers.

\b
Metrics for Prometheus, at http://HOST:PORT/metrics:
  antientropy_table_rows_differing{table}
  antientropy_table_compared_timestamp_seconds{table}
  If the time is older than the period, the comparison fails.

\b
Examples:
  antientropy watch $A $B --table orders --every 5m
  antientropy watch $A $B --table orders --webhook https://hooks.slack.com/...
"""


def period(text: str) -> float:
    """The seconds of ``30s``, ``5m``, ``1h`` or ``1d``."""
    number, unit = text[:-1], text[-1:]
    if unit not in _UNITS or not number.isdecimal() or not int(number):
        raise click.BadParameter(f"{text!r} is no period such as 30s, 5m, 1h or 1d")
    return float(int(number) * _UNITS[unit])


def address(text: str) -> tuple[str, int]:
    """The host and port of ``HOST:PORT``; without a host that of this machine alone."""
    host, _, port = text.rpartition(":")
    if not port.isdecimal() or not 0 <= int(port) < 2**16:
        raise click.BadParameter(f"{text!r} is no address such as 127.0.0.1:9200")
    return host or "127.0.0.1", int(port)


@click.command("watch", epilog=_EPILOG)
@click.option("--table", "tables", multiple=True, required=True, metavar="NAME", help="May be repeated.")
@click.option("--every", type=period, default="5m", metavar="PERIOD", show_default=True, help="30s, 5m, 1h, 1d.")
@selection_options
@throttle_option
@click.option("--webhook", metavar="URL", help="Tell this URL when rows differ, and go on.")
@click.option("--metrics", type=address, metavar="HOST:PORT", help="Serve metrics for Prometheus, and go on.")
@output_option
def watch_tables(
    url_a: str,
    url_b: str,
    *,
    tables: tuple[str, ...],
    every: float,
    webhook: str | None,
    metrics: tuple[str, int] | None,
    output: str,
    **options: Any,
) -> int:
    """Compare tables again and again, with a line each time. Ends when rows differ."""
    if webhook is not None and not webhook.startswith(("http://", "https://")):
        raise click.UsageError(f"--webhook needs an http:// or https:// URL, not {webhook!r}")
    samples: dict[str, Sequence[Sample]] = {}
    if metrics is not None:
        _serve_metrics(*metrics, samples)

    async def look_at(table: str) -> int:
        try:
            result = await compare_async(url_a, url_b, table=table, rows_max=0, **options)
        except DatabaseError as error:
            status, line = FAILED, f"{table}: {error}"
            content = {"table": table, "error": str(error)}
        else:
            status, line, content = 0 if result.equal else DIFFERENT, summary(result), numbers(result)
            samples[table] = tuple(_samples(result))
        show(
            output, {"time": rfc3339(time.time()), **content}, f"{datetime.now().astimezone():%Y-%m-%d %H:%M:%S} {line}"
        )
        if status and webhook is not None:
            await asyncio.to_thread(_post, webhook, {"text": line, **content})
        return status

    async def watch() -> int:
        while True:
            begun = time.monotonic()
            statuses = [await look_at(table) for table in tables]
            if any(statuses) and webhook is None and metrics is None:
                return max(statuses)
            await asyncio.sleep(begun + every - time.monotonic())

    return asyncio.run(_until_signal(watch()))


async def _until_signal(work: Coroutine[Any, Any, int]) -> int:
    """What the work returns; 0 if Ctrl-C or SIGTERM ends it."""
    task = asyncio.ensure_future(work)
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        return 0


def _samples(result: Comparison) -> Iterator[Sample]:
    labels = (("table", result.table),)
    differing = result.changed + result.only_first + result.only_second + result.unsettled
    yield Sample("antientropy_table_rows_differing", differing, labels)
    yield Sample("antientropy_table_compared_timestamp_seconds", time.time(), labels)


def _serve_metrics(host: str, port: int, samples: dict[str, Sequence[Sample]]) -> None:
    """In a thread."""
    try:
        from prometheus_client import CollectorRegistry, start_http_server  # noqa: PLC0415 - only with --metrics
    except ImportError:
        raise click.ClickException("--metrics needs another package: pip install prometheus-client") from None
    metrics = Metrics()
    metrics.add_source(lambda: [sample for some in list(samples.values()) for sample in some])
    registry = CollectorRegistry()
    registry.register(metrics)
    try:
        start_http_server(port, host, registry)
    except OSError as error:
        raise click.ClickException(f"metrics cannot be served at {host}:{port}: {error.strerror or error}") from error


def _post(url: str, content: dict[str, Any]) -> None:
    request = Request(url, json_line(content).encode(), {"Content-Type": "application/json"})  # noqa: S310 - it is http
    try:
        with urlopen(request, timeout=_WEBHOOK_SECONDS):  # noqa: S310 - the same
            pass
    except OSError as error:
        click.echo(f"antientropy: {url} could not be told: {error}", err=True)
