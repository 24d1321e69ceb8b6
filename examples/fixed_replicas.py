"""Replicas that each have all rows. Usage: python fixed_replicas.py NAME LOCAL_ENDPOINT PEER_ENDPOINT..."""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from antientropy import AntiEntropyError, FixedMembership, LmdbRowStore, RepairService


async def main(name: str, local: str, *peers: str) -> None:
    with LmdbRowStore(Path(name)) as store:
        store.put(b"order from " + name.encode(), b"paid", version_min=1)
        async with RepairService({"orders": store}, FixedMembership(local, peers), listen=local) as service:
            while True:
                try:
                    print((await service.run("orders")).message)
                except AntiEntropyError as error:  # For example, the local disk is full.
                    print(error)
                print("rows:", sorted(row.key.decode() for row in store.scan()), flush=True)
                await asyncio.sleep(10)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
