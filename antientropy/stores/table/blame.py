"""Decides whether the rows of a failed call are its cause, or the database (rule 3).

The driver's exception cannot tell, because a new ``NOT NULL`` column raises ``IntegrityError`` for every row. A count
of failures cannot either, because one client with bad rows would then make every replica unready.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final

from antientropy.core.hashing import token_of
from antientropy.core.row_index import get_key
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.errors import RowRejectedError, StoreError
from antientropy.stores.table.state import Table, is_found

#: The number of rows that a table must refuse before it counts as failing. A new constraint may forbid some.
_REFUSED_ROWS_MAX: Final = 3
#: A call for one row that fails later than this has run into a timeout, and not into a constraint.
_REFUSAL_SECONDS_MAX: Final = 0.5


class Blame:
    """Tests one table after a failure. The caller holds the write lock."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._last_saved_key, self._probe_count = b"", 0
        self._probe_error = self._copy_error = ""
        self._refused_copies: set[bytes] = set()

    @property
    def outage(self) -> str:
        """The reason why the table takes no rows, or an empty string."""
        return self._probe_error or self._copy_error

    def attempt[Item, Result](self, call: Callable[[Sequence[Item]], Result], items: Sequence[Item]) -> Result:
        """Return ``call(items)``, which is repeated once if it fails although the table works.

        Raises:
            RowRejectedError: The call has failed both before and after a successful :meth:`probe`.
            StoreError: The table does not work.
        """
        with suppress(StoreError):
            return call(items)
        self.probe(lambda: call(items[:1]))
        try:
            return call(items)
        except StoreError as error:
            raise RowRejectedError(str(error)) from error.__cause__

    def probe(self, try_one_row: Callable[[], object] = int) -> None:
        """Raise ``StoreError`` unless the database can grow, and the table takes one of its own rows again."""
        try:
            self._table.database.prepare_write()
            if not self._save_own_row():  # An empty table can only show that it is locked.
                deadline = time.monotonic() + _REFUSAL_SECONDS_MAX
                try:
                    try_one_row()
                except StoreError:
                    if time.monotonic() > deadline:
                        raise
            self._table.database.check_room()
        except StoreError as error:
            self._probe_error = str(error)
            raise
        self._probe_error = ""

    def _save_own_row(self) -> bool:
        """Return True after saving an indexed row again, or False if the table seems to have none."""
        table, errors = self._table, list[StoreError]()
        # During an outage, each probe tries only one row, but another one each time.
        keys = [self._choose_key() for _ in range(1 if self._probe_error else _REFUSED_ROWS_MAX - 1)]
        for key in dict.fromkeys(keys if self._probe_error else [self._last_saved_key, *keys]):
            try:
                if (record := table.index.find(key)) and is_found(found := table.database.get([key]), key, record):
                    table.database.save([found[key][0]])
                    return True
            except StoreError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return False

    def _choose_key(self) -> bytes:
        self._probe_count += 1
        ranges = TokenRange(token_of(b"%d" % self._probe_count), TOKEN_MAX), TokenRange.full()
        return get_key(next(chain.from_iterable(map(self._table.index.iter_range, ranges)), b""))

    def record_refused_copy(self, key: bytes, error: StoreError) -> None:
        """Record that a table which no probe can test has refused a row that another replica has stored."""
        if not self._copy_error:
            self._refused_copies.add(key)
            self._copy_error = str(error) if len(self._refused_copies) >= _REFUSED_ROWS_MAX else ""

    def record_saved(self, key: bytes) -> None:
        """Record that the table has taken the row of ``key``."""
        self._last_saved_key, self._probe_error, self._copy_error, self._refused_copies = key, "", "", set()
