"""A test suite for custom row stores. It requires pytest and hypothesis."""

from __future__ import annotations

import pytest

# pytest shows the compared values only for the modules that it rewrites, and a module must be registered before import.
pytest.register_assert_rewrite("antientropy.testing.store_contract")

from antientropy.testing.store_contract import StoreContract  # noqa: E402

__all__ = ["StoreContract"]
