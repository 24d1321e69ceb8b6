"""The rows that a replica could not send or store during a repair."""

from dataclasses import dataclass, field

from antientropy.limits import KEY_BYTES_MAX, SKIP_REASON_CHARACTERS_MAX, SKIPPED_ROWS_LISTED_MAX


@dataclass(frozen=True, slots=True)
class SkippedRow:
    """The description of one skipped row."""

    token: int
    key: bytes
    reason: str
    """A printable predicate, such as "has 700,000 bytes, more than value_bytes_max (524,288)"."""


@dataclass(slots=True)
class SkippedRows:
    """The tokens of all rows that one replica skipped in one transfer, and descriptions of the first few."""

    tokens: set[int] = field(default_factory=set)
    listed: list[SkippedRow] = field(default_factory=list)

    def add(self, token: int, key: bytes, reason: str) -> None:
        """Record a row. Adding it again, as a retried transfer does, has no effect."""
        self.tokens.add(token)
        if len(self.listed) < SKIPPED_ROWS_LISTED_MAX:
            # The reason may quote an error from the application's store.
            printable_reason = "".join(
                character if character.isprintable() else " " for character in reason[:SKIP_REASON_CHARACTERS_MAX]
            )
            row = SkippedRow(token, key[:KEY_BYTES_MAX], printable_reason)
            if row not in self.listed:
                self.listed.append(row)

    def update(self, other: SkippedRows) -> None:
        """Add all rows of `other`."""
        self.tokens |= other.tokens
        for row in other.listed:
            self.add(row.token, row.key, row.reason)
