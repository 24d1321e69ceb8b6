"""Isolates the members and the maps of an application's test."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

from gossiper.member.sandbox import Sandbox


@contextmanager
def isolated() -> Iterator[None]:
    """Isolate the members that start in this process during the context, as the pytest plugin does for each test.

    Members with the same cluster name form a cluster of their own, with a random name, free loopback ports, no
    ``min_members`` and a gossip interval of 0.1 seconds. Their ``data_dir`` and the ``path`` of their maps are
    temporary. It does not matter when they were created. The end of the context stops them and deletes their files.

    Raises:
        LifecycleError: A member that is not isolated is running in this process.
    """
    with closing(Sandbox()) as sandbox, sandbox.activate():
        yield
