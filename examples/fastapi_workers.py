"""Keeps in-memory counters in FastAPI workers. Each worker forwards a request to the worker that owns its key.

The counters of a worker are lost when it exits. Run these commands in this directory, in two terminals:

    pip install fastapi httpx uvicorn
    uvicorn fastapi_workers:app --workers 4

    curl -X POST localhost:8000/counters/apples
"""

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import uvicorn
from fastapi import FastAPI, HTTPException

from gossiper import AsyncGossiper

gossiper = AsyncGossiper("shop")
counts: Counter[str] = Counter()
client = httpx.AsyncClient(timeout=5)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gossiper:
        # The workers share one public HTTP port, so each also opens a private port for forwarded requests.
        with socket.create_server((gossiper.config.listen.rpartition(":")[0], 0)) as private_socket:
            server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None))
            server_task = asyncio.create_task(server.serve([private_socket]))
            url = f"http://{gossiper.endpoint.rpartition(':')[0]}:{private_socket.getsockname()[1]}"
            await gossiper.publish({"role": "counter", "http": url})
            yield
            server.should_exit = True
            await server_task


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
        return await count_locally(key)
    try:
        return (await client.post(f"{owner.member.get('http')}/own/{key}")).json()
    except httpx.TransportError:
        raise HTTPException(503, "the worker that owns this key has just exited; try again") from None


@app.post("/own/{key}")
async def count_locally(key: str) -> dict[str, Any]:
    counts[key] += 1
    return {"count": counts[key], "worker": gossiper.endpoint}
