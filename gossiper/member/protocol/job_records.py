"""Keeps the records of job runs on disk, so that a restart of all members does not repeat a run.

The file holds the JSON of ``coordination.jobs.records``. It is ``gossip.jobs`` in the data directory. Members without
one share a file per cluster name in the directory of their user, and merge their records into it under a lock.
"""

import asyncio
import time
import urllib.parse
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from gossiper.config import GossipConfig
from gossiper.coordination.jobs.effects import RecordsSaved
from gossiper.coordination.jobs.records import RunRecord, merge_records, parse_records
from gossiper.coordination.roles import format_rows
from gossiper.core.model.versions import Now
from gossiper.errors import LocalStateError
from gossiper.limits import JOB_RECORDS_MAX
from peerkit.files import FileLock, make_private, read_file, replace_file
from peerkit.logs import LogLimiter, get_logger
from peerkit.settings import is_under_pytest
from peerkit.user_directory import StateHomeError, open_user_directory

logger = get_logger(__name__)

JOBS_FILE_NAME: Final = "gossip.jobs"
#: How long a member waits for another worker that holds the lock, and how often it tries.
LOCK_TIMEOUT_SECONDS: Final = 1.5
_LOCK_POLL_SECONDS: Final = 0.005
#: The length at which the cluster name is cut in a file name.
_NAME_LENGTH_MAX: Final = 240


class RecordFile:
    """The records of one member. A file that cannot be used is logged, because the peers have the records too.

    Args:
        config: The settings of the member.
        clock: The clock of the member.
        is_simulated: Whether the member runs on a transport of a test.
    """

    def __init__(self, config: GossipConfig, clock: Callable[[], Now], *, is_simulated: bool) -> None:
        self._config, self._clock = config, clock
        # Port 0 is for tests and short-lived tools, whose unrelated clusters often have the same name.
        self._is_enabled = config.data_dir is not None or not (is_simulated or config.listen.endswith(":0"))
        self._log_limiter = LogLimiter(lambda: clock().monotonic)
        self._pending: dict[str, RunRecord] = {}
        self._task: asyncio.Task[None] | None = None

    async def load(self) -> dict[str, RunRecord]:
        """Return the saved records, or raise ``LocalStateError`` if they belong in an unusable ``XDG_STATE_HOME``."""
        try:
            return await asyncio.to_thread(lambda: self._read(self._find_path())) if self._is_enabled else {}
        except StateHomeError as error:
            raise LocalStateError(str(error)) from None
        except OSError as error:
            logger.info("the records of jobs cannot be read: %s", error)  # A member with jobs warns when it saves.
            return {}

    def save(self, records: Mapping[str, RunRecord], on_saved: Callable[[RecordsSaved], None]) -> None:
        """Merge ``records`` into the file in the background, and call ``on_saved`` even if that fails."""
        self._pending = merge_records((self._pending, records), self._clock().wall_ms)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._save_pending(on_saved), name="save job records")

    async def flush(self, timeout_seconds: float) -> None:
        """Wait until everything is saved."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=timeout_seconds)

    def cancel(self) -> None:
        """Save nothing further."""
        if self._task is not None:
            self._task.cancel()

    async def _save_pending(self, on_saved: Callable[[RecordsSaved], None]) -> None:
        while self._pending:
            records, self._pending, previous = self._pending, {}, {}
            try:
                if self._is_enabled:
                    previous = await asyncio.to_thread(self._merge, records, self._clock().wall_ms)
            except OSError as error:
                self._warn(f"the records of jobs cannot be saved, so a restart may skip or repeat a run: {error}")
            on_saved(RecordsSaved(records, previous))

    def _find_path(self) -> Path:
        if self._config.data_dir is not None:
            return self._config.data_dir / JOBS_FILE_NAME
        name = urllib.parse.quote(self._config.cluster_name, safe="")[:_NAME_LENGTH_MAX]
        return open_user_directory() / (f"{name}.test-jobs" if is_under_pytest() else f"{name}.jobs")

    def _merge(self, records: Mapping[str, RunRecord], now_ms: int) -> dict[str, RunRecord]:
        """Merge ``records`` into the file, and return what it held before."""
        path = self._find_path()
        with _acquire(path.with_name(f"{path.name}.lock")):
            previous = self._read(path)
            merged = merge_records((previous, records), now_ms)
            if merged != previous:
                replace_file(path, (format_rows(merged) or "{}").encode())
            return previous

    def _read(self, path: Path) -> dict[str, RunRecord]:
        make_private(path)
        try:
            text = read_file(path).decode(errors="replace")
        except FileNotFoundError:
            return {}
        records = parse_records(text, JOB_RECORDS_MAX)
        if not records and text != "{}":
            self._warn(f"{path} is corrupt and will be replaced, so a job may skip a run")
        return records

    def _warn(self, text: str) -> None:
        if self._log_limiter.acquire(text) is not None:
            logger.warning("%s", text)


def _acquire(path: Path) -> FileLock:
    deadline = time.monotonic() + LOCK_TIMEOUT_SECONDS
    while True:
        try:
            return FileLock(path)
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise TimeoutError(f"another process holds {path}") from None
            time.sleep(_LOCK_POLL_SECONDS)
