"""Compares what the code reads and writes with the frozen samples in ``tests/data/formats``."""

import difflib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from pages import ROOT

from antientropy import Row

SAMPLES = ROOT / "tests" / "data" / "formats"
ADVICE = (
    "A released format must not change, or a rolling upgrade or a rollback breaks. Put new data in a new protobuf "
    "field, gossip key or file. See 'Stay compatible with the last release' in CONTRIBUTING.md."
)

A, B = "127.0.0.1:7000", "127.0.0.2:7000"
HOST_A, HOST_B = "6f9619ff-8b86-4d01-b42d-00cf4fc964ff", "0b5e1c52-7d0a-4c3e-9f41-2a6d8e7b3c10"
GENERATION = 1_700_000_000
VERSION = GENERATION * 10**6
#: A text, a binary value and a tombstone, in token order.
ROWS = sorted(
    [
        Row(b"city", VERSION + 1, "Zürich".encode()),
        Row(b"\xff\0", VERSION + 300, b"\0\xfe"),
        Row(b"old", VERSION + 70_000, b"", deleted=True),
    ],
    key=lambda row: row.token,
)


@contextmanager
def check_text(name: str, written: str) -> Iterator[str]:
    """Provide the sample ``name`` to a block that reads it, and then check that it equals ``written``.

    The block shows that an upgrade works, and the comparison shows that a rollback does.
    """
    path, text = SAMPLES / f"{name}.txt", written.removesuffix("\n")
    assert path.exists(), f"if this is a new format, create {path} with this content:\n{text}"
    sample = path.read_text("utf-8").removesuffix("\n")
    try:
        yield sample
        changes = difflib.unified_diff(sample.splitlines(), text.splitlines(), path.name, "written now", lineterm="")
        assert text == sample, "\n".join(["the code no longer writes the sample:", *changes])
    except Exception as error:
        error.add_note(ADVICE)
        raise


@contextmanager
def check_values(name: str, written: Mapping[str, object]) -> Iterator[dict[str, str]]:
    """Apply :func:`check_text` to a sample with one name and one value per line."""
    with check_text(name, "\n".join(f"{key} {value}".rstrip() for key, value in written.items())) as sample:
        yield {key: value for key, _, value in (line.partition(" ") for line in sample.splitlines())}


@contextmanager
def check_bytes(name: str, written: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    """Apply :func:`check_values` to binary values, which the sample has in hexadecimal."""
    with check_values(name, {key: data.hex() for key, data in written.items()}) as sample:
        yield {key: bytes.fromhex(text) for key, text in sample.items()}
