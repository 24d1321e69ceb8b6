"""Runs commands in a network namespace that has nothing but loopback."""

from __future__ import annotations

import shutil
import subprocess
from typing import Final

import pytest

_PREFIX: Final = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def require_isolation() -> list[str]:
    """Return the prefix that gives a command its own namespace, or skip the test if this machine cannot do that."""
    if not shutil.which("unshare") or subprocess.run([*_PREFIX, "true"], check=False).returncode:
        pytest.skip("this test needs unshare, ip and network namespaces")
    return list(_PREFIX)
