"""A minimal member, as a program in another language would implement it from the comments of ``gossip.proto``.

It uses only gRPC and stubs of that service. The numbers are those of the duties at the top of that file. It skips 7 and
8, so it keeps no table, computes no checksums and watches no member. gRPC for Python accepts gzip by default (2).
"""

# ruff: noqa: N802 - gRPC finds the methods by their names in the service

import asyncio
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import grpc
from stubs import add_servicer, make_stub

from gossiper.v1 import gossip_pb2 as pb

SERVICE = pb.DESCRIPTOR.services_by_name["GossipService"]
INTERVAL_SECONDS = 1
CALL_SECONDS = 1.5


class ForeignMember:
    """A member at an IPv4 ``endpoint``. It uses the certificates in the directory ``tls``, or plaintext."""

    def __init__(self, cluster_name: str, endpoint: str, tls: Path | None = None) -> None:
        generation = int(time.time()) - INTERVAL_SECONDS  # The first heartbeat is then 1.
        self.sender = pb.Sender(cluster_name=cluster_name, protocol_version=3, endpoint=endpoint, generation=generation)
        self.host_id = str(uuid.uuid4())
        self._pems = [(tls / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")] if tls else []
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def heartbeat(self) -> int:
        return int((time.time() - self.sender.generation) / INTERVAL_SECONDS)

    # -- 1. certificates or plaintext ---------------------------------------------------------------------------------

    @asynccontextmanager
    async def run(self, seed: str) -> AsyncIterator[None]:
        """Serve requests and join through ``seed``, until the context is left."""
        server = grpc.aio.server()
        add_servicer(SERVICE, self, server)
        if self._pems:
            ca, key, certificate = self._pems
            credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
            server.add_secure_port(self.sender.endpoint, credentials)
        else:
            server.add_insecure_port(self.sender.endpoint)
        await server.start()
        self._tasks.add(asyncio.create_task(self._publish(seed)))
        try:
            yield
        finally:
            await server.stop(None)
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    @asynccontextmanager
    async def _connect(self, endpoint: str) -> AsyncIterator[Any]:
        """Yield a stub on a new connection. A call that fails leaves the context without an error."""
        options = [("grpc.use_local_subchannel_pool", 1)]
        if self._pems:
            channel = grpc.aio.secure_channel(endpoint, grpc.ssl_channel_credentials(*self._pems), options)
        else:
            channel = grpc.aio.insecure_channel(endpoint, options)
        async with channel:
            with suppress(grpc.aio.AioRpcError):
                yield make_stub(SERVICE, channel)

    # -- 3. the required keys -----------------------------------------------------------------------------------------

    async def _publish(self, seed: str) -> None:
        host, port = self.sender.endpoint.split(":")
        while True:
            digests = pb.GossipDigests(
                generations=[self.sender.generation],
                ipv4_addresses=[int(IPv4Address(host))],
                ports=[int(port)],
                states_versions=[-1 - 16],  # The short form of version 16, which is the first of tick 1.
                heartbeat_offsets=[self.heartbeat],  # The heartbeat, minus that tick, plus 1.
            )
            states = pb.EndpointStates(
                digests=digests,
                intervals_ms=[1000 * INTERVAL_SECONDS],
                value_counts=[2],
                keys=["STATUS", "HOST_ID"],
                values=["NORMAL", self.host_id],
                key_indexes=[0, 1],
            )
            async with self._connect(seed) as stub:
                await stub.Deliver(pb.GossipDigestAck2(sender=self.sender, states=states), timeout=CALL_SECONDS)
            await asyncio.sleep(5 * INTERVAL_SECONDS)

    # -- 4. probes and heartbeats -------------------------------------------------------------------------------------

    async def Echo(self, request: pb.EchoRequest, context: object) -> pb.EchoReply:
        return pb.EchoReply(sender=self.sender, heartbeat=self.heartbeat)

    async def Watch(self, request: pb.WatchRequest, context: object) -> AsyncIterator[pb.Heartbeat]:
        yield pb.Heartbeat(sender=self.sender, heartbeat=self.heartbeat)
        for _ in range(request.count):
            await asyncio.sleep(INTERVAL_SECONDS)
            yield pb.Heartbeat(sender=self.sender, heartbeat=self.heartbeat)

    # -- 5. votes -----------------------------------------------------------------------------------------------------

    async def IndirectEcho(self, request: pb.IndirectEchoRequest, context: object) -> pb.Receipt:
        for target in request.targets:
            task = asyncio.create_task(self.vote(request.sender.endpoint, target))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return pb.Receipt()

    async def vote(self, requester: str, target: pb.SilentMember) -> None:
        """Probe ``target``, and report the outcome to ``requester``."""
        reply = await self._probe(target.endpoint, target.generation)
        async with self._connect(requester) as stub:
            if reply is not None and reply.sender.generation == target.generation:
                ack = pb.IndirectEchoAck(
                    sender=self.sender,
                    endpoint=target.endpoint,
                    generation=target.generation,
                    heartbeat=reply.heartbeat,
                )
                await stub.ConfirmEcho(ack, timeout=CALL_SECONDS)
            else:
                await stub.Suspect(pb.Suspicion(sender=self.sender, suspects=[target]), timeout=CALL_SECONDS)

    async def _probe(self, endpoint: str, generation: int = 0) -> pb.EchoReply | None:
        async with self._connect(endpoint) as stub:
            return await stub.Echo(pb.EchoRequest(sender=self.sender, generation=generation), timeout=CALL_SECONDS)
        return None

    # -- 6. opinions --------------------------------------------------------------------------------------------------

    async def GetView(self, request: pb.ViewRequest, context: object) -> pb.ViewReply:
        if not request.endpoint:
            return pb.ViewReply(sender=self.sender)
        liveness = "down" if await self._probe(request.endpoint) is None else "alive"
        return pb.ViewReply(sender=self.sender, opinion=pb.Opinion(liveness=liveness))

    # -- in place of 7 and 8 ------------------------------------------------------------------------------------------

    async def Exchange(self, request: pb.GossipDigestSyn, context: object) -> pb.GossipDigestAck:
        return pb.GossipDigestAck(sender=self.sender, as_of_ms=int(1000 * time.time()))

    async def _acknowledge(self, request: object, context: object) -> pb.Receipt:
        return pb.Receipt()

    Deliver = Spread = Depart = Remove = ConfirmEcho = Suspect = _acknowledge
