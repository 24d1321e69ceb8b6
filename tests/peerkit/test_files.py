"""Tests for the exclusive file lock. The member's test_forks.py covers a child that outlives its parent."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from peerkit.files import FileLock


def test_lock_is_exclusive_until_it_is_released_or_dropped(tmp_path: Path) -> None:
    path = tmp_path / "lock"
    lock = FileLock(path)
    path.write_text("owner")  # This would release a POSIX record lock.
    with pytest.raises(BlockingIOError):
        FileLock(path)
    assert (lock.is_locked, path.read_text()) == (True, "owner")
    lock.release()
    lock.release()
    assert not lock.is_locked
    FileLock(path)
    FileLock(path).release()


def test_release_works_while_a_copy_of_the_descriptor_is_open(tmp_path: Path) -> None:
    lock = FileLock(tmp_path / "lock")
    assert lock._descriptor is not None
    with os.fdopen(os.dup(lock._descriptor)):
        lock.release()
        FileLock(tmp_path / "lock").release()


def test_symbolic_link_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "lock").symlink_to(tmp_path / "victim")
    with pytest.raises(OSError, match="symbolic"):
        FileLock(tmp_path / "lock")
    assert not (tmp_path / "victim").exists()


FORK = """
import os, sys
from peerkit.files import FileLock

lock = FileLock(sys.argv[1])
if not os.fork():
    print(lock.is_locked, FileLock(sys.argv[1] + "2").is_locked, flush=True)
    lock.release()
    os._exit(0)
os.wait()
try:
    FileLock(sys.argv[1])
except BlockingIOError:
    print(lock.is_locked)
"""


def test_child_neither_holds_nor_releases_the_lock_of_its_parent(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", FORK, tmp_path / "lock"], stderr=subprocess.STDOUT)
    assert output == b"False True\nTrue\n"


FORK_WHILE_LOCKING = """
import fcntl, os, sys, threading
from peerkit.files import FileLock

(has_started, started), (may_exit, keep_alive) = os.pipe(), os.pipe()

def fork():
    if not os.fork():
        os.close(keep_alive)
        os.write(started, b"x")
        os.read(may_exit, 1)
        os._exit(0)

def lock_and_fork(*arguments, flock=fcntl.flock):
    fcntl.flock = flock
    flock(*arguments)
    (thread := threading.Thread(target=fork)).start()
    thread.join(0.1)

fcntl.flock = lock_and_fork
lock = FileLock(sys.argv[1])
os.read(has_started, 1)
del lock  # Like a crash, this closes the descriptor without unlocking it.
FileLock(sys.argv[1])
"""


def test_child_that_another_thread_forks_while_the_lock_is_taken_does_not_keep_it(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", FORK_WHILE_LOCKING, tmp_path / "lock"], check=True, timeout=60)
