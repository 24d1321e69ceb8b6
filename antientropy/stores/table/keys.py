"""Learns from real writes which keys the key column keeps apart. A trigger would publish a row that was only a test.

Two spellings of a key have different owners, so no member can tell that both have been written. A sharded table that
ignores a difference therefore takes only keys without it, unless it has others or receives copies of them.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final
from unicodedata import normalize

from antientropy.core.fields import decode_field, encode_field
from antientropy.core.row_index import get_key
from antientropy.core.tokens import TokenRange
from antientropy.errors import RowRejectedError
from antientropy.stores.table.state import Table
from peerkit.logs import get_logger

logger = get_logger(__name__)

TYPE_ADVICE: Final = "declare it as TEXT in SQLite and PostgreSQL, or with COLLATE utf8mb4_0900_bin in MySQL"
#: The differences that a collation or a trigger may ignore, each with a function that removes it from a key.
_FOLDS: Final[Mapping[str, Callable[[str], str]]] = {
    "case": lambda name: name.encode().lower().decode(),  # SQLite ignores it only in ASCII.
    "case outside ASCII": lambda name: name if name.isascii() else re.sub("[^\0-\x7f]+", lambda m: m[0].lower(), name),
    "accents": lambda name: normalize("NFC", re.sub("[\u0300-\u036f]", "", normalize("NFD", name))),
    "trailing blanks": lambda name: name.rstrip(" "),
    "leading blanks": lambda name: name.lstrip(" "),
}
_MAY_FOLD: Final = re.compile(rb"\xffs(?: |.*(?:[A-Z\x80-\xff]| \Z))", re.DOTALL)


def _list_names(keys: Iterable[bytes]) -> Iterator[str]:
    """Yield those of the encoded ``keys`` that are text, and may have one of the differences."""
    return (name for name in map(decode_field, filter(_MAY_FOLD.match, keys)) if isinstance(name, str))


class KeyColumn:
    """The lengths and the spellings that one table is known to keep. Only a sharded table rejects a spelling."""

    def __init__(self, table: Table, *, is_sharded: bool) -> None:
        self._table, self._is_sharded = table, is_sharded
        self._characters_max = self._bytes_max = 0
        self._is_rejected: dict[str, bool] = {}
        """Whether keys with a difference of ``_FOLDS`` are rejected. An untested difference has no entry."""

    def list_variants(self, keys: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the other keys under which the table may store ``keys``, by shortening or folding them."""
        folds = [fold for difference, fold in _FOLDS.items() if difference not in self._is_rejected]
        for key in keys:
            if isinstance(name := decode_field(key), int):
                continue
            if len(name) > self._characters_max or len(key) > self._bytes_max:
                # A column of bytes may cut off more characters than any key has lost so far.
                first = self._characters_max if name.isascii() else self._characters_max // 4
                yield from (encode_field(name[:end]) for end in range(max(1, first), len(name)))
            if isinstance(name, str):
                spellings = [name]
                for fold in folds:
                    if fold(name) != name:
                        spellings += [*map(fold, spellings)]
                yield from map(encode_field, spellings[1:])

    def check_spellings(self, keys: Collection[bytes], *, is_copy: bool, is_saved: bool) -> None:
        """Raise ``RowRejectedError`` for a new key whose spelling is ignored, which only a saved key can show."""
        if not (names := [*_list_names(keys)]):
            return
        for difference, fold in _FOLDS.items():
            is_known = difference in self._is_rejected
            unfolded = (name for name in names if fold(name) != name)
            if not self._is_rejected.get(difference, is_saved) or not (name := next(unfolded, "")):
                continue
            if not is_known and encode_field(name) not in self._table.database.get([encode_field(fold(name))]):
                self._is_rejected[difference] = False
                continue
            problem = f"the key's column ignores {difference}, so {name!r:.200} could share a row with another key"
            stored = _list_names(map(get_key, self._table.index.iter_range(TokenRange.full())))
            if self._is_sharded and not is_copy and (is_known or all(fold(each) == each for each in stored)):
                self._is_rejected[difference] = True
                raise RowRejectedError(f"{problem}; {TYPE_ADVICE}")
            self._is_rejected[difference] = False
            logger.warning("%s; %s", problem, TYPE_ADVICE)

    def record_saved(self, key: bytes) -> None:
        """Record that the table has kept ``key``, and therefore keeps keys of its length."""
        if not isinstance(name := decode_field(key), int):
            self._characters_max = max(self._characters_max, len(name))
            self._bytes_max = max(self._bytes_max, len(key))
