"""Reads the keys and values that a user's members publish, from a file with one ``KEY=VALUE`` per line."""

import codecs
from pathlib import Path
from typing import Final

#: Far more than a member can publish, even in UTF-16 and with comments.
FILE_BYTES_MAX: Final = 1024 * 1024


def read_metadata(path: Path) -> dict[str, str]:
    """Return the keys and values in ``path``, without blank lines, comments and the blanks around each part.

    Raises:
        ValueError: If the file cannot be read, has no entry, or has an invalid line.
    """
    metadata: dict[str, str] = {}
    for number, line in enumerate(_read_text(path).replace("\r\n", "\n").replace("\r", "\n").split("\n"), 1):
        key, separator, value = map(str.strip, line.partition("="))
        if key.startswith("#") or not line.strip():
            continue
        if not (key and separator):
            raise ValueError(f"line {number} must be KEY=VALUE, got {line[:40]!r}")
        if key in metadata:
            raise ValueError(f"line {number} repeats the key {key!r}")
        metadata[key] = value
    if not metadata:
        raise ValueError("the file has no line of the form KEY=VALUE")
    return metadata


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"cannot read the file: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"the file must have at most {FILE_BYTES_MAX:,} bytes")
    # Windows PowerShell writes UTF-16.
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        return data.decode(encoding)
    except UnicodeDecodeError:
        raise ValueError("the file is not valid text; save it as UTF-8") from None
