"""Matches the names of tables and columns between two databases. This module does no I/O.

An exact match always wins. Otherwise, names match regardless of case, and then also of underscores, provided that the
match is unambiguous.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from gossiper_tools.tablediff.errors import TableRejectedError

_NAME_PART: Final = r'"(?:[^"]|"")+"|`(?:[^`]|``)+`|[^."`]+'
_QUALIFIED_NAME: Final = re.compile(rf"(?:({_NAME_PART})\.)?({_NAME_PART})")


@dataclass(frozen=True, slots=True)
class TableName:
    """The unquoted name of a table and of its schema, exactly as the catalog spells them."""

    schema: str
    name: str

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"


def list_interpretations(text: str) -> list[tuple[str | None, str]]:
    """Return the ``(schema, table)`` pairs that ``text`` can mean: a literal name, then a quoted or qualified one."""
    interpretations: list[tuple[str | None, str]] = [(None, text)]
    if match := _QUALIFIED_NAME.fullmatch(text):
        interpretations.append((match[1] and _unquote(match[1]), _unquote(match[2])))
    return list(dict.fromkeys(interpretations))


def _unquote(part: str) -> str:
    return part[1:-1].replace(2 * part[0], part[0]) if part[0] in '"`' else part


def fold_name(name: str) -> str:
    """Return the form in which ``TrackId`` equals ``track_id``. An underscore at either end often marks a copy."""
    return re.sub(r"(?<=[^_.])_+(?=[^_.])", "", name.casefold())


def find_name(name: str, candidates: Collection[str]) -> str | None:
    """Return the candidate that matches ``name``, or None if there is none.

    Raises:
        TableRejectedError: Several candidates differ from ``name`` only in case and underscores.
    """
    for normalize in (str, str.casefold, fold_name):
        matches = sorted({candidate for candidate in candidates if normalize(candidate) == normalize(name)})
        if len(matches) > 1:
            raise TableRejectedError(
                f"the name {name} is ambiguous: it matches {' and '.join(matches)}; spell it exactly"
            )
        if matches:
            return matches[0]
    return None


def match_names(
    first: Sequence[str], second: Sequence[str], mapping: Mapping[str, str]
) -> list[tuple[str | None, str | None]]:
    """Pair every name with at most one name of the other list, or with None. ``mapping`` takes precedence."""
    pairs = dict(mapping)
    for normalize in (str, str.casefold, fold_name):
        groups: defaultdict[str, tuple[list[str], list[str]]] = defaultdict(lambda: ([], []))
        for side, (names, matched) in enumerate(((first, set(pairs)), (second, set(pairs.values())))):
            for name in names:
                # A third name with the same letters makes the match ambiguous, even if it has a partner.
                if name not in matched or normalize is fold_name:
                    groups[normalize(name)][side].append(name)
        taken = set(pairs.values())
        for left, right in groups.values():
            if len(left) == len(right) == 1 and left[0] not in pairs and right[0] not in taken:
                pairs[left[0]] = right[0]
    matched = set(pairs.values())
    return [*((name, pairs.get(name)) for name in first), *((None, name) for name in second if name not in matched)]
