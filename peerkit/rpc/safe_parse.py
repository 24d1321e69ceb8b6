"""Parsing protobuf messages of strangers.

An empty message inside of a message takes 2 bytes on the wire and some 100 in memory: 4 MB become 200 MB. Empty texts
and small numbers grow, too. So the parts of a message are counted before anything is parsed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

#: Parts of one message: digests of 100,000 endpoints, and some more. They take 15 MB.
PARTS_MAX: Final = 1 << 17
#: A list of numbers is one more part for so many of its bytes: each byte may become eight.
_LIST_BYTES_PER_PART: Final = 16
#: Shorter ones are not worth counting.
_COUNTED_BYTES_MIN: Final = 64 * 1024

_M = TypeVar("_M", bound=Message)


def parse(kind: type[_M], data: bytes) -> _M:
    """The message in ``data``.

    Raises:
        DecodeError: it is none of this kind, or has too many parts.
    """
    if len(data) >= _COUNTED_BYTES_MIN and count_parts(kind.DESCRIPTOR, data) > PARTS_MAX:
        raise DecodeError(f"more than {PARTS_MAX} parts in one message")
    return kind.FromString(data)


def parser_of(method: Any) -> Callable[[bytes], Any]:
    """What makes the requests of a gRPC method from bytes, as :func:`parse` does."""
    kind = getattr(method.request_deserializer, "__self__", None)
    return partial(parse, kind) if isinstance(kind, type) else method.request_deserializer or bytes


def count_parts(descriptor: Any, data: bytes) -> int:
    """How many fields ``data`` has, known or not, with those of messages inside that may hold lists or messages.

    It stops counting after ``PARTS_MAX``, or at a damaged one. So it never takes long.
    """
    count = 0
    waiting = [(descriptor, 0, len(data))]
    try:
        while waiting and count <= PARTS_MAX:
            kind, at, end = waiting.pop()
            inner, lists = _tags_of(kind)
            while at < end and count <= PARTS_MAX:
                tag, at = _varint(data, at)
                count += 1
                wire_type = tag & 7
                if wire_type == 2:
                    size, at = _varint(data, at)
                    size = max(0, min(size, end - at))
                    if tag in inner and size:
                        waiting.append((inner[tag], at, at + size))
                    elif tag in lists:
                        count += size // _LIST_BYTES_PER_PART
                    at += size
                elif wire_type == 0:
                    _, at = _varint(data, at)
                else:
                    at += {1: 8, 5: 4}.get(wire_type, 0)
    except IndexError:
        pass  # cut off: the parser says so
    return count


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """A number, and where it ends."""
    byte = data[at]
    if byte < 128:
        return byte, at + 1
    value = byte & 127
    for shift in range(7, 70, 7):
        at += 1
        byte = data[at]
        value |= (byte & 127) << shift
        if byte < 128:
            return value, at + 1
    raise IndexError("a number of more than ten bytes")


@cache
def _tags_of(descriptor: Any) -> tuple[dict[int, Descriptor], set[int]]:
    """The tags of messages that have to be looked into, with their types; and those of lists of numbers."""
    fields = {field.number << 3 | 2: field for field in descriptor.fields}
    inner = {tag: field.message_type for tag, field in fields.items() if field.message_type is not None}
    lists = {tag for tag, field in fields.items() if field.is_packed}
    return {tag: kind for tag, kind in inner.items() if _can_grow(kind)}, lists


def _can_grow(descriptor: Any) -> bool:
    return any(field.message_type is not None or field.is_repeated for field in descriptor.fields)
