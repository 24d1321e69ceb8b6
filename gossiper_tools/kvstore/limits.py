"""Every bound of the key-value store, with its reason. Nothing is ever truncated silently at one of them."""

from __future__ import annotations

from typing import Final

#: LMDB takes 511 bytes in its usual build, 8 of them hold the token; this leaves room for a later prefix.
KEY_BYTES_MAX: Final = 480
#: What repair moves as one row (antientropy.limits); larger things belong into an object store.
VALUE_BYTES_MAX: Final = 512 * 1024
#: One call of a client: keeps the work of one call to a few tens of milliseconds on each replica.
MUTATIONS_PER_CALL_MAX: Final = 1_000
#: Keys and values of one call together: a few values of the greatest size, and half a gRPC message.
MUTATIONS_BYTES_MAX: Final = 2 * 1024 * 1024
#: What a row costs besides its bytes, in bytes: to hash it, look it up and commit it. So small rows are counted, too.
ROW_COST_BYTES: Final = 1_024
#: Rows, or keys, of one call between nodes: as many small ones as fit ``MUTATIONS_BYTES_MAX``.
ROWS_PER_CALL_MAX: Final = 2_048
#: Keys that are read together, and reads that wait; more are refused at once instead of being answered too late.
KEYS_PER_READ_MAX: Final = 256
READS_WAITING_MAX: Final = 4_096
#: An answer ends with the slice of rows in which it gets this long; a few values of the greatest size may follow.
ANSWER_BYTES_MAX: Final = 1024 * 1024
#: A healthy replica answers within some milliseconds. One that takes so long is left alone, and another one is asked.
SPARE_AFTER_SECONDS: Final = 0.1
#: Rows of one page of a scan, and their bytes: a page is read in one go while others wait for the thread.
PAGE_ROWS_MAX: Final = 1_000
PAGE_BYTES_MAX: Final = 512 * 1024
#: Rows taken from the store at once while a page is filled: with values of the greatest size 16 MiB.
SCAN_SLICE_ROWS: Final = 32
#: Writes that wait for the next round or commit.
WRITES_WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
#: One transaction: long enough to share the fsync, short enough that a write waits for at most one other.
COMMIT_BYTES_MAX: Final = 8 * 1024 * 1024
#: Writes to one replica that it has not answered yet. One that hangs holds their rows until the deadline.
REPLICA_BYTES_IN_FLIGHT_MAX: Final = 32 * 1024 * 1024
#: Calls of clients served at once; the surplus is told RESOURCE_EXHAUSTED.
CLIENT_RPCS_MAX: Final = 512
#: Scans at once, and those of one host: each takes 6 MB while its client does not read on.
SCANS_MAX: Final = 16
SCANS_PER_HOST_MAX: Final = 8
#: An operator's tools, not a crowd.
ADMIN_RPCS_MAX: Final = 32
#: Room on disk for rows; LMDB reserves address space, not disk, so it may be generous.
MAP_BYTES_DEFAULT: Final = 16 * 1024**3
#: Below, LMDB has no room for its own tables.
MAP_BYTES_MIN: Final = 1024 * 1024
#: An address space of 47 bits is shared with everything else.
MAP_BYTES_MAX: Final = 16 * 1024**4
#: More copies than any deployment has asked for; with more the numbers are probably swapped.
REPLICATION_FACTOR_MAX: Final = 99
#: Nodes that ``kvstore cluster`` starts on one machine: 45 MB of memory each.
LOCAL_NODES_MAX: Final = 20
#: Without a failed write, before a node whose disk was full says that it serves again.
FAULT_SECONDS_MIN: Final = 10.0
#: Why a node does not serve: a path and a sentence; every node of the cluster keeps it.
REASON_LENGTH_MAX: Final = 200
#: How often a node looks for changes that the cluster should know.
ANNOUNCE_SECONDS: Final = 1.0
#: Every range once an hour: equal replicas cost a round trip and 100 bytes; what a node has missed, it soon has.
REPAIR_PERIOD_SECONDS: Final = 3_600.0
#: A node that has lost its rows waits so long for replicas that are down, as these may have the only copies left. Then
#: those that are alive have to do: a cluster of three whose third node never comes back must answer reads again.
BOOTSTRAP_PATIENCE_SECONDS: Final = 300.0
#: Between two attempts to get them.
BOOTSTRAP_RETRY_SECONDS_MAX: Final = 30.0
#: More often than this, the time of a repair itself is what counts.
REPAIR_PERIOD_SECONDS_MIN: Final = 1.0
#: All rows are read and checked once a week.
SCRUB_PERIOD_SECONDS: Final = 604_800.0
#: 256 parts of the token line in this time: more often, the scrub does nothing but ask for the clock.
SCRUB_PERIOD_SECONDS_MIN: Final = 10.0
#: Half of a network of 1 Gbit/s.
REPAIR_BYTES_PER_SECOND: Final = 64.0 * 1024 * 1024
#: How often a node writes down, and tells the others, until when its rows are whole.
SIGN_OF_LIFE_SECONDS: Final = 60.0
