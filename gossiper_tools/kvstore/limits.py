"""The limits of the ``kvstore`` program, each with its rationale. Those of rows and repairs are the library's."""

from __future__ import annotations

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
#: The number of rows, and their size, at which a message of a scan is sent. Both keep it far below gRPC's limit.
MESSAGE_ROWS_MAX: Final = 1_000
MESSAGE_BYTES_MAX: Final = 512 * 1024
#: The maximum number of concurrent client calls. Further calls fail with RESOURCE_EXHAUSTED.
CLIENT_RPCS_MAX: Final = 512
#: The maximum number of concurrent scans, in total and per client host. A stalled scan keeps its pages in memory.
SCANS_MAX: Final = 16
SCANS_PER_HOST_MAX: Final = 8
#: The default size limit of the row store. It can be generous, because LMDB reserves address space, not disk space.
MAP_BYTES_DEFAULT: Final = 16 * 1024**3
#: The smallest allowed size limit. Below this, LMDB has no space for its own tables.
MAP_BYTES_MIN: Final = 1024 * 1024
#: The largest allowed size limit. The store shares a 47-bit address space with the rest of the process.
MAP_BYTES_MAX: Final = 16 * 1024**4
#: The maximum number of nodes that ``kvstore cluster`` starts. Each uses about 45 MB of memory.
LOCAL_NODES_MAX: Final = 20
#: The default time between repairs of a partition. Checking replicas that are in sync costs two small round trips.
REPAIR_PERIOD_SECONDS: Final = 3_600.0
#: The minimum repair period. With a shorter one, repairs would simply run back to back.
REPAIR_PERIOD_SECONDS_MIN: Final = 1.0
#: The minimum scrub period. A scrub covers 256 token ranges per period, so a shorter one would mostly poll the clock.
SCRUB_PERIOD_SECONDS_MIN: Final = 10.0
#: The default streaming rate of repairs, which is half the bandwidth of a 1 Gbit/s network.
REPAIR_BYTES_PER_SECOND: Final = 64.0 * 1024 * 1024
