"""Unix sockets by which the processes of one user reach each other, named by a port as operators know it.

Example: a node that listens on port 7199 alone has ``/tmp/gossiper-1000/admin:7199`` for user 1000. Nobody else can
open that directory, so no password is needed.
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

#: A process that hangs still takes connections.
_CONNECT_SECONDS_MAX: Final = 1.0
_FREE_PORTS: Final = range(10_000, 65_536)


def socket_path(port: int) -> Path:
    """Where the socket of a port is, if there is one."""
    return Path(tempfile.gettempdir()) / f"gossiper-{os.getuid()}" / f"admin:{port}"


def is_served(path: Path) -> bool:
    """Whether somebody listens on a socket. One that a killed process has left behind is removed by the next."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(_CONNECT_SECONDS_MAX)
        try:
            probe.connect(str(path))
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        except OSError as error:
            return error.errno is not None  # else the path is too long for a socket
        return True


def claim_socket(port: int) -> Path:
    """The path to listen on; port 0 takes a free one.

    Raises:
        OSError: another process listens there, or the directory cannot be made or belongs to somebody else.
    """
    if port == 0:
        ports = random.sample(_FREE_PORTS, 100)  # names, no secrets
        port = next(port for port in ports if not socket_path(port).exists())
    path = socket_path(port)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    status = path.parent.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(errno.EACCES, "another user could reach it", str(path.parent))
    if is_served(path):
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE), str(path))
    path.unlink(missing_ok=True)
    return path
