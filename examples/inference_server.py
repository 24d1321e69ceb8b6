"""Runs an inference server that publishes its model, URL and health for inference_router.py.

Start each server in this directory, with its own port:

    pip install fastapi uvicorn
    GOSSIPER_METADATA=model=llama,http=http://127.0.0.1:8001 uvicorn inference_server:app --port 8001
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import Body, FastAPI

from gossiper import AsyncGossiper

gossiper = AsyncGossiper("llm")
SLOW_SECONDS = 60


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gossiper:
        yield


app = FastAPI(lifespan=lifespan)


def run_model(prompt: str) -> str:
    """Generate a response. Replace this function with a call to your model."""
    time.sleep(0.01)
    return prompt.upper()


@app.post("/generate")
async def generate(prompt: str = Body()) -> dict[str, str]:
    task = asyncio.create_task(asyncio.to_thread(run_model, prompt))
    if not (await asyncio.wait([task], timeout=SLOW_SECONDS))[0]:
        gossiper.set_health(serving=False, reason="the model is hung")
        await task
        gossiper.set_health(serving=True)
    return {"text": await task, "server": gossiper.endpoint}


@app.post("/drain")
async def drain() -> None:
    """Stop routers from sending new requests. Call this a few seconds before you stop the server."""
    gossiper.set_health(serving=False, reason="draining")
