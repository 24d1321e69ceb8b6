"""Rows of a table as the repair service moves them. No I/O."""

from __future__ import annotations

import json
from dataclasses import dataclass

from antientropy.core.rows import Row
from antientropy.errors import RowRefusedError
from antientropy.stores.base import check_row
from antientropy.tables.conflicts import version_of
from antientropy.tables.difference import RowText


@dataclass(frozen=True, slots=True)
class RowFormat:
    """Both key and value are JSON: the values by the names of their columns, as texts of the database."""

    table: str
    names: tuple[str, ...]
    """Of the columns, the key first."""
    key_length: int

    def row(self, texts: RowText, changed: str | None) -> Row:
        """A row of these texts that was changed then.

        Raises:
            RowRefusedError: it is too long.
            TableRefusedError: ``changed`` is no time.
        """
        key, value = (
            json.dumps(dict(zip(names, values, strict=True)), ensure_ascii=False, sort_keys=True).encode()
            for names, values in (
                (self.names[: self.key_length], texts[: self.key_length]),
                (self.names[self.key_length :], texts[self.key_length :]),
            )
        )
        row = Row(key, version_of(changed), value)
        try:
            check_row(row)
        except RowRefusedError as error:
            raise RowRefusedError(
                f"{self.table}, {key.decode()[:100]}: {error}; name the columns that are to be repaired, without long"
                " ones"
            ) from error
        return row

    def texts(self, row: Row) -> RowText:
        """The texts of a row that another copy sent.

        Raises:
            RowRefusedError: it is of a table with other columns, or broken.
        """
        check_row(row)
        try:
            parts = json.loads(row.key), json.loads(row.value or b"0")
        except ValueError:
            parts = None, None
        for part, names in zip(parts, (self.names[: self.key_length], self.names[self.key_length :]), strict=True):
            if (
                not isinstance(part, dict)
                or part.keys() != set(names)
                or not all(value is None or isinstance(value, str) for value in part.values())
            ):
                raise RowRefusedError(
                    f"{self.table}: a row of another copy does not fit; its columns must be the same in all copies:"
                    f" {', '.join(self.names)}"
                )
        content = parts[0] | parts[1]
        return tuple(content[name] for name in self.names)
