"""Provides the counters and gauges of one node, with Prometheus names such as ``gossiper_rounds_total``.

Values are stored as plain numbers, so updates are cheap. An application that uses ``prometheus_client`` can export
them by registering the collection::

    prometheus_client.REGISTRY.register(gossiper.metrics)
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeAlias

lazy from prometheus_client import Metric
lazy from prometheus_client.registry import Collector

Labels: TypeAlias = tuple[tuple[str, str], ...]
"""The labels of a series, as (name, value) pairs sorted by name."""


class Sample(NamedTuple):
    """The current value of one series."""

    name: str
    value: float
    labels: Labels = ()

    def __str__(self) -> str:
        """Return the name and labels in the Prometheus text format."""
        if not self.labels:
            return self.name
        return self.name + "{" + ",".join(f'{key}="{_escape_label_value(value)}"' for key, value in self.labels) + "}"


class Metrics:
    """A thread-safe collection of counters and gauges.

    A series is created on first use and is never removed, so label values must not come from peers.

    Args:
        descriptions: The help text of each metric, keyed by its name and label names, as in
            ``gossiper_refused_total{reason}``.
    """

    def __init__(self, descriptions: Mapping[str, str]) -> None:
        self._descriptions = dict(descriptions)
        self._gauges: dict[tuple[str, Labels], float] = {}
        self._counters: dict[int, dict[tuple[str, Labels], float]] = {}
        """The counts of each thread. A shared lock would let a stalled thread of the application stop the protocol."""
        self._sources: list[Callable[[], Iterable[Sample]]] = []
        self._collectors: list[Collector] = []

    def increment(self, name: str, amount: float = 1, **labels: str) -> None:
        """Add to a counter.

        Args:
            name: The name of the counter.
            amount: The amount to add.
            **labels: The label values of the series.

        Raises:
            ValueError: ``amount`` is negative.
        """
        if amount < 0:
            raise ValueError(f"cannot increment counter {name} by {amount}: the amount must not be negative")
        series = (name, tuple(sorted(labels.items())))
        counts = self._counters.setdefault(threading.get_ident(), {})
        counts[series] = counts.get(series, 0) + amount

    def set(self, name: str, value: float, **labels: str) -> None:
        """Set a gauge.

        Args:
            name: The name of the gauge.
            value: The new value.
            **labels: The label values of the series.
        """
        self._gauges[name, tuple(sorted(labels.items()))] = value

    def value(self, name: str, **labels: str) -> float:
        """Return the value of a series, as :meth:`samples` yields it.

        Args:
            name: The name of the metric.
            **labels: The label values of the series.

        Returns:
            The current value, or 0 if there is no such series.
        """
        for sample in self.samples():
            if sample.name == name and dict(sample.labels) == labels:
                return sample.value
        return 0

    def add_source(
        self, source: Callable[[], Iterable[Sample]], descriptions: Mapping[str, str] = frozendict()
    ) -> Callable[[], None]:
        """Register a callback that supplies extra samples on each collection.

        Args:
            source: A function that returns the samples. It must not read these metrics, which would call it again.
            descriptions: The help text of each metric that ``source`` supplies.

        Returns:
            A function that removes the callback.
        """
        self._descriptions |= descriptions
        self._sources.append(source)

        def remove() -> None:
            if source in self._sources:
                self._sources.remove(source)

        return remove

    def add_collector(self, collector: Collector) -> None:
        """Let :meth:`collect` also export a metric of ``prometheus_client``, such as a histogram.

        Args:
            collector: The metric, which should have been created with ``registry=None``.
        """
        self._collectors.append(collector)

    def samples(self) -> Iterator[Sample]:
        """Iterate over all series, including those from registered sources.

        Yields:
            The current sample of each series.
        """
        values: dict[tuple[str, Labels], float] = {}
        for counts in self._counters.copy().values():
            for series, count in counts.copy().items():
                values[series] = values.get(series, 0) + count
        for (name, labels), value in (values | self._gauges).items():
            yield Sample(name, value, labels)
        for source in tuple(self._sources):
            yield from source()

    def snapshot(self) -> list[tuple[str, float]]:
        """Return the current values of all series.

        Returns:
            Sorted ``(series, value)`` pairs, where ``series`` is the metric name followed by its labels.
        """
        return sorted((str(sample), float(sample.value)) for sample in self.samples())

    def collect(self) -> Iterator[Metric]:
        """Export the metrics. ``prometheus_client`` calls this method on registered collectors.

        Counters that have never been incremented are reported as 0, so that graphs and alerts can find them.

        Yields:
            One metric family per name.
        """
        descriptions = {name.partition("{")[0]: text for name, text in self._descriptions.items()}
        families = {
            name: Metric(name.removesuffix("_total"), text, "counter")
            for name, text in descriptions.items()
            if name.endswith("_total")
        }
        for name, value, labels in self.samples():
            if name not in families:
                kind = "counter" if name.endswith("_total") else "gauge"
                families[name] = Metric(name.removesuffix("_total"), descriptions.get(name, name), kind)
            families[name].add_sample(name, dict(labels), value)
        for name, family in families.items():
            if not family.samples:
                family.add_sample(name, {}, 0)
            yield family
        for collector in self._collectors:
            yield from collector.collect()


def _escape_label_value(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
