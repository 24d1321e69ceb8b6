"""The ``antientropy.v1.MapAdminService``, through which ``nodetool`` reads and writes the maps of one member."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from heapq import nsmallest
from typing import Any, Final

import grpc

from antientropy.errors import MapError
from antientropy.map.replication import MapReplicator
from antientropy.map.table import MutableValue
from antientropy.v1 import admin_pb2 as pb
from antientropy.v1.admin_pb2_grpc import MapAdminServiceServicer
from gossiper import NotRunningError
from peerkit.values import decode_value, encode_value

#: The number of keys in one response. They fit even if JSON must escape every character.
_LISTED_KEYS_MAX: Final = 300


class MapAdmin(MapAdminServiceServicer):
    """Serves the maps that ``find_map`` returns by name. The member's server authorizes the callers."""

    def __init__(self, find_map: Callable[[str], MapReplicator | None]) -> None:
        self._find_map = find_map

    async def ListKeys(self, request: pb.ListKeysRequest, context: Any) -> pb.ListKeysResponse:  # noqa: N802 - generated name, as all below
        """Return the next page of keys."""
        async with self._use_map(request.map, context) as replicator:
            keys = list(replicator.table.values.copy())
            if request.after_key:
                after_key = decode_value(request.after_key)
                keys = [key for key in keys if key > after_key]
            return pb.ListKeysResponse(keys=map(encode_value, nsmallest(_LISTED_KEYS_MAX, keys)))

    async def GetEntry(self, request: pb.GetEntryRequest, context: Any) -> pb.GetEntryResponse:  # noqa: N802
        """Return the value of a key."""
        async with self._use_map(request.map, context) as replicator:
            value = replicator.table.values[decode_value(request.key)]
            return pb.GetEntryResponse(value=encode_value(value.copy() if isinstance(value, MutableValue) else value))

    async def WriteEntry(self, request: pb.WriteEntryRequest, context: Any) -> pb.WriteEntryResponse:  # noqa: N802
        """Set or delete an entry."""
        async with self._use_map(request.map, context) as replicator:
            key = decode_value(request.key)
            if request.value:
                await replicator.write({key: decode_value(request.value)})
            else:
                await replicator.write({}, [key])
            return pb.WriteEntryResponse()

    @asynccontextmanager
    async def _use_map(self, name: str, context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[MapReplicator]:
        """Provide the map ``name``, and translate its errors into status codes."""
        replicator = self._find_map(name)
        if replicator is None or not replicator.is_serving:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"it does not have the map {name[:64]!r} open")
        # An operator would take a part of the map for all of it.
        if not replicator.has_caught_up:
            await context.abort(grpc.StatusCode.UNAVAILABLE, f"it has not copied the map {name!r} yet")
        try:
            yield replicator
        except KeyError as error:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"the map {name!r} has no key {error!s:.500}")
        except (TypeError, ValueError) as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except (MapError, NotRunningError) as error:
            await context.abort(grpc.StatusCode.ABORTED, str(error))
