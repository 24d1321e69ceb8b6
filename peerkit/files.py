"""Provides atomic file replacement, durable writes and exclusive file locks."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from filelock import FileLock


def replace_file(path: Path, *parts: bytes) -> None:
    """Atomically replace a file with the concatenation of ``parts``.

    The data is written to a temporary file, synced and renamed, so a crash leaves either the old or the new content.

    Raises:
        OSError: If a step fails. The file is unchanged unless only the final directory sync failed.
    """
    temp_path = path.with_name(f"{path.name}.tmp")
    try:
        with temp_path.open("wb") as file:
            file.writelines(parts)
            file.flush()
            sync_file(file.fileno())
        temp_path.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temp_path.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def read_file(path: Path) -> bytes:
    """Return the contents of a file, without blocking if it is a named pipe that has no writer."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        return file.read()


def sync_file(descriptor: int) -> None:
    """Flush a file to stable storage, using ``F_FULLFSYNC`` on macOS, where ``fsync`` leaves data in the disk cache."""
    full_fsync = getattr(fcntl, "F_FULLFSYNC", None)
    with contextlib.suppress(OSError):  # Not every file system supports F_FULLFSYNC.
        if full_fsync is not None:
            fcntl.fcntl(descriptor, full_fsync)
            return
    os.fsync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make a rename or a removal in ``directory`` durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def lock_file(path: Path) -> FileLock:
    """Acquire an exclusive lock on a file without waiting, and create the file if necessary.

    The lock is held until it is released or the process exits. A forked child does not inherit it.

    Returns:
        The acquired lock.

    Raises:
        BlockingIOError: If the lock is already held.
        OSError: If the file cannot be opened or locked.
    """
    from filelock import FileLock, Timeout  # noqa: PLC0415 - many nodes have no data directory

    lock = FileLock(path, timeout=0, thread_local=False)
    try:
        lock.acquire()
    except Timeout:
        raise BlockingIOError(errno.EWOULDBLOCK, os.strerror(errno.EWOULDBLOCK), str(path)) from None
    return lock
