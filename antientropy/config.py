"""The settings of the repair service."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from antientropy.errors import ConfigError
from antientropy.limits import PASS_BYTES_MAX, PASS_ROWS_MAX, SCRUB_PERIOD_SECONDS, VALUE_BYTES_CEILING, VALUE_BYTES_MAX
from peerkit.tls.credentials import Tls, TlsError, get_shared_tls
from peerkit.tls.identity import find_role_errors


def make_version_formatter(version_time: Callable[[int], float] | None) -> Callable[[int], str]:
    """Return a function that formats a version as a UTC timestamp, or as a number if ``version_time`` is None."""
    if version_time is None:
        return str
    to_seconds = version_time
    return lambda version: datetime.fromtimestamp(to_seconds(version), UTC).isoformat(sep=" ", timespec="seconds")


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairConfig:
    """The settings of a repair service. The defaults suit a local network.

    Args:
        rpc_timeout_seconds: The deadline for a call, and for each message of a stream. If it is too short, a peer that
            is computing a large tree or waiting for its disk is treated as failed. If it is too long, repairs are slow
            to detect a stalled peer.
        sessions_max: The maximum number of snapshots held open for peers at the same time. Each uses 3 MB of memory, or
            28 MB if the store has more than two million rows.
        passes_max: The maximum number of passes, each of which streams rows and compares the replicas again. Replicas
            that are being written to need two. If a row from before the repair is still missing afterward, the repair
            is only partially completed.
        row_bytes_max: The maximum size of a value that this node sends or accepts in a repair, up to 3 MiB. A larger
            row is skipped and reported by key, and the repair is only partially completed. Use the same limit on all
            nodes, and pass it to the built-in stores as ``value_bytes_max``.
        bytes_per_second: The limit on repair traffic sent and received, or None for no limit. The default is half of a
            1 Gbit/s link. If it is too low, a node that was down for an hour takes days to catch up, and below 32 KiB
            the transfer of large rows times out. The limit can be changed while the service is running.
        data_dir: The directory for the repair history. If None, the history is kept in memory only, and a restart loses
            the times at which ranges were repaired.
        lease_seconds: How long a participant keeps a session open without a request from its coordinator. If it is too
            short, a busy disk causes sessions to expire.
        heartbeat_seconds: The interval between lease renewals. It must be at most a third of ``lease_seconds``.
        lease_wait_seconds: How long a repair keeps retrying, with random backoff, while another repair holds its range.
        version_at: A function that maps a time in seconds since the epoch to the lowest version written at that time.
            If None, versions are not timestamps, so in-flight writes cannot be recognized and tombstones are never
            purged.
        version_time: The inverse of ``version_at``. It is used to show versions as times in messages.
        in_flight_seconds: How long a session waits, once, before it streams rows with recent versions, because the
            original write is probably still on its way to the other replicas.
        propagation_delay_seconds: The time after which a write is assumed to have left every queue. A repair covers
            the writes that are at least this much older than its start.
        vouch_step_seconds: The granularity of the repaired watermark. Repairs that start within the same step record
            the same watermark. If the step is too short, frequent repairs each rewrite the store's watermarks. If it is
            too long, tombstones are kept longer than necessary.
        purge_interval_seconds: The interval between checks for purgeable tombstones.
        not_ready_wait_seconds: How long a replica may make no progress while it builds its index or applies rows before
            it is treated as failed.
        pass_rows_max: The maximum number of differing rows that are found and streamed before the replicas are compared
            again. If it is too low, comparisons are wasted. If it is too high, the differences use a lot of memory.
        pass_bytes_max: The maximum number of bytes streamed in one pass, estimated from the average row size.
        scrub_period_seconds: The period over which all rows and the index are reread and verified, at an even pace, or
            0 to disable scrubbing. After each full cycle, one replica makes all replicas rehash with a new seed. If the
            period is too short, the disk is always busy. If it is too long, corruption is detected late.
        repair_seconds_max: The timeout for an entire repair. A repair that exceeds it fails.
        tls: The directory that contains this node's certificate, or None to use plaintext.
        tls_optional: Fall back to plaintext for peers that do not have TLS enabled yet.
        tls_roles: The roles of certificates that were issued by another tool, as ``URI=CLUSTER/ROLE`` entries.

    Raises:
        ConfigError: One or more settings are invalid. The error lists all of them.

    Example:
        >>> from antientropy import RepairConfig
        >>> config = RepairConfig(
        ...     bytes_per_second=8 * 1024 * 1024,
        ...     version_at=lambda seconds: int(seconds * 1000),  # versions are milliseconds since the epoch
        ...     version_time=lambda version: version / 1000,
        ... )
        >>> config.lease_seconds
        15.0
    """

    rpc_timeout_seconds: float = 10.0
    sessions_max: int = 8
    passes_max: int = 4
    row_bytes_max: int = VALUE_BYTES_MAX
    bytes_per_second: float | None = 64 * 1024 * 1024
    data_dir: Path | None = None
    lease_seconds: float = 15.0
    heartbeat_seconds: float = 2.0
    lease_wait_seconds: float = 60.0
    version_at: Callable[[float], int] | None = None
    version_time: Callable[[int], float] | None = None
    in_flight_seconds: float = 0.5
    propagation_delay_seconds: float = 3600.0
    vouch_step_seconds: float = 60.0
    purge_interval_seconds: float = 10.0
    not_ready_wait_seconds: float = 120.0
    pass_rows_max: int = PASS_ROWS_MAX
    pass_bytes_max: int = PASS_BYTES_MAX
    scrub_period_seconds: float = SCRUB_PERIOD_SECONDS
    repair_seconds_max: float = 7 * 86_400.0
    tls: Path | None = None
    tls_optional: bool = False
    tls_roles: tuple[str, ...] = ()

    def credentials(self) -> Tls | None:
        """Load the TLS credentials from the ``tls`` directory.

        Returns:
            The credentials, which can be passed to :func:`~antientropy.new_server`, or None if ``tls`` is not set.

        Raises:
            ConfigError: The certificate files are missing or invalid.
        """
        try:
            return None if self.tls is None else get_shared_tls(self.tls, self.tls_optional, self.tls_roles)
        except TlsError as error:
            raise ConfigError([f"tls: {error}"]) from None

    def __post_init__(self) -> None:
        problems = [
            f"{name} must be greater than 0, got {getattr(self, name)}"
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
        problems += [
            f"{name} must be at least 0, got {getattr(self, name)}"
            for name in (
                "lease_wait_seconds",
                "in_flight_seconds",
                "propagation_delay_seconds",
                "scrub_period_seconds",
            )
            if not getattr(self, name) >= 0
        ]
        if self.bytes_per_second is not None and not self.bytes_per_second > 0:
            problems.append(
                f"bytes_per_second must be greater than 0, or None for no limit, got {self.bytes_per_second}"
            )
        if not 0 < self.row_bytes_max <= VALUE_BYTES_CEILING:
            problems.append(f"row_bytes_max must be between 1 and {VALUE_BYTES_CEILING}, got {self.row_bytes_max}")
        if self.heartbeat_seconds * 3 > self.lease_seconds:
            problems.append(
                f"heartbeat_seconds must be at most a third of lease_seconds ({self.lease_seconds}), "
                f"got {self.heartbeat_seconds}"
            )
        problems += find_role_errors(self.tls_roles, has_tls=self.tls is not None)
        if problems:
            raise ConfigError(problems)
