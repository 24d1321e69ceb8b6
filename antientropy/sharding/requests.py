"""Checks and counts the requests of an application or a client, and turns them away once the node stops serving."""

import asyncio
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from prometheus_client import Histogram

from antientropy.core.fields import decode_field
from antientropy.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from antientropy.sharding.errors import Reason, RequestError
from antientropy.sharding.limits import KEYS_PER_REQUEST_MAX, REQUEST_BYTES_MAX
from antientropy.sharding.metrics import TEXTS
from peerkit.metrics import Metrics

#: The upper bounds of the histogram of requests. The last is above the default timeout.
_DURATION_BUCKETS_SECONDS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)


def check_key(key: object) -> None:
    """Raise ``RequestError`` unless ``key`` has the right type and size."""
    if not isinstance(key, bytes):
        raise RequestError(f"a key must be bytes, got the {type(key).__name__} {key!r:.100}", Reason.INVALID_REQUEST)
    if not 0 < len(key) <= KEY_BYTES_MAX:
        message = f"a key must have 1 to {KEY_BYTES_MAX} bytes, got {len(key)} in {decode_field(key)!r:.100}"
        raise RequestError(message, Reason.INVALID_REQUEST)


def check_value(key: bytes, value: object) -> None:
    """Raise ``RequestError`` unless the value of the valid ``key`` has the right type and size."""
    if not isinstance(value, bytes):
        problem = f"must be bytes, got {type(value).__name__}"
    elif len(value) > VALUE_BYTES_MAX:
        problem = f"must have 0 to {VALUE_BYTES_MAX} bytes, got {len(value)}"
    else:
        return
    raise RequestError(f"the value of the key {decode_field(key)!r:.100} {problem}", Reason.INVALID_REQUEST)


def check_keys(keys: Collection[bytes]) -> None:
    """Raise ``RequestError`` if the keys of a request exceed a limit."""
    if len(keys) > KEYS_PER_REQUEST_MAX:
        message = f"a request may have {KEYS_PER_REQUEST_MAX} keys, got {len(keys)}; send smaller batches"
        raise RequestError(message, Reason.INVALID_REQUEST)
    for key in keys:
        check_key(key)


def check_changes(changes: Mapping[bytes, bytes | None]) -> None:
    """Raise ``RequestError`` if a write exceeds a limit."""
    check_keys(changes)
    size_bytes = 0
    for key, value in changes.items():
        if value is not None:
            check_value(key, value)
        size_bytes += len(key) + len(value or b"")
    if size_bytes > REQUEST_BYTES_MAX:
        message = f"a write may have {REQUEST_BYTES_MAX} bytes, got {size_bytes}; send smaller batches"
        raise RequestError(message, Reason.INVALID_REQUEST)


class Requests:
    """The requests to one node. It is that node's ``application``.

    Attributes:
        histogram: The durations of the requests. Add it to the node's metrics.
        stop_reason: The state that keeps the node from serving, such as "draining", or an empty string.
    """

    def __init__(self) -> None:
        text = TEXTS["kvstore_request_seconds{operation}"]
        self.histogram: Final = Histogram(
            "kvstore_request_seconds", text, ["operation"], registry=None, buckets=_DURATION_BUCKETS_SECONDS
        )
        self._durations = {operation: self.histogram.labels(operation) for operation in ("get", "write", "scan")}
        self.stop_reason = ""

    async def stop_serving(self, reason: str) -> None:
        """Reject new requests because the node is ``reason``, but let those in progress finish."""
        self.stop_reason = self.stop_reason or reason

    def check_serving(self) -> None:
        """Raise ``RequestError`` after :meth:`stop_serving`."""
        if self.stop_reason:
            raise RequestError(f"this node is {self.stop_reason}; repeat the request on another node", Reason.STOPPING)

    @contextmanager
    def measure(self, operation: str, metrics: Metrics) -> Iterator[None]:
        """Record the duration of the block, and count its failure in ``metrics``."""
        started_at, reason = time.monotonic(), "internal"
        try:
            yield
            reason = ""
        except RequestError as error:
            reason = error.reason.value
            raise
        except asyncio.CancelledError, GeneratorExit:  # A client with a short deadline sees an outage only like this.
            reason = "cancelled"
            raise
        finally:
            self._durations[operation].observe(time.monotonic() - started_at)
            if reason:
                metrics.increment("kvstore_request_errors_total", operation=operation, reason=reason)
