"""Parses protobuf messages from untrusted peers with a bound on memory use.

An empty nested message takes 2 bytes on the wire but about 100 in memory, so 4 MB can expand to 200 MB. Empty strings
and small integers expand too. The fields of a large message are therefore counted before it is parsed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

#: The maximum number of fields in one message. This allows the digests of over 100,000 endpoints, and takes 15 MB.
FIELDS_MAX: Final = 1 << 17
#: A packed list of numbers counts as one extra field per this many bytes, because each byte may expand to eight.
_PACKED_BYTES_PER_FIELD: Final = 16
#: The size below which a message is parsed without counting its fields, each of which takes two bytes or more.
_FIELD_COUNT_THRESHOLD_BYTES: Final = 2 * FIELDS_MAX
#: A list of any other type can be sent in the packed encoding.
_UNPACKED_TYPES: Final = (FieldDescriptor.CPPTYPE_STRING, FieldDescriptor.CPPTYPE_MESSAGE)

_M = TypeVar("_M", bound=Message)


def parse(message_type: type[_M], data: bytes) -> _M:
    """Return ``data`` parsed as a message of type ``message_type``.

    Raises:
        DecodeError: If ``data`` is not a valid message of that type, or has too many fields.
    """
    if len(data) >= _FIELD_COUNT_THRESHOLD_BYTES and count_fields(message_type.DESCRIPTOR, data) > FIELDS_MAX:
        raise DecodeError(f"the message has more than {FIELDS_MAX} fields")
    return message_type.FromString(data)


def get_request_parser(method: Any) -> Callable[[bytes], Any]:
    """Return the request deserializer for a gRPC method. Protobuf requests get the field limit of :func:`parse`."""
    message_type = getattr(method.request_deserializer, "__self__", None)
    return partial(parse, message_type) if isinstance(message_type, type) else method.request_deserializer or bytes


def count_fields(descriptor: Any, data: bytes) -> int:
    """Return the number of known and unknown fields in ``data``.

    The count includes the fields of nested messages that can themselves contain lists or messages. Counting stops at
    ``FIELDS_MAX`` or at the first corrupt field, so the run time is bounded.
    """
    count = 0
    pending_messages = [(descriptor, 0, len(data))]
    try:
        while pending_messages and count <= FIELDS_MAX:
            message_type, offset, end = pending_messages.pop()
            nested_types, packed_tags = _classify_tags(message_type)
            while offset < end and count <= FIELDS_MAX:
                tag, offset = _read_varint(data, offset)
                count += 1
                wire_type = tag & 7
                if wire_type == 2:
                    size, offset = _read_varint(data, offset)
                    size = max(0, min(size, end - offset))
                    if tag in nested_types and size:
                        pending_messages.append((nested_types[tag], offset, offset + size))
                    elif tag in packed_tags:
                        count += size // _PACKED_BYTES_PER_FIELD
                    offset += size
                elif wire_type == 0:
                    _, offset = _read_varint(data, offset)
                else:
                    offset += {1: 8, 5: 4}.get(wire_type, 0)
    except IndexError:
        pass  # The message is truncated or corrupt, which the parser will report.
    return count


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Decode the varint at ``offset``, and return its value and the offset that follows it."""
    byte = data[offset]
    if byte < 128:
        return byte, offset + 1
    value = byte & 127
    for shift in range(7, 70, 7):
        offset += 1
        byte = data[offset]
        value |= (byte & 127) << shift
        if byte < 128:
            return value, offset + 1
    raise IndexError("varint is longer than 10 bytes")


@cache
def _classify_tags(descriptor: Any) -> tuple[dict[int, Descriptor], set[int]]:
    """Return the field tags that :func:`count_fields` must treat specially.

    Returns:
        A mapping from tag to message type for the nested messages to scan, and the tags of packed repeated fields.
    """
    fields = {field.number << 3 | 2: field for field in descriptor.fields}
    nested_types = {tag: field.message_type for tag, field in fields.items() if field.message_type is not None}
    packed_tags = {tag for tag, field in fields.items() if is_repeated(field) and field.cpp_type not in _UNPACKED_TYPES}
    return {
        tag: message_type for tag, message_type in nested_types.items() if _has_nested_or_repeated_fields(message_type)
    }, packed_tags


def _has_nested_or_repeated_fields(descriptor: Any) -> bool:
    return any(field.message_type is not None or is_repeated(field) for field in descriptor.fields)


def is_repeated(field: Any) -> bool:
    """Return True if ``field`` is a list. Old protobuf versions have only ``label``, which new ones have removed."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED)
