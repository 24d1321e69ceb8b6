"""Binds a repair engine to a member of a cluster. No other module attaches a repair to a gossiper.

A member has at most one *guest*, because its port can serve only one engine. The guest is a ``RepairService``, the
replicators of that member, or a sharded store. The member starts its guest after its own start, and stops it first.
"""

from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from random import Random
from typing import Final

import grpc.aio

from antientropy.admin import AdminServicer
from antientropy.config import RepairConfig
from antientropy.engine import RepairEngine
from antientropy.errors import ConfigError, RepairRequestError, ServiceStoppedError
from antientropy.index.replica import BaseReplica
from antientropy.pause import INITIAL_PAUSE
from antientropy.placement.departure import Departure, FixedDeparture
from antientropy.placement.membership import Placement
from antientropy.repair.membership import FixedMembership, Membership
from antientropy.repair.metrics import TEXTS
from antientropy.repair.rpc import memory
from antientropy.repair.rpc.transport import (
    ADMIN_SERVICE,
    GrpcPeerTransport,
    PeerTransport,
    Service,
    UnaryHandler,
    register,
)
from antientropy.scanned.application import ApplicationStore
from antientropy.stores.base import RowStore
from gossiper import AsyncGossiper, Gossiper, LifecycleError
from peerkit.rpc.admission import require_ready, require_tls
from peerkit.tls.identity import NODE

ONE_GUEST_MESSAGE: Final = (
    "a gossiper takes one sharded store, one RepairService, or replicators; give the other one a gossiper of its own"
)


def find_guest(gossiper: AsyncGossiper | Gossiper) -> object | None:
    """Return the guest of a member, or None."""
    return next(iter(gossiper.environment.guests), None)


def admit(
    gossiper: AsyncGossiper | Gossiper,
    guest: object,
    run: Callable[[AsyncGossiper], AbstractAsyncContextManager[object]],
    *,
    add_services: Callable[[grpc.aio.Server], None] | None = None,
    claim: Callable[[ExitStack], str | None] | None = None,
    hand_off: Callable[[], Coroutine[None, None, str]] | None = None,
) -> None:
    """Make ``guest`` the guest of a member that has not been started.

    Args:
        gossiper: The member.
        guest: The object that :func:`find_guest` returns from now on.
        run: The context in which the guest runs, from each start of the member to its stop.
        add_services: The function that adds the guest's RPCs to each new server. A guest without it has no engine.
        claim: A blocking step before each start, as in ``Environment.claims``.
        hand_off: A step before the member leaves its cluster, which returns the reason if it must stay.

    Raises:
        ConfigError: The member already has a guest.
    """
    if find_guest(gossiper) is not None:
        raise ConfigError([ONE_GUEST_MESSAGE])
    if add_services is not None:
        gossiper.add_metadata(INITIAL_PAUSE)
        gossiper.add_service(add_services)
    gossiper.attach(run)
    environment = gossiper.environment
    environment.guests.append(guest)
    environment.claims.extend(filter(None, [claim]))
    environment.leave_steps.extend(filter(None, [hand_off]))


def create_transport(gossiper: AsyncGossiper | Gossiper, endpoint: str) -> PeerTransport:
    """Return a transport on the network of a member. In a simulation, its calls come from ``endpoint``."""
    if (network := gossiper.environment.memory_network) is None:
        return GrpcPeerTransport(gossiper.credentials)
    return memory.MemoryPeerTransport(network, endpoint)


