"""Node startup: everything from reading the data directory to creating the gossip engine.

Startup loads the node's identity, opens the listener, asks the cluster what it knows about this node (the shadow round,
see ``gossiper.core.identity.shadow``), persists a new generation, and finally creates the engine.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from gossiper.config import GossipConfig
from gossiper.core.application_states import ApplicationState, parse_replaces
from gossiper.core.endpoints import LOOPBACK, Networks, format_endpoint, parse_endpoint
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.identity.shadow import RETRY_INTERVALS, ShadowConfig, ShadowResult, ShadowRound, build_shadow_ack
from gossiper.core.messages import PROTOCOL_VERSION, GossipDigestAck, GossipDigestSyn, Reply, Request
from gossiper.core.participation import ALONE_INTERVALS, LOCAL_ALONE_INTERVALS
from gossiper.core.versions import Now, next_generation
from gossiper.errors import JoinError, LocalStateError, PeerProtocolError, TransportError
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX
from gossiper.member.persistence import HostIdentity, MemberFiles, decode_saved_peers, restore_departed_members
from gossiper.member.port_scan import PortScan
from gossiper.seeds import ALONE_RELOAD_SECONDS_MAX, ReloadResult, Seeds, compute_backoff_seconds
from gossiper.transport.base import Handler, Transport
from gossiper.version import __version__
from peerkit.logs import get_logger
from peerkit.tls.errors import TlsError

if TYPE_CHECKING:
    from peerkit.tls.credentials import Tls

logger = get_logger(__name__)

#: The maximum number of attempts to contact a seed that routes back to this node. Each retry is immediate and uses a
#: new connection, because the seed may be a service name or a load balancer with other nodes behind it.
SELF_CONTACT_ATTEMPTS_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class StartupResult:
    """The engine and identity of a node that has completed startup."""

    engine: GossipEngine
    host_id: str
    previous_generation: int
    """The highest generation of the node's earlier runs, or 0 for a new node."""
    previous_values: Mapping[str, str]
    """The values that the node published during its previous run, as remembered by its peers."""
    has_run_before: bool
    """True if the data directory or a peer remembers an earlier run of this host id."""


