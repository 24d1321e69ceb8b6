"""Implements :mod:`peerkit.system` for Windows. SECURITY.md lists the checks that are missing here."""

import ctypes
import errno
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

lazy from cryptography.hazmat.primitives import serialization as _formats

if TYPE_CHECKING:  # The package's `import *` would load the module behind a lazy name.
    from asyncio import AbstractEventLoop
    from ssl import SSLContext

if sys.platform == "win32":  # Tools that import every module of a package must work on Linux too.
    import _winapi
    import msvcrt

    import psutil


assert sys.platform == "win32" or not TYPE_CHECKING  # noqa: S101 - makes mypy skip the rest on Linux

OPEN_NO_BLOCK: Final = 0
OPEN_NO_FOLLOW: Final = 0
MAPPED_BYTES_MAX: Final = 1024**3  # An empty file may take its whole size on disk.
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.Signals(21))  # The last is SIGBREAK.
HANGUP_SIGNALS: Final[tuple[signal.Signals, ...]] = ()
HAS_SLOW_REFUSALS: Final[bool] = True
BROKEN_PIPE_ERRNO: Final = errno.EINVAL
OWN_GROUP_OPTIONS: Final[dict[str, Any]] = {"creationflags": 0x200}  # CREATE_NEW_PROCESS_GROUP
#: How long a reader, such as a virus scanner, may keep a file from being replaced.
_REPLACE_SECONDS_MAX: Final = 2.0
#: The time between two checks of a file or a pipe.
_POLL_SECONDS: Final = 0.02
#: The time in which an open port of this machine accepts a connection.
_CONNECT_SECONDS: Final = 0.005

publish_file: Final = os.rename  # Here, it never replaces a file.
sync_file: Final = os.fsync
read_uptime: Final = time.monotonic


def _skip(*_args: object, **_options: object) -> None:
    """Stand in for a step that Windows does not need or does not offer."""


register_at_fork: Final = _skip
raise_open_files_limit: Final = _skip
sync_directory: Final = _skip  # Python cannot open a directory.
check_owner: Final = _skip  # The status of a file has neither an owner nor a mode.
allow_rebinding: Final = _skip  # It is always allowed, and SO_REUSEADDR would share a port that is in use.


def describe_errno(number: int) -> str:
    """Also describe the errors of sockets. A refusal gets gRPC's text, whatever the language of the system."""
    if number == errno.ECONNREFUSED:
        return "Connection refused"
    return os.strerror(number) if number < errno.WSABASEERR else ctypes.FormatError(number).rstrip(".")


def read_ranges(descriptor: int, sizes: Iterable[int], offsets: Iterable[int]) -> list[bytes]:
    """Seek and read, because there is no ``pread``."""
    parts = []
    for size, offset in zip(sizes, offsets, strict=True):
        os.lseek(descriptor, offset, os.SEEK_SET)
        parts.append(os.read(descriptor, size))
    return parts


def write_at(descriptor: int, data: bytes, offset: int) -> int:
    """Seek and write, because there is no ``pwrite``."""
    os.lseek(descriptor, offset, os.SEEK_SET)
    return os.write(descriptor, data)


def set_lock(descriptor: int, *, is_locked: bool) -> None:
    """Lock a byte far beyond the content, because nobody else can read a locked byte."""
    os.lseek(descriptor, 2**30, os.SEEK_SET)
    try:
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK if is_locked else msvcrt.LK_UNLCK, 1)
    except PermissionError as error:
        raise BlockingIOError(*error.args) from None


def replace_path(source: Path, target: Path) -> None:
    """Retry while either file is open."""
    for _ in range(int(_REPLACE_SECONDS_MAX / _POLL_SECONDS)):
        with suppress(PermissionError):
            source.replace(target)
            return
        time.sleep(_POLL_SECONDS)
    source.replace(target)


def is_alias(path: Path) -> bool:
    """Return True if the directory has no entry with exactly this name."""
    return all(entry.name != path.name for entry in path.parent.iterdir())


def get_user_id() -> int:
    """Return a hash of the user's name. It only keeps the ports of users apart, and grants no access."""
    return zlib.crc32(os.getlogin().lower().encode())


def find_state_home() -> Path | None:
    """Return a directory that the access list of the user's profile protects."""
    return Path(os.environ.get("LOCALAPPDATA") or Path.home() / "AppData" / "Local")


def load_key(context: SSLContext, chain: bytes, key: bytes) -> None:
    """Pass the key through an encrypted temporary file, whose password exists only in memory."""
    password = os.urandom(32).hex().encode()
    encrypted_key = _formats.load_pem_private_key(key, None).private_bytes(
        _formats.Encoding.PEM, _formats.PrivateFormat.PKCS8, _formats.BestAvailableEncryption(password)
    )
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        (path := Path(directory, "key.pem")).write_bytes(encrypted_key + chain)
        context.load_cert_chain(path, password=password)


def is_port_closed(host: str, port: int) -> bool:
    """Read the table of listening ports. Briefly try a port that it lacks, because it omits those of Linux."""
    if any(row.status == psutil.CONN_LISTEN and row.laddr.port == port for row in psutil.net_connections("tcp")):
        return False
    with suppress(OSError), socket.create_connection((host, port), _CONNECT_SECONDS):
        return False
    return True  # A listener under Linux that is slow to accept counts as closed until the next call.


def read_load() -> float:
    """Return 0, because there is no load average."""
    return 0.0


def get_resident_memory_bytes() -> int:
    """Return the current resident memory of this process."""
    return int(psutil.Process().memory_info().rss)


def get_limit(_name: str) -> int:
    """Return ``sys.maxsize``, because there are no such limits."""
    return sys.maxsize


def has_display() -> bool:
    """Return True, because every developer's machine has a desktop."""
    return True


def add_signal_handler(loop: AbstractEventLoop, number: int, callback: Callable[..., object], *args: object) -> None:
    """Use a plain handler, because the event loops have none."""
    signal.signal(number, lambda *_: loop.is_closed() or loop.call_soon_threadsafe(callback, *args))


def watch_pipe(loop: AbstractEventLoop, descriptor: int, read: Callable[[], bool]) -> None:
    """Poll the pipe. While a thread is blocked in reading standard input, loading a DLL such as NumPy's can hang."""

    def poll() -> None:
        is_readable = True
        with suppress(BrokenPipeError):
            is_readable = bool(_winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))[0])
        if not is_readable or read():
            watch_pipe(loop, descriptor, read)

    loop.call_later(_POLL_SECONDS, poll)


def set_paused(child: subprocess.Popen[bytes], *, is_paused: bool) -> None:
    """Include the child's children, because in a virtual environment, it only launches Python."""
    with suppress(psutil.NoSuchProcess):
        launcher = psutil.Process(child.pid)
        for process in (launcher, *launcher.children()):
            (process.suspend if is_paused else process.resume)()


def request_stop(child: subprocess.Popen[bytes]) -> None:
    """Close the child's input, because SIGTERM would kill it."""
    if child.stdin is not None:
        child.stdin.close()
