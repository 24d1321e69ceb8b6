"""Keeps in-memory counters in FastAPI workers. Each worker forwards a request to the worker that owns its key.

The counters of a worker are lost when it exits. Run these commands in this directory, in two terminals:

    pip install fastapi uvicorn
    uvicorn fastapi_workers:app --workers 4

    curl -X POST localhost:8000/counters/apples
"""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI, HTTPException

from gossiper import AsyncGossiper, CallError

gossiper = AsyncGossiper("shop")
counts: Counter[str] = Counter()


@gossiper.handler("count")
async def count_locally(key: str) -> dict[str, Any]:
    counts[key] += 1
    return {"count": counts[key], "worker": gossiper.endpoint}


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gossiper:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/members")
async def members() -> dict[str, bool]:
    return {member.endpoint: member.alive for member in gossiper.members()}


@app.post("/counters/{key}")
async def count(key: str) -> Any:
    try:
        return await gossiper.call_owner(key, "count", key)
    except CallError as error:
        raise HTTPException(503, str(error)) from None
