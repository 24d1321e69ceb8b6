"""Isolates the members and the maps of an application's test."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager

from gossiper.member.sandbox import Sandbox
from peerkit.settings import ISOLATED_VARIABLE


@contextmanager
def isolated() -> Iterator[None]:
    """Isolate the members that start in this process during the context, as the pytest plugin does for each test.

    Members with the same cluster name form a cluster of their own, with a random name, free loopback ports, no
    ``min_members`` and a gossip interval of 0.1 seconds. Their ``data_dir`` and the ``path`` of their maps are
    temporary. It does not matter when they were created. The end of the context stops them and deletes their files.

    The context sets ``GOSSIPER_ISOLATED=1``. Each program that inherits it is isolated too, in a cluster of its own,
    except for ``gossiper run`` and ``kvstore serve``.

    Raises:
        LifecycleError: A member that is not isolated is running in this process.
    """
    with closing(Sandbox()) as sandbox, sandbox.activate():
        previous = os.environ.get(ISOLATED_VARIABLE)
        os.environ[ISOLATED_VARIABLE] = "1"
        try:
            yield
        finally:
            if previous is None:
                os.environ.pop(ISOLATED_VARIABLE, None)
            else:
                os.environ[ISOLATED_VARIABLE] = previous
