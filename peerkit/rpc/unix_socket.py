"""Provides per-user Unix sockets that are addressed by port number.

For example, a node of user 1000 that listens on the bare port 7199 uses ``/tmp/gossiper-1000/admin:7199``. No other
user can open that directory, so no password is needed.
"""

from __future__ import annotations

import errno
import os
import random
import socket
import stat
import tempfile
from pathlib import Path
from typing import Final

#: The timeout for probing a socket. A hung process still counts as listening.
_CONNECT_TIMEOUT_SECONDS: Final = 1.0
_CANDIDATE_PORTS: Final = range(10_000, 65_536)


def socket_path(port: int) -> Path:
    """Return the path of the socket for ``port``. The socket may not exist."""
    return Path(tempfile.gettempdir()) / f"gossiper-{os.getuid()}" / f"admin:{port}"


def is_listening(path: Path) -> bool:
    """Return True if a process is listening on the socket. A stale socket left by a killed process does not count."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(_CONNECT_TIMEOUT_SECONDS)
        try:
            probe.connect(str(path))
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        except OSError as error:
            return error.errno is not None  # There is no errno if the path is too long for a socket.
        return True


def claim_socket(port: int) -> Path:
    """Return the path to listen on for ``port``, after removing any stale socket. Port 0 picks a free port.

    Raises:
        OSError: If another process is listening on the path, or if the directory cannot be created.
        PermissionError: If the directory is not private to the current user.
    """
    if port == 0:
        ports = random.sample(_CANDIDATE_PORTS, 100)  # These are only names, so they need not be unpredictable.
        port = next(port for port in ports if not socket_path(port).exists())
    path = socket_path(port)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    status = path.parent.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(errno.EACCES, "the socket directory is accessible to other users", str(path.parent))
    if is_listening(path):
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE), str(path))
    path.unlink(missing_ok=True)
    return path
