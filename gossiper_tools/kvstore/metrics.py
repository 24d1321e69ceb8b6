"""The metrics of a replica, beside those of gossip and of repair."""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

#: What each metric means; its labels stand in braces.
TEXTS: Final = MappingProxyType(
    {
        "kvstore_rows": "Rows on this node, deleted ones included.",
        "kvstore_tombstones": "Rows that are deleted, and kept until all replicas know.",
        "kvstore_stored_bytes": "Bytes of keys and values.",
        "kvstore_rows_refused_total": "Rows of repairs that were refused.",
        "kvstore_commits_total": "Transactions that were written to disk.",
        "kvstore_commit_seconds_total": "How long they took.",
        "kvstore_commit_failures_total": "Transactions that the disk refused.",
        "kvstore_malformed_total{method}": "Requests that were no messages of this protocol.",
    }
)
