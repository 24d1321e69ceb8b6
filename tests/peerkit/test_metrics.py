"""Tests for counters, gauges and their export to Prometheus."""

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from peerkit.metrics import Metrics, Sample


def test_series_are_identified_by_labels_in_any_order() -> None:
    metrics = Metrics({})
    metrics.increment("messages_total", kind="syn", direction="sent")
    metrics.increment("messages_total", 2, direction="sent", kind="syn")
    metrics.increment("messages_total", kind='quote " backslash \\ line\n', direction="sent")
    metrics.set("live", 3)
    metrics.set("live", 2)
    assert metrics.value("messages_total", direction="sent", kind="syn") == 3
    assert metrics.value("messages_total") == 0
    assert metrics.snapshot() == [
        ("live", 2.0),
        ('messages_total{direction="sent",kind="quote \\" backslash \\\\ line\\n"}', 1.0),
        ('messages_total{direction="sent",kind="syn"}', 3.0),
    ]
    with pytest.raises(ValueError, match="negative"):
        metrics.increment("messages_total", -1)


def test_sources_are_polled_for_each_snapshot_until_removed() -> None:
    metrics, ages = Metrics({}), [1.0, 2.0]
    remove = metrics.add_source(lambda: [Sample("age_seconds", ages.pop(0), (("range", "r"),))])
    assert metrics.snapshot() == [('age_seconds{range="r"}', 1.0)]
    assert metrics.snapshot() == [('age_seconds{range="r"}', 2.0)]
    remove()
    remove()
    assert metrics.snapshot() == []


def test_metrics_can_be_exported_with_prometheus_client() -> None:
    metrics, registry = Metrics({}), CollectorRegistry()
    metrics.increment("rounds_total", 2, kind="a")
    metrics.increment("rounds_total", kind="b")
    metrics.set("channels", 1.5)
    registry.register(metrics)
    lines = generate_latest(registry).decode().splitlines()
    assert [line for line in lines if not line.startswith("# HELP")] == [
        "# TYPE rounds_total counter",
        'rounds_total{kind="a"} 2.0',
        'rounds_total{kind="b"} 1.0',
        "# TYPE channels gauge",
        "channels 1.5",
    ]
