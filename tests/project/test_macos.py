"""What Linux has and macOS has not, or has in another way: the other way, tried where the first was taken away."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import resource
import tempfile
import time
from pathlib import Path
from typing import Any

import pytest

import gossiper_tools.kvstore.serve
from antientropy.stores import lmdb_files
from gossiper import admin
from gossiper.member.runner import system_clock
from gossiper_tools.kvstore import KvStoreConfig
from peerkit import files
from peerkit.rpc import unix_socket

#: Of a socket's name, with the NUL at its end.
PATH_BYTES_MAX = 104
#: As long as they are there: /var/folders/, two letters, 30 characters, /T.
TEMPORARY = "/var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T"


def test_the_clock_counts_suspended_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    before = time.clock_gettime(time.CLOCK_MONOTONIC)
    assert before <= system_clock().monotonic <= time.clock_gettime(time.CLOCK_MONOTONIC)


@pytest.mark.parametrize("known", [True, False])
def test_files_reach_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, known: bool) -> None:
    calls: list[int] = []

    def full_sync(_descriptor: int, command: int) -> int:
        calls.append(command)
        if not known:
            raise OSError(errno.ENOTSUP, "not on this disk")
        return 0

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    files.replace_file(tmp_path / "identity", b"host id")
    assert (tmp_path / "identity").read_bytes() == b"host id"
    assert calls == [51]
    assert len(synced) == (1 if known else 2), "the directory, and the file where that is all there is"


def test_a_node_may_open_many_files_although_none_is_the_limit(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    limits: list[Any] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limit: limits.append(limit))
    monkeypatch.setattr(asyncio, "run", lambda node: node.close())
    gossiper_tools.kvstore.serve.run_node(KvStoreConfig(data_dir=tmp_path), ready_file=None, stop_on_stdin_eof=False)
    assert limits == [(10_240, resource.RLIM_INFINITY)]


def test_the_lock_file_of_lmdb_has_its_room(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    lmdb_files.reserve_lock_file(tmp_path)
    assert (tmp_path / "lock.mdb").stat().st_blocks > 0


def test_memory_without_proc(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(admin, "_STATM", tmp_path / "none")
    assert admin.resident_memory_bytes() > 1_000_000


def test_the_names_of_sockets_are_short_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "gettempdir", lambda: TEMPORARY)
    monkeypatch.setattr(os, "getuid", lambda: 2**31)
    assert len(str(unix_socket.socket_path(65_535))) < PATH_BYTES_MAX
