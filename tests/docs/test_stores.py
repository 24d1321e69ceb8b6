"""Runs the store contract against the store in docs/stores.md."""

from __future__ import annotations

import re
from typing import Any

from pages import read_page

from antientropy.testing import StoreContract

TEXT = read_page("stores.md")
NAMESPACE: dict[str, Any] = {"__name__": __name__}
exec("\n".join(re.findall(r"(?s)```python\n(.*?)```", TEXT)), NAMESPACE)
TestSqliteRowStore = NAMESPACE["TestSqliteRowStore"]


def test_the_number_of_contract_tests_is_current() -> None:
    assert f"as {sum(name.startswith('test_') for name in dir(StoreContract))} tests" in TEXT