class Startup:
    """Runs the startup sequence of one node."""

    def __init__(
        self,
        config: GossipConfig,
        *,
        files: MemberFiles,
        transport: Transport,
        tls: Tls | None,
        seeds: Seeds,
        clock: Callable[[], Now],
        rng: Random,
    ) -> None:
        self._config = config
        self._files = files
        self._transport = transport
        self._tls = tls
        self._seeds = seeds
        self._clock = clock
        self._rng = rng
        self.contacted_peers: dict[str, None] = {}
        """The endpoints that the shadow round has called, and to which connections may be open."""
        self._skipped_seeds: list[str] = []
        self._shadow: ShadowRound | None = None
        self._progress_event = asyncio.Event()
        """An event that is set when a peer replies, a request arrives or the seeds are reloaded."""
        self._looped_syn_times: set[int] = set()
        """The timestamps of this node's own SYNs that were routed back to it."""

    async def run(self, handler: Handler) -> StartupResult:
        """Start listening with ``handler`` and join the cluster.

        Returns:
            The new engine and the node's identity.

        Raises:
            LocalStateError: The data directory, the port or the credentials cannot be used.
            JoinError: The cluster rejected this node, or no member replied in time.
        """
        identity = await asyncio.to_thread(self._files.load)
        if self._config.host_id is not None:
            identity = replace(identity, host_id=str(uuid.UUID(self._config.host_id)))
        saved_states = await asyncio.to_thread(self._files.load_peers)
        endpoint = self._get_advertised_endpoint(await self._transport.start(handler))
        try:
            if self._tls is not None:
                self._tls.check_node(endpoint, self._config.cluster_name)
        except TlsError as error:
            raise LocalStateError(str(error)) from None
        saved_peers = tuple(peer for peer in decode_saved_peers(saved_states) if peer.endpoint != endpoint)
        known_peers = {peer.endpoint: peer.host_id for peer in saved_peers}
        shadow = self._create_shadow_round(identity, endpoint, known_peers)
        self._shadow = shadow
        verdict = await self._run_shadow_round(shadow)
        now = self._clock()
        generation = _choose_generation(identity, verdict, now, self._files)
        await asyncio.to_thread(self._files.store_generation, generation, identity.host_id)
        engine = GossipEngine(
            replace(
                build_engine_config(self._config, endpoint),
                seeds=self._seeds.seeds,
                known_peers={**shadow.config.known_peers, **verdict.peers},
                reported_peers=verdict.running_peers,
                saved_peers=saved_peers,
                found_members=not verdict.is_alone,
                search_intervals=_choose_search_intervals(self._config, shadow.config),
            ),
            generation=generation,
            values=_build_initial_values(self._config, identity.host_id, endpoint, verdict),
            rng=self._rng,
            now=now,
        )
        engine.schedule.silent_seeds = dict.fromkeys(self._skipped_seeds)
        restore_departed_members(engine, saved_states)
        previous_generation = _find_previous_generation(identity, verdict, generation)
        has_run_before = identity.generation is not None or bool(verdict.host_id_generation)
        return StartupResult(engine, identity.host_id, previous_generation, verdict.previous_values, has_run_before)

    def handle_request(self, request: Request) -> Reply:
        """Return the reply to a request that arrives during startup.

        Raises:
            PeerProtocolError: The request is not a shadow-round SYN from another starting node.
        """
        reply = None
        if self._shadow is not None:
            self._shadow.handle_request(request.sender)
            self._progress_event.set()
            if isinstance(request, GossipDigestSyn):
                if request.sender.endpoint == self._shadow.config.endpoint:
                    self._looped_syn_times.add(request.as_of_ms)
                reply = build_shadow_ack(self._shadow.config, request, self._clock())
        if reply is None:
            raise PeerProtocolError("not_running", "this node is starting")
        return reply

    def _get_advertised_endpoint(self, bound_endpoint: str) -> str:
        if self._config.advertise is None:
            return bound_endpoint
        host, port = parse_endpoint(self._config.advertise)
        return format_endpoint(host, port or parse_endpoint(bound_endpoint)[1])

    def _create_shadow_round(self, identity: HostIdentity, endpoint: str, peers: Mapping[str, str]) -> ShadowRound:
        config = ShadowConfig(
            cluster_name=self._config.cluster_name,
            endpoint=endpoint,
            host_id=identity.host_id,
            interval_seconds=self._config.interval_seconds,
            seeds=(),
            known_peers=peers,
            replace=self._config.replace,
            replace_needs_majority=self._config.replace_needs_majority,
            restarted=identity.generation is not None,
            rejoin=self._config.rejoin,
            failure_detection=self._config.failure_detection,
            timeout_seconds=self._config.join_timeout_seconds,
        )
        return ShadowRound(config, self._clock())

    # -- shadow round ------------------------------------------------------------------------------------------------

    async def _run_shadow_round(self, shadow: ShadowRound) -> ShadowResult:
        """Query the seeds and known peers until the shadow round reaches a verdict."""
        _update_seeds(shadow, await self._seeds.reload())
        shadow.restart_timers(self._clock())
        scan = PortScan(shadow)
        self._skipped_seeds = scan.skipped_seeds
        try:
            async with asyncio.TaskGroup() as tasks:
                pending_tasks = [tasks.create_task(self._reload_seeds(shadow))]
                while (verdict := shadow.decide(self._clock())) is None:
                    for index, (peer, syn) in enumerate(shadow.poll(self._clock())):
                        # Give each SYN a unique timestamp, so that this node can recognize one that loops back to it.
                        unique_syn = replace(syn, as_of_ms=syn.as_of_ms + index)
                        query = partial(self._query_peer, shadow, peer, unique_syn)
                        pending_tasks.append(tasks.create_task(scan.call(peer, query)))
                    self._progress_event.clear()
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(self._config.interval_seconds):
                            await self._progress_event.wait()
                # This node is about to become a member, so reject further shadow requests. Peers will retry.
                self._shadow = None
                # Do not let an unresponsive peer delay startup.
                for task in pending_tasks:
                    task.cancel()
        except* JoinError as errors:
            raise errors.exceptions[0] from None
        if verdict.is_alone:
            unresponsive_peers = ", ".join(shadow.unresponsive_targets)
            level = logging.WARNING if unresponsive_peers else logging.INFO
            suffix = f" without {unresponsive_peers}, which did not reply" if unresponsive_peers else ""
            logger.log(level, "alone endpoint=%s: starting a new cluster%s", shadow.config.endpoint, suffix)
        if verdict.clock_warning:
            logger.warning("%s", verdict.clock_warning)
        return verdict

    async def _reload_seeds(self, shadow: ShadowRound) -> None:
        """Look up the seeds again until a member replies, because a name or file may be missing or out of date."""
        started_at = self._clock().monotonic
        while self._seeds.has_sources and not shadow.has_reply:
            had_errors = bool(shadow.config.seed_errors)
            waited_seconds = 0.0 if had_errors else self._clock().monotonic - started_at
            await asyncio.sleep(min(compute_backoff_seconds(waited_seconds), ALONE_RELOAD_SECONDS_MAX))
            result = await self._seeds.reload()
            if had_errors or result.added or result.removed:
                _update_seeds(shadow, result)
            if had_errors and shadow.config.seeds and not result.errors:
                shadow.restart_timers(self._clock())
            self._progress_event.set()

    async def _query_peer(self, shadow: ShadowRound, peer: str, syn: GossipDigestSyn) -> None:
        local_endpoint = shadow.config.endpoint
        self.contacted_peers[peer] = None
        # Wait until the next retry is due, because a seed replies slowly when a hundred nodes start together.
        timeout_seconds = max(self._config.exchange_timeout_seconds, RETRY_INTERVALS * self._config.interval_seconds)
        try:
            for _ in range(SELF_CONTACT_ATTEMPTS_MAX):
                reply = await self._transport.send(peer, syn, timeout_seconds)
                if syn.as_of_ms not in self._looped_syn_times:
                    break
                self._looped_syn_times.remove(syn.as_of_ms)
                _mark_local_seed(shadow, peer)
            else:
                _exclude_alias(shadow, peer)
                return
        except TransportError as error:
            shadow.handle_failure(peer, error)
            if error.reason == "deadline" and not shadow.has_reply:
                await self._transport.disconnect(peer)  # a host name may resolve to another address by now
        except Exception as error:
            # This is a bug in the transport. Other peers may still be reachable.
            logger.exception("internal_error shadow_round peer=%s", peer)
            shadow.handle_failure(peer, TransportError(repr(error), reason="internal_error"))
        else:
            if isinstance(reply, GossipDigestAck) and reply.sender.endpoint != local_endpoint:
                shadow.handle_ack(peer, reply, self._clock())
            else:
                message = f"another starting node also advertises {local_endpoint}"
                shadow.handle_failure(peer, TransportError(message, reason="own_endpoint", retriable=False))
        finally:
            self._progress_event.set()


