"""Implements :mod:`peerkit.system` for Linux and macOS."""

import errno
import fcntl
import ipaddress
import os
import pwd
import resource
import signal
import socket
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:  # The package's `import *` would load the module behind a lazy name.
    from asyncio import AbstractEventLoop
    from ssl import SSLContext
    from subprocess import Popen

assert sys.platform != "win32"  # noqa: S101 - makes mypy skip the rest on the other platform

#: The flags with which ``os.open`` neither waits for the writer of a named pipe, nor follows a symbolic link.
OPEN_NO_BLOCK: Final = os.O_NONBLOCK
OPEN_NO_FOLLOW: Final = os.O_NOFOLLOW
#: The largest default for the size of a memory-mapped file. Here, its unused pages take no disk space.
MAPPED_BYTES_MAX: Final = sys.maxsize
#: The signals that ask a process to stop, and those that report a closed terminal.
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
HANGUP_SIGNALS: Final = (signal.SIGHUP,)
#: Whether a closed port takes seconds to refuse a connection, even on loopback.
HAS_SLOW_REFUSALS: Final[bool] = False
#: The error of a write to a pipe whose reader has closed it.
BROKEN_PIPE_ERRNO: Final = errno.EPIPE
#: The options of ``Popen`` that keep Ctrl-C from reaching a child.
OWN_GROUP_OPTIONS: Final[dict[str, Any]] = {"process_group": 0}
#: The highest open-file limit that macOS accepts, although it reports the hard limit as unlimited.
_MACOS_OPEN_FILES_MAX: Final = 10_240
_STATM: Final = Path("/proc/self/statm")

register_at_fork: Final = os.register_at_fork
describe_errno: Final = os.strerror

# --- files ---


def read_ranges(descriptor: int, sizes: Iterable[int], offsets: Iterable[int]) -> list[bytes]:
    """Return parts of a file. Only one thread at a time may use the descriptor."""
    return [*map(os.pread, repeat(descriptor), sizes, offsets)]


def write_at(descriptor: int, data: bytes, offset: int) -> int:
    """Write at ``offset``, and return the number of bytes written. Only one thread at a time may use the descriptor."""
    return os.pwrite(descriptor, data, offset)


def set_lock(descriptor: int, *, is_locked: bool) -> None:
    """Take or release the exclusive lock on a file. Raise ``BlockingIOError`` if it is already held."""
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB if is_locked else fcntl.LOCK_UN)


def replace_path(source: Path, target: Path) -> None:
    """Rename a file, and atomically replace any ``target``."""
    source.replace(target)


def publish_file(draft: Path, target: Path) -> None:
    """Give a closed file the name ``target``, or raise ``FileExistsError``. The name ``draft`` may remain."""
    os.link(draft, target)


def is_alias(_path: Path) -> bool:
    """Return True if the system takes an existing path for a device, or for a file whose name differs in case."""
    return False


def sync_file(descriptor: int) -> None:
    """Flush a file to stable storage, using ``F_FULLFSYNC`` on macOS, where ``fsync`` leaves data in the disk cache."""
    full_fsync = getattr(fcntl, "F_FULLFSYNC", None)
    with suppress(OSError):  # Not every file system supports F_FULLFSYNC.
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


# --- users ---


def get_user_id() -> int:
    """Return the number of the current user."""
    return os.geteuid()


def check_owner(path: Path, status: os.stat_result) -> None:
    """Raise ``PermissionError`` unless ``status`` shows that only the current user can access ``path``."""
    if status.st_uid != os.geteuid():
        raise PermissionError(f"{path} belongs to another user (uid {status.st_uid})")
    if status.st_mode & 0o077:
        raise PermissionError(f"{path} is accessible to other users (mode {stat.S_IMODE(status.st_mode):o})")


def find_state_home() -> Path | None:
    """Return the directory for the state of the user's programs, which may not exist yet, or None without a home."""
    try:
        directory = Path("/", pwd.getpwuid(os.geteuid()).pw_dir, ".local", "state")
    except KeyError:  # A container may run as a user who has no account.
        return None
    nearest = next(path for path in (directory, *directory.parents) if path.exists())
    return directory if nearest.stat().st_uid == os.geteuid() else None  # Root must write into nobody else's home.


def load_key(context: SSLContext, chain: bytes, key: bytes) -> None:
    """Load a short certificate chain and its key. ``ssl`` needs paths, but the key must not be stored."""
    with _open_as_pipe(chain) as chain_path, _open_as_pipe(key) as key_path:
        context.load_cert_chain(chain_path, key_path)


@contextmanager
def _open_as_pipe(content: bytes) -> Iterator[str]:
    reader, writer = os.pipe()
    try:
        with os.fdopen(writer, "wb") as file:
            file.write(content)
        yield f"/dev/fd/{reader}"
    finally:
        os.close(reader)


# --- sockets ---


def allow_rebinding(listener: socket.socket) -> None:
    """Let ``listener`` bind a port that only closed connections still use."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def is_port_closed(host: str, port: int) -> bool:
    """Return True if it is known that nothing listens at an address of this machine. This returns quickly."""
    try:
        family = socket.AF_INET6 if isinstance(ipaddress.ip_address(host), ipaddress.IPv6Address) else socket.AF_INET
        with socket.socket(family) as connection:
            connection.setblocking(False)
            errors = (connection.connect_ex((host, port)), connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    except ValueError, OSError:  # For example, the host is a name.
        return False
    return errno.ECONNREFUSED in errors


# --- processes ---


def read_uptime() -> float:
    """Return a monotonic time in seconds that includes system suspension."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))  # The second is for macOS.


def read_load() -> float:
    """Return the average number of runnable processes in the last minute."""
    return os.getloadavg()[0]


def get_resident_memory_bytes() -> int:
    """Return the current resident memory of this process, or its peak on systems without /proc."""
    try:
        return int(_STATM.read_text(encoding="ascii").split()[1]) * resource.getpagesize()
    except OSError:
        peak_rss = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak_rss if sys.platform == "darwin" else peak_rss * 1024


def get_limit(name: str) -> int:
    """Return a soft limit of this process, such as ``RLIMIT_NOFILE``, or ``sys.maxsize`` if there is none."""
    limit = resource.getrlimit(getattr(resource, name))[0]
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def raise_open_files_limit() -> None:
    """Allow as many open files as possible. The default is only low for compatibility with ``select()``."""
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    soft_limit = _MACOS_OPEN_FILES_MAX if hard_limit == resource.RLIM_INFINITY else hard_limit
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))


def has_display() -> bool:
    """Return True if a browser can open a window."""
    return sys.platform == "darwin" or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


def add_signal_handler(loop: AbstractEventLoop, number: int, callback: Callable[..., object], *args: object) -> None:
    """Run ``callback`` on the event loop of the main thread whenever the signal arrives."""
    loop.add_signal_handler(number, callback, *args)


def watch_pipe(loop: AbstractEventLoop, descriptor: int, read: Callable[[], bool]) -> None:
    """Call ``read`` whenever a pipe has data or is closed, until it returns False."""
    loop.add_reader(descriptor, lambda: read() or loop.remove_reader(descriptor))


def set_paused(child: Popen[bytes], *, is_paused: bool) -> None:
    """Suspend or resume a child."""
    child.send_signal(signal.SIGSTOP if is_paused else signal.SIGCONT)


def request_stop(child: Popen[bytes]) -> None:
    """Ask a child to stop, which it must do both at SIGTERM and at the end of its input."""
    child.terminate()
