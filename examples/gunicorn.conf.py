"""Configures gunicorn, which loads this file from its working directory."""

import importlib
from typing import Any


def post_worker_init(worker: Any) -> None:
    """Start the member `g` of the application's module. This runs after the last fork, with or without --preload."""
    importlib.import_module(worker.app.app_uri.partition(":")[0]).g.start()
