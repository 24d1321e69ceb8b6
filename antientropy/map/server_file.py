"""Gives a map without ``path`` a file for as long as its gunicorn master runs.

A reload stops all old workers before the new ones have joined, and ``max_requests`` may replace the only worker. The
map would end with them. These rules hold:

1. A file belongs to one run of one master, so its entries reach no later server and no other environment.
2. The files of a master that has ended are deleted when a worker next starts.
3. Without ``/proc`` or a writable directory, the map has no file.
"""

import os
import shutil
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from antientropy.core.hashing import token_of
from peerkit.files import create_directory
from peerkit.user_directory import open_user_directory

#: The positions of the flags and of the start time in ``/proc/PID/stat``, counted from the field after the name.
_FLAGS_FIELD, _START_FIELD = 6, 19
#: The flag of a process that has been forked, and has not run another program since.
_FORKED_FLAG: Final = 0x40


def find_server_directory(cluster_name: str) -> Path | None:
    """Return the directory for the maps of a cluster if this process is a worker of gunicorn. This blocks."""
    if not os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn/"):
        return None
    with suppress(OSError):
        if not int(_read_status("self")[_FLAGS_FIELD]) & _FORKED_FLAG:  # A program that a worker runs has the variable.
            return None
        servers = open_user_directory() / "servers" / socket.gethostname()
        for other in servers.glob("*"):
            if other.name != _identify(other.name.partition("-")[0]):
                shutil.rmtree(other, ignore_errors=True)
        if master := _identify(str(os.getppid())):
            create_directory(directory := servers / master / f"{token_of(cluster_name.encode()):016x}")
            return directory
    return None


def _identify(pid: str) -> str:
    """Return a name that no other run of a process has, or an empty string if the process has ended."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
        return f"{pid}-{_read_status(pid)[_START_FIELD].decode()}-{boot_id}"
    except FileNotFoundError, ProcessLookupError:
        return ""


def _read_status(pid: str) -> list[bytes]:
    return Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()
