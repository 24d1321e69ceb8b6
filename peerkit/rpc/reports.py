"""Converts reports to protobuf messages."""

import dataclasses
from collections.abc import Mapping
from enum import Enum
from typing import Any

from google.protobuf.message import Message


def fill_message[M: Message](message: M, report: object, enum_numbers: Mapping[Any, int]) -> M:
    """Recursively copy the attributes of ``report`` to the fields of the same name in ``message``.

    Args:
        message: The message to fill. A field stays unset if the attribute is None or missing.
        report: The object to copy from, usually a dataclass.
        enum_numbers: The protobuf number of each enum member that may occur in ``report``.

    Returns:
        The same ``message``.

    Raises:
        TypeError: If ``report`` is a dataclass that compares a field which ``message`` does not have.
    """
    if dataclasses.is_dataclass(report):
        names = {field.name for field in dataclasses.fields(report) if field.compare}
        if missing_fields := names.difference(field.name for field in message.DESCRIPTOR.fields):
            raise TypeError(f"{message.DESCRIPTOR.full_name} is missing fields: {', '.join(sorted(missing_fields))}")
    for field in message.DESCRIPTOR.fields:
        value = getattr(report, field.name, None)
        if value is None:
            continue
        target = getattr(message, field.name)
        if isinstance(value, dict):
            target.update(value)
        elif isinstance(value, tuple) and field.message_type is None:
            target.extend(value)
        elif isinstance(value, tuple):
            for part in value:
                fill_message(target.add(), part, enum_numbers)
        elif field.message_type is not None:
            target.SetInParent()
            fill_message(target, value, enum_numbers)
        else:
            setattr(
                message, field.name, enum_numbers[value] if isinstance(value, Enum) and value in enum_numbers else value
            )
    return message
