"""The metrics that a sharded store exports in addition to those of the gossiper and the repair service."""

from typing import Final

#: The help text of each metric, keyed by the metric name followed by any label names in braces.
TEXTS: Final = frozendict(
    {
        "kvstore_request_seconds{operation}": "A histogram of the duration of client requests, including failed ones. "
        "Its `_count` gives their rate. operation is get, write or scan.",
        "kvstore_request_errors_total{operation,reason}": "Client requests that failed. reason is the code of the "
        "error, or cancelled if the client gave up first.",
        "kvstore_node_down{endpoint}": "1 for each member of the sharded store that is stopped, drained or "
        "unreachable. Each node also reports 0 for itself.",
        "kvstore_partitions_unavailable{keyspace}": "Partitions of the cluster whose live replicas are not a quorum.",
        "kvstore_partitions_underreplicated{keyspace}": "Partitions of the cluster that have fewer live and complete "
        "copies than the replication factor.",
        "kvstore_partitions_owned{keyspace}": "Partitions that this node owns.",
        "kvstore_partitions_incoming{keyspace}": "Owned partitions that are not complete on this node yet.",
        "kvstore_partitions_outgoing{keyspace}": "Partitions that this node holds but no longer owns.",
        "kvstore_partitions_lost{keyspace}": "Partitions of the cluster that have no replica left. Should stay at 0.",
        "kvstore_handoff_blocked{keyspace}": "1 while the handoff of this node cannot finish or the cluster has "
        "not been created, otherwise 0.",
        "kvstore_rows": "Rows on this node, including tombstones.",
        "kvstore_tombstones": "Tombstones on this node, which are kept until all replicas have them.",
        "kvstore_stored_bytes": "The storage space that the rows use, in bytes.",
        "kvstore_rows_rejected_total": "Rows that the store rejected as too old, or because it had given their "
        "partition away.",
        "kvstore_commits_total": "Transactions for the writes of clients, including failed ones.",
        "kvstore_commit_seconds_total": "Total duration of the successful transactions, in seconds.",
        "kvstore_commit_failures_total": "Transactions for the writes of clients that failed.",
        "kvstore_malformed_total{method}": "Number of requests that could not be parsed.",
    }
)
