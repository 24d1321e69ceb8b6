"""A test suite for custom row stores. It requires pytest and hypothesis."""

from __future__ import annotations

from antientropy.testing.store_contract import StoreContract

__all__ = ["StoreContract"]
