"""Creates tracing spans if OpenTelemetry is configured, either in code or with ``opentelemetry-instrument``."""

import sys
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any


def span(
    name: str, *, caller_metadata: Iterable[tuple[str, str | bytes]] | None = None, **attributes: Any
) -> AbstractContextManager[Any]:
    """Trace a block of code as one span. An exception that propagates from the block marks the span as failed.

    Args:
        name: The name of the operation.
        caller_metadata: The gRPC metadata of the request being handled. The span joins the trace that it identifies.
        attributes: The attributes to set on the span.

    Returns:
        A context manager that yields the span, or yields None if OpenTelemetry is not in use.
    """
    if "opentelemetry.sdk.trace" not in sys.modules:  # Importing OpenTelemetry would take 100 ms.
        return nullcontext()
    from opentelemetry import propagate, trace  # noqa: PLC0415 - optional dependency

    return trace.get_tracer("gossiper").start_as_current_span(
        name,
        context=None if caller_metadata is None else propagate.extract(dict(caller_metadata)),
        kind=trace.SpanKind.INTERNAL if caller_metadata is None else trace.SpanKind.SERVER,
        attributes=attributes,
    )
