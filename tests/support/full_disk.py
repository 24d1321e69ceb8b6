"""Helpers that simulate a full disk with the kernel's file size limit."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager


def build_file_size_limit_prefix(kibibytes: int) -> list[str]:
    """Return a command prefix that limits the file size of a process. :func:`resource.prlimit` can lift the limit."""
    return ["sh", "-c", f'ulimit -S -f {kibibytes * 2}; exec "$@"', "sh"]


@contextmanager
def limit_file_size(file_bytes: int) -> Iterator[None]:
    """Limit the file size of the current process to `file_bytes` for the duration of the context."""
    previous_limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes, previous_limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, previous_limits)
