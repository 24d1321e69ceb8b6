"""Provides per-user Unix sockets that are addressed by port number.

For example, a node of user 1000 that listens on the bare port 7199 uses ``/tmp/gossiper-1000/admin:7199``. No other
user can open that directory, so no password is needed. Any user can create it first, however, so both the node and
its clients check who owns it. To administer the node of another user, run the client as that user.
"""

from __future__ import annotations

import errno
import os
import random
import socket
import struct
import sys
from pathlib import Path
from typing import Final

from peerkit.user_directory import check_private, get_temporary_directory

#: The timeout for probing a socket. A hung process still counts as listening.
_CONNECT_TIMEOUT_SECONDS: Final = 1.0
_CANDIDATE_PORTS: Final = range(10_000, 65_536)
#: The process, user and group ID in Linux's ``struct ucred``.
_UCRED: Final = struct.Struct("iII")


def socket_path(port: int) -> Path:
    """Return the path of the socket for ``port``. The socket may not exist."""
    return get_temporary_directory() / f"admin:{port}"


def is_listening(path: Path) -> bool:
    """Return True if a process is listening on the socket. A stale socket left by a killed process does not count.

    Raises:
        PermissionError: If another user controls the socket, its directory or the process that listens on it.
    """
    try:
        check_private(path.parent, forbidden_mode=0o077)
        check_private(path, forbidden_mode=0o022)
    except (FileNotFoundError, NotADirectoryError):
        return False
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(_CONNECT_TIMEOUT_SECONDS)
        try:
            probe.connect(str(path))
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        except OSError as error:
            return error.errno is not None  # There is no errno if the path is too long for a socket.
        if sys.platform == "linux":
            _, uid, _ = _UCRED.unpack(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
            if uid != os.geteuid():
                raise PermissionError(f"the process that listens on {path} belongs to another user (uid {uid})")
        return True


def claim_socket(port: int) -> Path:
    """Return the path to listen on for ``port``, after removing any stale socket. Port 0 picks a free port.

    Raises:
        OSError: If another process is listening on the path, or if the directory cannot be created.
        PermissionError: If the directory or an existing socket is not private to the current user.
    """
    if port == 0:
        ports = random.sample(_CANDIDATE_PORTS, 100)  # These are only names, so they need not be unpredictable.
        port = next(port for port in ports if not socket_path(port).exists())
    path = socket_path(port)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    if is_listening(path):
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE), str(path))
    path.unlink(missing_ok=True)
    return path
