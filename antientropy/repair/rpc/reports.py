"""Converts the options and reports of a repair to the messages of ``admin.proto``."""

from enum import Enum
from typing import Final

from google.protobuf.message import Message

from antientropy.core.modes import RepairMode
from antientropy.repair.models import RepairState, UpdateKind
from antientropy.v1 import admin_pb2 as pb
from peerkit.rpc.reports import fill_message

ENUM_NUMBERS: Final[dict[Enum, int]] = {
    **{mode: pb.RepairMode.Value(f"REPAIR_MODE_{mode.name}") for mode in RepairMode},
    **{state: pb.RepairState.Value(f"REPAIR_STATE_{state.name}") for state in RepairState},
    **{kind: pb.UpdateKind.Value(f"UPDATE_KIND_{kind.name}") for kind in UpdateKind},
}


def encode_report[MessageT: Message](message: MessageT, report: object) -> MessageT:
    """Copy the fields of ``report`` into ``message`` by name, skipping None values, and return ``message``."""
    return fill_message(message, report, ENUM_NUMBERS)
