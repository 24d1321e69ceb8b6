"""Hides the differences between operating systems. No other package tests the platform.

``posix`` and ``windows`` define the same names. The first documents their purpose, and the second what differs.
"""

import sys

if sys.platform == "win32":
    from peerkit.system.windows import *  # noqa: F403 - mypy checks each use on both platforms
else:
    from peerkit.system.posix import *  # noqa: F403 - as above
