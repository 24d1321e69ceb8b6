"""Runs one member as a process: ``member.py gossiper|kinship BLOCK_SECONDS SECRET_FILE LISTEN [SEED]``.

It imports the library, reports "ready", and starts when its standard input is closed. If ``SECRET_FILE`` is empty,
gossiper uses plaintext.

Whenever a member comes up or goes down, including this one, it prints a line with the Unix time, the observer, "up" or
"down", and the member's endpoint. SIGUSR1 blocks the event loop in ``time.sleep``, and SIGUSR2 in a pure Python loop.
SIGALRM makes a member of gossiper publish a new ``LOAD``.
"""

import asyncio
import importlib
import logging
import os
import random
import signal
import sys
import time

LIBRARY, BLOCK_SECONDS, SECRET_FILE, LISTEN, *SEEDS = sys.argv[1:]
#: The modules that gossiper would import on first use, during the start.
LATE_IMPORTS = ("gossiper.member.gossiper", "gossiper.transport.grpc")
LATE_SECRET_IMPORTS = (
    "cryptography.x509",
    "cryptography.hazmat.primitives.kdf.hkdf",
    "cryptography.hazmat.primitives.serialization",
    "cryptography.hazmat.backends.openssl",
)


def report(status: str, endpoint: str) -> None:
    os.write(1, f"{time.time()} {LISTEN} {status} {endpoint}\n".encode())


def wait_for_start() -> None:
    report("ready", "-")
    os.read(0, 1)


def block_in_sleep(*_: object) -> None:
    time.sleep(float(BLOCK_SECONDS))


def block_in_python(*_: object) -> None:
    deadline = time.monotonic() + float(BLOCK_SECONDS)
    while time.monotonic() < deadline:
        sum(number * number for number in range(1000))


async def run_gossiper() -> None:
    library = importlib.import_module("gossiper")
    for module in (*LATE_IMPORTS, *(LATE_SECRET_IMPORTS if SECRET_FILE else ())):
        importlib.import_module(module)
    wait_for_start()
    credentials = {"secret_file": SECRET_FILE} if SECRET_FILE else {"plaintext": True}
    config = library.GossipConfig(cluster_name="benchmark", listen=LISTEN, seeds=tuple(SEEDS), **credentials)
    async with library.AsyncGossiper(config) as member, asyncio.TaskGroup() as group:

        def publish_load() -> None:
            group.create_task(member.publish({"LOAD": f"{random.uniform(1e9, 9e11):.1f}"}))

        asyncio.get_running_loop().add_signal_handler(signal.SIGALRM, publish_load)
        report("up", LISTEN)
        async for event in member.events():  # The first events describe the members that are already alive.
            if isinstance(event, library.EndpointAlive):
                report("up", event.endpoint)
            elif isinstance(event, library.EndpointDead):
                report("down", event.endpoint)


async def run_kinship() -> None:
    library = importlib.import_module("kinship")
    wait_for_start()
    config = library.Config.lan(
        name=LISTEN,
        bind=LISTEN,
        seeds=SEEDS,
        keys=[bytes(32)],
        max_inbound_streams_per_ip=64,  # All connections in the benchmark come from one address.
    )
    async with library.Cluster(config) as cluster:
        events = cluster.events()
        for member in cluster.members():
            report("up", member.name)
        async for event in events:
            if isinstance(event, library.MemberJoined):
                report("up", event.member.name)
            elif isinstance(event, library.MemberDead | library.MemberLeft):
                report("down", event.member.name)


logging.basicConfig(format="%(created).3f %(levelname)s %(name)s %(message)s")
signal.signal(signal.SIGUSR1, block_in_sleep)
signal.signal(signal.SIGUSR2, block_in_python)
asyncio.run({"gossiper": run_gossiper, "kinship": run_kinship}[LIBRARY]())
