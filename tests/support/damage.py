"""Damage to the data file of an LMDB store, as a faulty disk would cause it."""

import re
from pathlib import Path


def damage_store(directory: Path, intact: bytes, damaged: bytes) -> None:
    """Overwrite each occurrence of `intact` in the data file of a store, which may be open."""
    assert len(damaged) == len(intact)
    with (directory / "data.mdb").open("r+b", buffering=0) as file:
        offsets = [match.start() for match in re.finditer(re.escape(intact), file.read())]
        assert offsets, f"the store does not contain {intact!r}"
        # Writing the whole file back would undo a concurrent commit, and LMDB would show an older, intact snapshot.
        for offset in offsets:
            file.seek(offset)
            file.write(damaged)