def _choose_search_intervals(config: GossipConfig, shadow: ShadowConfig) -> int:
    """Return the number of intervals for which a node that has found no member searches before it leads alone."""
    hosts = {parse_endpoint(peer)[0] for peer in (*shadow.seeds, *shadow.known_peers)}
    if any(seed.startswith(("dns:", "srv:", "file:")) for seed in config.seeds) or hosts - {
        parse_endpoint(shadow.endpoint)[0]
    }:
        return ALONE_INTERVALS
    return LOCAL_ALONE_INTERVALS if hosts else 0


def _update_seeds(shadow: ShadowRound, result: ReloadResult) -> None:
    config = shadow.config
    shadow.config = replace(
        config,
        seeds=tuple(seed for seed in result.seeds if seed != config.endpoint),
        seed_errors=result.errors,
        is_seed=config.is_seed or config.endpoint in result.seeds or not (result.seeds or result.errors),
    )


def _mark_local_seed(shadow: ShadowRound, alias: str) -> None:
    """Mark this node as a seed if ``alias``, one of its own addresses, is in the seed list."""
    shadow.config = replace(shadow.config, is_seed=shadow.config.is_seed or alias in shadow.config.seeds)


def _exclude_alias(shadow: ShadowRound, alias: str) -> None:
    """Remove ``alias``, an address of this node, from the targets of the shadow round."""
    config = shadow.config
    shadow.config = replace(
        config,
        seeds=tuple(seed for seed in config.seeds if seed != alias),
        known_peers={peer: host_id for peer, host_id in config.known_peers.items() if peer != alias},
    )


