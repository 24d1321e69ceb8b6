"""The settings of the repair service."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from antientropy.core.tombstones import PurgeMode
from antientropy.errors import ConfigError
from antientropy.limits import PASS_BYTES_MAX, PASS_ROWS_MAX, SCRUB_PERIOD_SECONDS
from peerkit.tls.credentials import Tls, TlsError, tls_in


def version_text(version_time: Callable[[int], float] | None) -> Callable[[int], str]:
    """Shows versions to people: as times, where they tell any."""
    if version_time is None:
        return str
    seconds_of = version_time
    return lambda version: datetime.fromtimestamp(seconds_of(version), UTC).isoformat(sep=" ", timespec="seconds")


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairConfig:
    """Settings of a repair service. All have defaults that suit a local network.

    Raises:
        ConfigError: lists every setting that is out of its bounds.
    """

    rpc_timeout_seconds: float = 10.0
    """Deadline of a call, and of each message of a stream. Too small: a peer that folds a large tree or waits for its
    disk counts as failed. Too large: a stopped peer holds a repair up for so long, once."""
    sessions_max: int = 8
    """Snapshots held for peers at once, of 3 MB each, and of 28 MB where there are more than two million rows."""
    passes_max: int = 4
    """So often rows are moved and compared again. What differs then was written meanwhile, and left to its writes."""
    bytes_per_second: float | None = 64 * 1024 * 1024
    """The most that repairs send and take; None: no limit. This is half of a network of 1 Gbit/s. Too small: a node
    that was away for an hour is not equal again for days, and below 32 KiB large rows are cut off. Can be
    changed while the service runs."""
    data_dir: Path | None = None
    """Directory of the record of repairs. None: only in memory, so that a restart forgets when ranges were repaired."""
    lease_seconds: float = 15.0
    """A participant whose coordinator is silent for so long is free again. Too small: a busy disk loses sessions."""
    heartbeat_seconds: float = 2.0
    """Leases are kept so often; several must fit into ``lease_seconds``."""
    lease_wait_seconds: float = 60.0
    """A repair whose range is held by another one tries again, after random pauses, for so long."""
    version_at: Callable[[float], int] | None = None
    """Maps seconds since the epoch to the least version that is written then. None: versions tell no time, so rows that
    are being written cannot be told from others, and no tombstones are purged."""
    version_time: Callable[[int], float] | None = None
    """The inverse, for messages."""
    in_flight_seconds: float = 0.5
    """A row that was written less than this ago is left to the write that brings it."""
    propagation_delay_seconds: float = 3600.0
    """A repair vouches for writes that are so much older than its start: those have left every queue by then."""
    vouch_step_seconds: float = 60.0
    """Repairs that begin within so long vouch for the same version. Too small: each of a quick succession of them
    writes the store's marks. Too large: tombstones stay for so much longer."""
    purge: PurgeMode = PurgeMode.REPAIR
    """The rule by which tombstones are removed for good."""
    gc_grace_seconds: float = 864_000.0
    """Age at which tombstones go with ``PurgeMode.TIME``: ten days, Cassandra's default. More than the propagation
    delay and the time between two repairs together; with less, replicas are refused that were never away."""
    purge_interval_seconds: float = 10.0
    """Pause between two looks for tombstones that may go."""
    not_ready_wait_seconds: float = 120.0
    """A replica that stands still for so long while it builds its index, looks for changes or applies rows, counts as
    lost."""
    pass_rows_max: int = PASS_ROWS_MAX
    """Differing rows that are found and moved before the replicas are compared again. Too small: needless comparisons.
    Too large: snapshots are held for long, and keep the disk space of rows that were changed since."""
    pass_bytes_max: int = PASS_BYTES_MAX
    """As above, in bytes, by the average row."""
    scrub_period_seconds: float = SCRUB_PERIOD_SECONDS
    """All rows are read again and checked, and the index with them, once in this time, evenly spread; then one of the
    replicas has all of them make their hashes anew. 0: never. Too small: the disk is always busy. Too large: damage is
    found late."""
    repair_seconds_max: float = 7 * 86_400.0
    """Deadline of a whole repair: one that is so slow is superseded by the next."""
    tls: Path | None = None
    """Directory with the certificate of this node; see ``peerkit.tls.credentials``. None: plain text."""
    tls_optional: bool = False
    """Speak plain text with peers that have no TLS yet."""

    def credentials(self) -> Tls | None:
        """What ``tls`` names.

        Raises:
            ConfigError: the files cannot be used.
        """
        try:
            return None if self.tls is None else tls_in(self.tls, self.tls_optional)
        except TlsError as error:
            raise ConfigError([f"tls: {error}"]) from None

    def __post_init__(self) -> None:
        faults = [
            f"{name} is {getattr(self, name)}; a number above 0 is needed"
            for name in (
                "rpc_timeout_seconds",
                "sessions_max",
                "passes_max",
                "lease_seconds",
                "heartbeat_seconds",
                "purge_interval_seconds",
                "vouch_step_seconds",
                "not_ready_wait_seconds",
                "pass_rows_max",
                "pass_bytes_max",
                "repair_seconds_max",
            )
            if not getattr(self, name) > 0
        ]
        faults += [
            f"{name} is {getattr(self, name)}; 0 or more is needed"
            for name in (
                "lease_wait_seconds",
                "in_flight_seconds",
                "propagation_delay_seconds",
                "gc_grace_seconds",
                "scrub_period_seconds",
            )
            if not getattr(self, name) >= 0
        ]
        if self.bytes_per_second is not None and not self.bytes_per_second > 0:
            faults.append(
                f"bytes_per_second is {self.bytes_per_second}; a number above 0 is needed, or None for no limit"
            )
        if self.heartbeat_seconds * 3 > self.lease_seconds:
            faults.append(
                f"heartbeat_seconds is {self.heartbeat_seconds}; three must fit into lease_seconds {self.lease_seconds}"
            )
        if self.purge is PurgeMode.TIME and self.version_at is None:
            faults.append("purge by time needs version_at, which maps time to versions")
        if self.purge is PurgeMode.TIME and self.gc_grace_seconds <= self.propagation_delay_seconds:
            # What is purged would be newer than what any repair vouches for, and every replica refused.
            faults.append(
                f"gc_grace_seconds is {self.gc_grace_seconds:g}; purge by time needs more than "
                f"propagation_delay_seconds ({self.propagation_delay_seconds:g})"
            )
        if faults:
            raise ConfigError(faults)
