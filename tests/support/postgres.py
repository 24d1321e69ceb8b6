"""Runs a temporary PostgreSQL server that listens only on a private Unix socket."""

import os
import pwd
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from skips import find_program

_WAIT_SECONDS = 60


@contextmanager
def run_postgres() -> Iterator[str]:
    """Start a server, and yield its URL for SQLAlchemy."""
    programs = Path(find_program("postgres")).resolve().parent
    # The directories of pytest are closed to other users, and can be too long for the path of a socket.
    with tempfile.TemporaryDirectory(prefix="postgres-", dir="/tmp") as directory:
        options: dict[str, Any] = {"cwd": directory, "env": {"LC_ALL": "C"}}
        if os.geteuid() == 0:  # PostgreSQL does not run as root.
            user = pwd.getpwnam("nobody")
            os.chown(directory, user.pw_uid, user.pw_gid)
            options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        initialize = [f"{programs}/initdb", "--no-sync", "--auth=trust", "--username=postgres", "-E", "UTF8", "data"]
        subprocess.run(initialize, check=True, timeout=_WAIT_SECONDS, **options)
        serve = [f"{programs}/postgres", "-D", "data", "-k", directory, "--listen_addresses=", "--fsync=off"]
        probe = [f"{programs}/pg_isready", "--quiet", "--host", directory, "--username=postgres"]
        with subprocess.Popen(serve, **options) as server:
            try:
                deadline = time.monotonic() + _WAIT_SECONDS
                while subprocess.run(probe, check=False, **options).returncode:
                    assert server.poll() is None, "PostgreSQL has exited"
                    assert time.monotonic() < deadline, "PostgreSQL accepts no connection"
                    time.sleep(0.1)
                yield f"postgresql+psycopg://postgres@/postgres?host={directory}&port=5432"
            finally:
                server.send_signal(signal.SIGQUIT)
