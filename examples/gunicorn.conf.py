"""Configures gunicorn, which loads this file from its working directory."""

import importlib
from typing import Any

graceful_timeout = 30  # Do not shorten this default. A Replicator can need 20 seconds to hand over its rows.


def post_worker_init(worker: Any) -> None:
    """Start the module's member `g` after the fork, so that its jobs need not wait for the first request."""
    module = importlib.import_module(worker.app.app_uri.partition(":")[0])
    module.g.start()
