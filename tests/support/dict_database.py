"""An application's database in dicts, for an ``ApplicationRowStore``. A test may replace its methods at any time."""

from copy import deepcopy
from typing import Any

from antientropy import ApplicationRowStore


class DictDatabase:
    def __init__(self) -> None:
        self.rows: dict[Any, tuple[Any, int, Any]] = {}
        self.system_table: dict[str, str] = {}
        self.scan_count = 0

    def open(self, **options: Any) -> ApplicationRowStore:
        def forward(name: str) -> Any:
            return lambda *arguments: getattr(self, name)(*arguments)  # noqa: PLW0108 - the method may change

        functions = map(forward, ("scan", "get", "save", "drop"))
        return ApplicationRowStore(*functions, system_table=self.system_table, **options)

    def read(self) -> dict[Any, Any]:
        return {key: value for key, _, value in self.rows.values() if value is not None}

    def edit(self, key: Any, value: Any = "edited") -> None:
        self.rows[key] = key, self.rows[key][1], value

    def back_up(self) -> DictDatabase:
        return deepcopy(self)

    def scan(self) -> list[Any]:
        self.scan_count += 1
        return list(self.rows.values())

    def get(self, keys: list[Any]) -> list[Any]:
        return list(filter(None, map(self.rows.get, keys)))

    def save(self, rows: list[Any]) -> None:
        self.rows.update({row[0]: row for row in rows})

    def drop(self, rows: list[Any]) -> None:
        for key, _, _ in rows:
            self.rows.pop(key, None)
