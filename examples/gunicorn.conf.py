"""Configures gunicorn, which loads this file from its working directory."""


def post_worker_init(_: object) -> None:
    """Join the cluster. This hook runs after the last fork, with or without --preload."""
    from flask_cache import join

    join()
