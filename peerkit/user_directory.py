"""Provides the directory in which this project keeps files that belong to a user instead of to one node.

All processes of a user must arrive at the same directory. ``HOME`` is therefore not consulted, because process managers
such as gunicorn and supervisor change the user without changing that variable.
"""

from __future__ import annotations

import errno
import os
import pwd
import stat
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

#: The errors which show that a location is not meant to be written. Others, such as a full disk, may be temporary, and
#: falling back would then separate this process from those that started earlier or later.
_READ_ONLY_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR})


def open_user_directory() -> Path:
    """Return the private directory of the current user, after creating it if necessary.

    It is ``gossiper`` in ``XDG_STATE_HOME`` or in ``~/.local/state``. For an account that cannot write there, it is
    ``gossiper-UID`` in the temporary directory.

    Raises:
        OSError: If no directory can be created.
        PermissionError: If the directory exists, but is not private to the user.
    """
    for directory in _list_state_directories():
        try:
            if not _is_in_own_tree(directory):
                continue
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            if error.errno in _READ_ONLY_ERRNOS:
                continue
            raise
        break
    else:
        directory = Path(tempfile.gettempdir()) / f"gossiper-{os.geteuid()}"
        directory.mkdir(mode=0o700, exist_ok=True)
    check_private(directory, forbidden_mode=0o077)
    return directory


def check_private(path: Path, *, forbidden_mode: int) -> None:
    """Check that ``path`` belongs to the current user, is not a link, and has none of the bits of ``forbidden_mode``.

    Raises:
        PermissionError: If it does not.
    """
    status = path.lstat()
    if stat.S_ISLNK(status.st_mode):
        raise PermissionError(f"{path} is a symbolic link")
    if status.st_uid != os.geteuid():
        raise PermissionError(f"{path} belongs to another user (uid {status.st_uid})")
    if status.st_mode & forbidden_mode:
        raise PermissionError(f"{path} is accessible to other users (mode {stat.S_IMODE(status.st_mode):o})")


def _list_state_directories() -> Iterator[Path]:
    state_home = Path(os.environ.get("XDG_STATE_HOME", ""))
    if state_home.is_absolute():
        yield state_home / "gossiper"
    with suppress(KeyError):  # A container may run as a user who has no account.
        yield Path("/", pwd.getpwuid(os.geteuid()).pw_dir, ".local", "state", "gossiper")


def _is_in_own_tree(directory: Path) -> bool:
    """Return True if the nearest existing parent belongs to this user, so that root writes into nobody else's home."""
    parent = next(parent for parent in directory.parents if parent.exists())
    return parent.stat().st_uid == os.geteuid()