# -- generations -------------------------------------------------------------------------------------------------------


def _choose_generation(identity: HostIdentity, verdict: ShadowResult, now: Now, files: MemberFiles) -> int:
    """Return a generation that is greater than all of this node's earlier generations.

    A generation in the future is no evidence of a wrong clock, because each start raises it however soon it follows
    the last one. Only a comparison with the clocks of peers is.

    Raises:
        LocalStateError: The generation is so far in the future that peers would reject it.
    """
    generation = next_generation(identity.generation, now.wall, verdict.endpoint_generation)
    if verdict.clock_ahead_seconds is not None:
        ahead_seconds = generation - (now.wall - verdict.clock_ahead_seconds)
        if ahead_seconds > GENERATION_AHEAD_SECONDS_MAX:
            raise LocalStateError(
                f"generation {identity.generation} in {files.directory or 'memory'} was created while the clock was "
                f"wrong: the next generation is {ahead_seconds / 86_400:.1f} days ahead of the other nodes' clocks, "
                "and they accept at most one day; run `gossiper generation reset` on that directory, or wait"
            )
    return generation


def _find_previous_generation(identity: HostIdentity, verdict: ShadowResult, generation: int) -> int:
    """Return the highest generation of this node's earlier runs, or ``generation`` for an explicit replacement."""
    if verdict.is_replacement:
        return generation  # any data that this node has is not the replaced node's data
    if identity.generation is not None:
        return max(identity.generation, verdict.host_id_generation)
    replaced_generations = (peer.generation for peer in parse_replaces(verdict.replaces))
    return max(verdict.endpoint_generation, verdict.host_id_generation, *replaced_generations)


# -- engine configuration ----------------------------------------------------------------------------------------------


def build_engine_config(config: GossipConfig, endpoint: str) -> EngineConfig:
    """Build the engine's configuration from ``config``. The caller adds the seeds and known peers."""
    return EngineConfig(
        cluster_name=config.cluster_name,
        endpoint=endpoint,
        interval_ms=config.interval_ms,
        phi_threshold=config.phi_threshold,
        acceptable_pause_seconds=config.acceptable_pause_seconds,
        failure_detection=config.failure_detection,
        forget_seconds=config.forget_seconds or math.inf,
        min_members=config.min_members,
        quiet_keys=config.quiet_keys,
        allowed_networks=config.allowed_networks or (LOOPBACK if endpoint in Networks(LOOPBACK) else ()),
    )


def _build_initial_values(
    config: GossipConfig, host_id: str, endpoint: str, verdict: ShadowResult
) -> dict[str, str | None]:
    """Return the application states that the node publishes at startup."""
    values: dict[str, str | None] = {
        **dict(config.metadata),
        ApplicationState.DC: config.datacenter,
        ApplicationState.RACK: config.rack,
        ApplicationState.RELEASE_VERSION: __version__,
        ApplicationState.NET_VERSION: str(PROTOCOL_VERSION),
        ApplicationState.HOST_ID: host_id,
        ApplicationState.INTERNAL_ADDRESS_AND_PORT: endpoint,
        ApplicationState.STATUS: config.initial_status,
    }
    if verdict.job_runs is not None:
        values[ApplicationState.JOB_RUNS] = verdict.job_runs
    if verdict.replaces is not None:
        values[ApplicationState.REPLACES] = verdict.replaces
    return values