class Host:
    """Gives an engine the port, the credentials, the clock, the metrics and the gossip of a member.

    Attributes:
        engine: The engine, whose arguments are those of this class.
        admin: The service through which ``nodetool`` controls the engine.
        handlers: The guest's own services for its peers, which are served like those of the engine.
    """

    def __init__(
        self,
        gossiper: AsyncGossiper | Gossiper,
        stores: Mapping[str, ApplicationStore | RowStore | BaseReplica],
        membership: Membership,
        config: RepairConfig,
        *,
        random: Random | None = None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._gossiper = gossiper
        self.engine: Final = RepairEngine(
            stores,
            membership,
            config,
            cluster_name=gossiper.config.cluster_name,
            random=random,
            clock=clock or gossiper.environment.wall_clock,
            get_credentials=lambda: gossiper.credentials,
            get_host_id=lambda: gossiper.host_id,
            check_member=self._check_member,
        )
        self.admin = AdminServicer(self.engine)
        self.handlers: Final[list[tuple[UnaryHandler, Service]]] = []
        self._has_server = self._resumes_scheduler = False

    def _check_member(self) -> None:
        if not self.engine.is_started:
            raise ServiceStoppedError("the repair service is not running; start its gossiper")
        if not self._gossiper.has_joined:  # A repair would complete as the only replica.
            raise RepairRequestError(f"cannot repair, because {self._gossiper.not_ready_reason()}")

    # --- the steps, for a guest that decides when its engine starts ---

    def open(self, endpoint: str) -> None:
        """Prepare the engine for one start, on the network of the member. Only a simulation uses ``endpoint``."""
        is_simulated = self._gossiper.environment.memory_network is not None
        self.engine.open(create_transport(self._gossiper, endpoint) if is_simulated else None)

    def register(self, server: grpc.aio.Server, is_ready: Callable[[], bool]) -> None:
        """Add the RPCs to the member's server. Those of operators are rejected unless ``is_ready`` returns True."""
        self._has_server = True
        self.engine.register(server)
        for handler, service in self.handlers:
            register(require_tls(server, self._gossiper.credentials, (NODE,)), handler, service)
        self.admin.register(require_ready(server, is_ready))

    def serve(self) -> None:
        """Serve the same RPCs in a simulation, which has no server, or raise ``LifecycleError`` if there is neither."""
        if (network := self._gossiper.environment.memory_network) is not None:
            memory.serve(network, endpoint := self._gossiper.endpoint, self.engine.peer_service)
            for handler, service in (memory.ServicerHandler(self.admin), ADMIN_SERVICE), *self.handlers:
                memory.serve(network, endpoint, handler, service)
        elif not self._has_server:
            raise LifecycleError("repair needs a member with the gRPC transport or a MemoryTransport")

    @asynccontextmanager
    async def share(self, member: AsyncGossiper) -> AsyncIterator[None]:
        """Exchange the operator's pause with the cluster, and publish the engine's metrics, during the block."""
        remove_metrics = member.metrics.add_source(self.engine.metrics.samples, TEXTS)
        try:
            async with self.engine.pause.follow(member):
                yield
        finally:
            remove_metrics()

    # --- all steps, for a guest whose engine runs whenever its member does ---

    def attach(self, guest: object) -> None:
        """Admit ``guest``, start and stop the engine with the member, and hand off the rows before it leaves."""
        self.engine.open(GrpcPeerTransport())  # Each start replaces it. The credentials must not be loaded before then.
        self._departure, hand_off = Departure(self.engine), None
        if isinstance(self.engine.membership, Placement):
            hand_off = self._hand_off
        elif isinstance(self.engine.membership, FixedMembership):
            hand_off = FixedDeparture(self.engine, self._gossiper).hand_off
        admit(self._gossiper, guest, self._run, add_services=self._open_port, hand_off=hand_off)

    def _reopen(self, endpoint: str, seed: str | None) -> None:
        self.engine.random.seed(seed)  # Forked workers must not share the IDs of their scans.
        self.open(endpoint)
        self._departure = Departure(self.engine)

    def _open_port(self, server: grpc.aio.Server) -> None:
        self._reopen("", None)
        self.register(server, lambda: self.engine.is_started)

    async def _hand_off(self) -> str:
        return await self._departure.hand_off()

    @asynccontextmanager
    async def _run(self, member: AsyncGossiper) -> AsyncIterator[None]:
        async with self.share(member):
            if member.environment.memory_network is not None:
                self._reopen(member.endpoint, f"{member.config.random_seed}/{member.endpoint}/{member.generation}")
            self.serve()
            await self.engine.start()
            try:
                if self._resumes_scheduler and self.admin.scheduler is not None:
                    await self.admin.scheduler.start()
                yield
            finally:
                self._resumes_scheduler = await self.admin.stop_scheduler()
                await self.engine.stop()
                await self._departure.stop()
