"""The limits of a sharded store, each with its rationale. Those of rows and repairs are one level up."""

from typing import Final

from antientropy.limits import REPLICAS_MAX

#: The highest replication factor. While a partition changes hands, its old and its new owners are all replicas.
REPLICATION_FACTOR_MAX: Final = REPLICAS_MAX // 2
#: The maximum number of keys in one client request. This keeps a request to tens of milliseconds on each replica.
KEYS_PER_REQUEST_MAX: Final = 1_000
#: The maximum total size of the keys and values in one client request: a few large values, or half a gRPC message.
REQUEST_BYTES_MAX: Final = 2 * 1024 * 1024
#: The fixed cost of processing a row, expressed in bytes so that small rows also count toward the limits of a batch.
ROW_COST_BYTES: Final = 1_024
#: The maximum number of rows or keys in one operation on a replica, and of operations in one call.
ROWS_PER_OPERATION_MAX: Final = REQUEST_BYTES_MAX // ROW_COST_BYTES
#: The size at which a replica stops adding rows to a result, and results to a response. Both fit in a gRPC message.
RESULT_BYTES_MAX: Final = 1024 * 1024
#: The maximum number of rows in one page of a scan.
PAGE_ROWS_MAX: Final = 1_000
#: The maximum total cost of the requests that wait for a batch. Further ones would finish too late, and are rejected.
QUEUED_BYTES_MAX: Final = 32 * 1024 * 1024
#: The delay before a read is also sent to a spare replica. A healthy replica responds within a few milliseconds.
SPECULATIVE_RETRY_SECONDS: Final = 0.1
#: The maximum number of members of a cluster. It equals the number of partitions.
RING_MEMBERS_MAX: Final = 256
#: The maximum number of removed members that a cluster remembers, at 50 bytes each. The oldest are forgotten.
REMOVED_MEMBERS_MAX: Final = 4_096
#: The maximum number of entries in the history of imports, at 8 bytes each.
IMPORTS_MAX: Final = 4_096
#: How long an unfinished import keeps tombstones from being purged. It may have been abandoned.
IMPORT_HOLD_SECONDS_MAX: Final = 7 * 86_400
