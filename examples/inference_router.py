"""Routes each conversation to one inference server, and skips servers that are hung, draining or down.

Start one or more instances of inference_server.py first. Then run these commands in this directory, in two terminals:

    pip install fastapi uvicorn
    uvicorn inference_router:app --port 8000

    curl -X POST localhost:8000/llama/conversation-7 -H 'content-type: application/json' -d '"Hello"'
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
from fastapi import Body, FastAPI, HTTPException

from gossiper import AsyncGossiper, Channels

gossiper = AsyncGossiper("llm")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with gossiper:
        app.state.channels = Channels(gossiper.credentials)
        yield
        await app.state.channels.close()


app = FastAPI(lifespan=lifespan)


@app.post("/{model}/{conversation}")
async def generate(model: str, conversation: str, prompt: str = Body()) -> Any:
    """Forward a prompt. A conversation always goes to the same server, which has its earlier turns cached."""

    def send(channel: Any, seconds: float) -> Any:
        return channel.unary_unary("/llm.Model/Generate")(prompt.encode(), timeout=seconds)

    for server in gossiper.owners(conversation, 2, where={"model": model}, serving=True):
        try:
            text = await app.state.channels.call(server.member.endpoint, send, timeout_seconds=90)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                continue  # The server has just exited. A prompt changes nothing, so it is safe to try the next one.
            raise HTTPException(502, f"the server failed: {error.code().name}") from None
        return {"text": text.decode(), "server": server.member.endpoint}
    raise HTTPException(503, f"no healthy server is available for {model}")


@app.get("/servers")
async def servers() -> dict[str, str]:
    """Return the status of each server, with the reason if it is not serving."""
    return {
        member.endpoint: "serving" if member.alive and member.serving else member.health_reason or "down"
        for member in gossiper.members()
        if member.get("model")
    }
