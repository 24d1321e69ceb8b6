"""The limits of the key-value store, each with its rationale. Data that exceeds a limit is never silently truncated."""

from __future__ import annotations

from typing import Final

#: The maximum key size. LMDB's default limit is 511 bytes, of which the token takes 8. The rest is kept for a prefix.
KEY_BYTES_MAX: Final = 480
#: The maximum value size, which is what repair can stream as one row. Larger values belong in an object store.
VALUE_BYTES_MAX: Final = 512 * 1024
#: The maximum number of mutations in one client call. This keeps a call to tens of milliseconds on each replica.
MUTATIONS_PER_CALL_MAX: Final = 1_000
#: The maximum total size of the keys and values in one call: a few maximum-size values, or half a gRPC message.
MUTATIONS_BYTES_MAX: Final = 2 * 1024 * 1024
#: The fixed cost of processing a row, expressed in bytes so that small rows also count toward size limits.
ROW_COST_BYTES: Final = 1_024
#: The maximum number of rows or keys in one call between nodes: as many small rows as fit in ``MUTATIONS_BYTES_MAX``.
ROWS_PER_CALL_MAX: Final = 2_048
#: The maximum number of keys in one batch of reads.
KEYS_PER_READ_MAX: Final = 256
#: The maximum number of queued reads. Further reads are rejected immediately, because they would finish too late.
QUEUED_READS_MAX: Final = 4_096
#: The size at which a replica stops adding rows to a response. The last slice may exceed it by a few values.
RESPONSE_BYTES_MAX: Final = 1024 * 1024
#: The delay before a request is also sent to a spare replica. A healthy replica responds within a few milliseconds.
SPECULATIVE_RETRY_SECONDS: Final = 0.1
#: The maximum number of rows and bytes in one page of a scan. Reading a page occupies a worker thread.
PAGE_ROWS_MAX: Final = 1_000
PAGE_BYTES_MAX: Final = 512 * 1024
#: The number of rows read from the store at a time to fill a page. With maximum-size values this is 16 MiB.
SCAN_SLICE_ROWS: Final = 32
#: The maximum total size of the writes that are queued for the next batch or commit.
QUEUED_WRITE_BYTES_MAX: Final = 64 * 1024 * 1024
#: The maximum size of a transaction. It is large enough to amortize the fsync without delaying the next one for long.
COMMIT_BYTES_MAX: Final = 8 * 1024 * 1024
#: The maximum size of the unacknowledged writes to one replica. Writes to a hung replica use memory until they expire.
REPLICA_BYTES_IN_FLIGHT_MAX: Final = 32 * 1024 * 1024
#: The maximum number of concurrent client calls. Further calls fail with RESOURCE_EXHAUSTED.
CLIENT_RPCS_MAX: Final = 512
#: The maximum number of concurrent scans, in total and per client host. A scan holds 6 MB while its client is stalled.
SCANS_MAX: Final = 16
SCANS_PER_HOST_MAX: Final = 8
#: The default size limit of the row store. It can be generous, because LMDB reserves address space, not disk space.
MAP_BYTES_DEFAULT: Final = 16 * 1024**3
#: The smallest allowed size limit. Below this, LMDB has no space for its own tables.
MAP_BYTES_MIN: Final = 1024 * 1024
#: The largest allowed size limit. The store shares a 47-bit address space with the rest of the process.
MAP_BYTES_MAX: Final = 16 * 1024**4
#: The maximum replication factor. No deployment needs more, so a higher value is probably a mistake.
REPLICATION_FACTOR_MAX: Final = 99
#: The maximum number of nodes that ``kvstore cluster`` starts. Each uses about 45 MB of memory.
LOCAL_NODES_MAX: Final = 20
#: How long a node with a failed disk must go without write errors before it reports itself healthy again.
DISK_RECOVERY_SECONDS: Final = 10.0
#: The maximum length of a health reason, in characters. Every node stores the reason, so it must be short.
REASON_LENGTH_MAX: Final = 200
#: The interval at which a node checks for state changes to publish.
ANNOUNCE_INTERVAL_SECONDS: Final = 1.0
#: The default time between repairs of a range. Checking replicas that are in sync costs two small round trips,
#: so repairs can run hourly, and a node soon catches up on missed writes.
REPAIR_PERIOD_SECONDS: Final = 3_600.0
#: The time that a new node holds a read before it rejects it. Founding a cluster takes less.
FOUNDING_WAIT_SECONDS: Final = 1.5
#: The maximum length of a replica's origin, which is a generation and a host ID.
ORIGIN_LENGTH_MAX: Final = 64
#: The maximum delay between two attempts to fetch the missing rows.
BOOTSTRAP_RETRY_SECONDS_MAX: Final = 30.0
#: The minimum repair period. With a shorter one, repairs would simply run back to back.
REPAIR_PERIOD_SECONDS_MIN: Final = 1.0
#: The default scrub period. Every row is read and verified once a week.
SCRUB_PERIOD_SECONDS: Final = 604_800.0
#: The minimum scrub period. A scrub covers 256 token ranges per period, so a shorter one would mostly poll the clock.
SCRUB_PERIOD_SECONDS_MIN: Final = 10.0
#: The default streaming rate of repairs, which is half the bandwidth of a 1 Gbit/s network.
REPAIR_BYTES_PER_SECOND: Final = 64.0 * 1024 * 1024
#: The interval at which a node writes a checkpoint and publishes its time.
CHECKPOINT_INTERVAL_SECONDS: Final = 60.0
#: The number of retired host IDs that the list of replicas keeps. The list must fit into the store's metadata.
RETIRED_REPLICAS_MAX: Final = 256
#: The maximum number of entries in a peer's list of replicas, including the retired ones.
REPLICA_LIST_ENTRIES_MAX: Final = 512
#: The number of times that a call is repeated after the lists of replicas were merged. Each merge makes them equal,
#: unless the membership changes again.
REPLICA_LIST_RETRIES_MAX: Final = 3
#: The maximum number of replicas unknown to gossip that a node names in its gossip state. Every node stores the names.
ABSENT_REPLICAS_SHOWN_MAX: Final = 8
