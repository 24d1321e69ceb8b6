"""Routes each conversation to one inference server, and skips servers that are hung, draining or down.

Start one or more instances of inference_server.py first. Then run these commands in this directory, in two terminals:

    pip install fastapi httpx uvicorn
    uvicorn inference_router:app --port 8000

    curl -X POST localhost:8000/llama/conversation-7 -H 'content-type: application/json' -d '"Hello"'
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
from fastapi import Body, FastAPI, HTTPException

from gossiper import AsyncGossiper

gossiper = AsyncGossiper("llm")
client = httpx.AsyncClient(timeout=90)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gossiper:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/{model}/{conversation}")
async def generate(model: str, conversation: str, prompt: str = Body()) -> Any:
    """Forward a prompt. A conversation always goes to the same server, which has its earlier turns cached."""
    for server in gossiper.owners(conversation, 2, where={"model": model}, serving=True):
        try:
            response = await client.post(f"{server.member.get('http')}/generate", json=prompt)
        except httpx.ConnectError:
            continue  # The server has just exited and never saw the request, so it is safe to try the next one.
        return response.json()
    raise HTTPException(503, f"no healthy server is available for {model}")


@app.get("/servers")
async def servers() -> dict[str, str]:
    """Return the status of each server, with the reason if it is not serving."""
    return {
        member.endpoint: "serving" if member.alive and member.serving else member.health_reason or "down"
        for member in gossiper.members()
        if member.get("model")
    }
