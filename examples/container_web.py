"""Serves feature flags and in-memory counters. This is the web container of deploy/application.yaml.

To try it without containers, run these commands in this directory, in two terminals:

    pip install fastapi uvicorn
    uvicorn container_web:app

    curl -X PATCH localhost:8000/flags --json '{"dark mode": true}'
    curl -X POST localhost:8000/counters/apples
"""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI, HTTPException

from antientropy import AsyncSharedMap
from gossiper import AsyncGossiper, CallError

g = AsyncGossiper("shop")
flags = AsyncSharedMap(g, "flags")  # Without a path, the map lasts as long as any member has it.
counts: Counter[str] = Counter()


@g.handler("count")
async def count_locally(key: str) -> dict[str, Any]:
    counts[key] += 1
    return {"count": counts[key], "owner": g.endpoint}


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with g:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/readyz")
async def check_readiness() -> None:
    if reason := g.not_ready_reason():
        raise HTTPException(503, reason)


@app.get("/flags")
async def read_flags() -> dict[str, Any]:
    return flags.copy()


@app.patch("/flags")
async def write_flags(entries: dict[str, Any]) -> dict[str, Any]:
    await flags.update(entries)  # A real application must authenticate this request.
    return entries


@app.post("/counters/{key}")
async def count(key: str) -> Any:
    try:
        return await g.call_owner(key, "count", key)
    except CallError as error:
        raise HTTPException(503, str(error)) from None
