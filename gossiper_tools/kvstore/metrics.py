"""The metrics that the ``kvstore`` program exports in addition to those of the gossiper and the sharded node."""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

#: The help text of each metric, keyed by the metric name followed by any label names in braces.
TEXTS: Final = MappingProxyType({"kvstore_malformed_total{method}": "Number of requests that could not be parsed."})
