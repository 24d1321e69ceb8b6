"""Keeps in-memory counters in FastAPI workers. Each worker forwards a request to the worker that owns its key.

The counters of a worker are lost when it exits. Run these commands in this directory, in two terminals:

    pip install fastapi uvicorn
    uvicorn fastapi_workers:app --workers 4

    curl -X POST localhost:8000/counters/apples
"""

import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
from fastapi import FastAPI, HTTPException

from antientropy import Channels
from gossiper import AsyncGossiper

gossiper = AsyncGossiper("shop", metadata={"role": "counter"})
# Workers call each other on their gossip ports, which accept only the holders of the cluster's credentials.
channels = Channels(gossiper.credentials)
counts: Counter[bytes] = Counter()


async def count_locally(key: bytes, _context: object = None) -> bytes:
    counts[key] += 1
    return json.dumps({"count": counts[key], "worker": gossiper.endpoint}).encode()


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    service = grpc.method_handlers_generic_handler(
        "shop.Counters", {"Count": grpc.unary_unary_rpc_method_handler(count_locally)}
    )
    gossiper.add_service(lambda server: server.add_generic_rpc_handlers([service]))
    async with gossiper:
        yield
        await channels.close()


app = FastAPI(lifespan=lifespan)


@app.get("/members")
async def members() -> dict[str, bool]:
    return {member.endpoint: member.alive for member in gossiper.members()}


@app.post("/counters/{key}")
async def count(key: str) -> Any:
    owner = gossiper.owner(key, where={"role": "counter"})
    if owner is None:
        raise HTTPException(503, "the workers have not discovered each other yet")
    if owner.is_local:
        return json.loads(await count_locally(key.encode()))

    def send(channel: Any, seconds: float) -> Any:
        return channel.unary_unary("/shop.Counters/Count")(key.encode(), timeout=seconds)

    try:
        return json.loads(await channels.call(owner.member.endpoint, send, timeout_seconds=5))
    except grpc.aio.AioRpcError as error:
        raise HTTPException(503, f"the worker that owns this key did not reply: {error.code().name}") from None
