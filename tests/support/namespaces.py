"""Runs commands in namespaces that have no network but loopback, or a read-only file system."""

import shutil
import socket
import subprocess
from pathlib import Path
from typing import Final

import pytest

_PREFIX: Final = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
_READ_ONLY_SCRIPT: Final = """
set -e
mount --bind "$0" "$0"
for path in / /tmp /var/tmp /dev/shm "$PWD" "$HOME" "$TMPDIR" "$XDG_STATE_HOME"; do
    if [ -w "$path" ]; then
        mount -o remount,bind,ro "$(findmnt --noheadings --first-only --output TARGET --target "$path")"
    fi
    test ! -w "$path"
done
unset COVERAGE_PROCESS_START COVERAGE_PROCESS_CONFIG  # The measurements could not be saved.
exec "$@"
"""


def require_isolation() -> list[str]:
    """Return the prefix that gives a command its own namespace, or skip the test if this machine cannot do that."""
    if not shutil.which("unshare") or subprocess.run([*_PREFIX, "true"], check=False).returncode:
        pytest.skip("this test needs unshare, ip and network namespaces")
    return list(_PREFIX)


def require_loopback_network() -> None:
    """Skip the test if 127.0.0.1 is the only IPv4 loopback address, as on macOS."""
    try:
        socket.create_server(("127.0.0.2", 0)).close()
    except OSError:
        pytest.skip("this test needs several loopback addresses, which only Linux has by default")


def require_read_only(directory: Path) -> list[str]:
    """Return the prefix that lets a command write only to ``directory``, or skip the test if that is impossible."""
    prefix = ["unshare", "--map-root-user", "--mount", "sh", "-c", _READ_ONLY_SCRIPT, str(directory)]
    if not shutil.which("unshare") or subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("this test needs unshare, findmnt and mount namespaces")
    return prefix
