"""Runs an inference server that publishes its model and health for inference_router.py.

Routers call it on its gossip port, which accepts only the holders of the cluster's credentials. Start each server with:

    GOSSIPER_METADATA=model=llama python inference_server.py

SIGUSR1 stops the routers from sending new requests. Send it a few seconds before you stop the server. Windows has no
such signal.
"""

import asyncio
import signal
import time

import grpc

from gossiper import AsyncGossiper

gossiper = AsyncGossiper("llm")
SLOW_SECONDS = 60


def run_model(prompt: str) -> str:
    """Generate a response. Replace this function with a call to your model."""
    time.sleep(0.01)
    return prompt.upper()


async def generate(prompt: bytes, _context: object) -> bytes:
    task = asyncio.create_task(asyncio.to_thread(run_model, prompt.decode()))
    if not (await asyncio.wait([task], timeout=SLOW_SECONDS))[0]:
        gossiper.set_health(serving=False, reason="the model is hung")
        # The router's deadline cancels this handler, so the recovery must be reported without it.
        task.add_done_callback(lambda _: gossiper.set_health(serving=True))
    return (await asyncio.shield(task)).encode()


async def main() -> None:
    service = grpc.method_handlers_generic_handler(
        "llm.Model", {"Generate": grpc.unary_unary_rpc_method_handler(generate)}
    )
    gossiper.add_service(lambda server: server.add_generic_rpc_handlers([service]))
    await gossiper.start()
    loop = asyncio.get_running_loop()
    if hasattr(signal, "SIGUSR1"):
        loop.add_signal_handler(signal.SIGUSR1, lambda: gossiper.set_health(serving=False, reason="draining"))
    print("serving at", gossiper.endpoint, flush=True)
    await gossiper.run_until_signal()


if __name__ == "__main__":
    asyncio.run(main())
