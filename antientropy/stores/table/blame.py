"""Decides whether the rows of a failed call are its cause, or the database (rule 3).

The driver's exception cannot tell, because a new ``NOT NULL`` column raises ``IntegrityError`` for every row. A count
of failures cannot either, because one client with bad rows would then make every replica unready.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from antientropy.core.hashing import token_of
from antientropy.core.row_index import get_key
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.errors import RowRejectedError, StoreError
from antientropy.stores.table.state import Table, is_found

#: The number of rows that a table must refuse before it counts as failing. A new constraint may forbid some.
REFUSED_ROWS_MAX: Final = 3
#: A call for one row that fails later than this has run into a timeout, and not into a constraint.
_REFUSAL_SECONDS_MAX: Final = 0.5


class Blame:
    """Tests one table after a failure. The caller holds the write lock."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._probe_key, self._choice_count = b"", 0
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

    def probe(self, try_one_row: Callable[[], object] = lambda: None) -> None:
        """Raise ``StoreError`` unless the database can grow, and the table takes one of its own rows again."""
        try:
            self._table.database.prepare_write()
            if not self.save_own_row():  # An empty table can only show that it is locked.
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

    def save_own_row(self) -> bool:
        """Return True after saving an indexed row again, or False if the table seems to have none.

        A new trigger could change that row. Each member therefore keeps to one row of its own choice, and to its copy.

        Raises:
            StoreError: The table has refused several rows, or one during an outage.
        """
        table, errors = self._table, list[StoreError]()
        # The last row that was saved has passed any new constraint, which may forbid most of the old rows.
        candidates = dict.fromkeys([self._probe_key, *self.choose_keys(), table.last_saved_key])
        keys, self._probe_key = [*filter(table.index.find, candidates)], b""
        if self._probe_error:  # During an outage, each row may wait for a timeout.
            del keys[1:-1]
        for key in keys:
            try:
                found = {key: table.rescued[key]} if key in table.rescued else table.database.get([key])
                if is_found(found, key, table.index.find(key)):
                    table.database.save([found[key][0]])
                    table.rescued[key], self._probe_key = found[key], key
                    table.review([key])
                    return True
            except StoreError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return False

    def choose_keys(self) -> list[bytes]:
        """Return a few indexed keys, which vary between calls and between databases."""
        self._choice_count += 1
        token = token_of(f"{self._table.database.store_id} {self._choice_count}".encode())
        ranges = TokenRange(token, TOKEN_MAX), TokenRange(0, token)
        return [*map(get_key, islice(chain.from_iterable(map(self._table.index.iter_range, ranges)), REFUSED_ROWS_MAX))]

    def record_refused_copies(self, keys: Iterable[bytes], problem: str) -> None:
        """Record that a table which no probe can test has refused rows that other replicas have stored."""
        if not self._copy_error:
            self._refused_copies.update(keys)
            self._copy_error = problem if len(self._refused_copies) >= REFUSED_ROWS_MAX else ""

    def forget_refused_copies(self) -> None:
        """Record that the table has a row that it lacked."""
        self._copy_error, self._refused_copies = "", set()

    def record_saved(self, key: bytes) -> None:
        """Record that the table has taken the new row of ``key``."""
        self._table.last_saved_key, self._probe_error = key, ""
        self.forget_refused_copies()
