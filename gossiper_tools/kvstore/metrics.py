"""The metrics that a replica exports in addition to the gossip and repair metrics."""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

#: The help text of each metric, keyed by the metric name followed by any label names in braces.
TEXTS: Final = MappingProxyType(
    {
        "kvstore_rows": "Number of rows on this node, including tombstones.",
        "kvstore_tombstones": "Number of tombstones, which are kept until all replicas have them.",
        "kvstore_stored_bytes": "Total size of the stored keys and values, in bytes.",
        "kvstore_rows_refused_total": "Number of rows that the store rejected as too old.",
        "kvstore_commits_total": "Number of write transactions, including failed ones.",
        "kvstore_commit_seconds_total": "Total duration of the successful write transactions, in seconds.",
        "kvstore_commit_failures_total": "Number of write transactions that failed.",
        "kvstore_malformed_total{method}": "Number of requests that could not be parsed.",
    }
)
