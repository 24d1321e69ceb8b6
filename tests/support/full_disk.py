"""Helpers that simulate a full disk with the kernel's file size limit.

Under such a limit, Python 3.11 and early releases of 3.12 and 3.13 write truncated bytecode files (CPython issue
126606). Every later import of the module then fails, even in other tests, so the helpers disable bytecode caching.
"""

from __future__ import annotations

import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager


def build_file_size_limit_prefix(kibibytes: int) -> list[str]:
    """Return a command prefix that limits the file size of a process. :func:`resource.prlimit` can lift the limit."""
    return ["sh", "-c", f'export PYTHONDONTWRITEBYTECODE=1; ulimit -S -f {kibibytes * 2}; exec "$@"', "sh"]


@contextmanager
def limit_file_size(file_bytes: int) -> Iterator[None]:
    """Limit the file size of the current process to `file_bytes` for the duration of the context."""
    previous_limits, previous_dont_write_bytecode = resource.getrlimit(resource.RLIMIT_FSIZE), sys.dont_write_bytecode
    sys.dont_write_bytecode = True
    resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes, previous_limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, previous_limits)
        sys.dont_write_bytecode = previous_dont_write_bytecode
