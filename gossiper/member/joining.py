"""Joining: from the files of a node to an engine that may gossip.

In this order: read who the node was; listen; ask the cluster what it knows of this node (the shadow round, whose rules
are in ``gossiper.core.identity.shadow``); put a new generation on disk; make the engine.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from random import Random
from typing import TYPE_CHECKING, Final

from gossiper.config import GossipConfig
from gossiper.core.application_states import ApplicationState, Status, replaced_in
from gossiper.core.endpoints import LOOPBACK, Networks, format_endpoint, parse_endpoint
from gossiper.core.engine import CAPABILITIES, CAPABILITIES_PLAIN, EngineConfig, GossipEngine
from gossiper.core.failure_detector import NormalModel
from gossiper.core.identity.shadow import REPEAT_INTERVALS, ShadowConfig, ShadowRound, Verdict, answer_while_in_shadow
from gossiper.core.liveness.monitors import MonitorPolicy
from gossiper.core.messages import PROTOCOL_VERSION, GossipDigestAck, GossipDigestSyn, Reply, Request, Signatures
from gossiper.core.versions import Now, next_generation
from gossiper.errors import JoinError, LocalStateError, PeerProtocolError, TransportError
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX
from gossiper.member.persistence import Identity, MemberFiles, refuse_gone, saved_peers
from gossiper.seeds import RELOAD_INTERVAL_SECONDS_MIN, ReloadResult, Seeds
from gossiper.transport.base import Handler, Transport
from peerkit.logs import get_logger

if TYPE_CHECKING:
    from peerkit.tls.credentials import Tls

logger = get_logger(__name__)

#: A seed that leads back to this node is asked again at once, so many times in all, over new connections: it may be a
#: service name or a load balancer with others behind it.
ASKED_AGAIN_MAX: Final = 8
#: A generation this far ahead of the clock means that the clock went back.
CLOCK_BEHIND_SECONDS_WARN: Final = 5


@dataclass(frozen=True, slots=True)
class Joined:
    """A node that may gossip."""

    engine: GossipEngine
    host_id: str
    generation_before: int
    """The greatest generation of its earlier runs; 0: it is new."""
    values_before: Mapping[str, str]
    """The values that it published in its last run, as its peers remember them."""


class Joining:
    """The start of one node."""

    def __init__(
        self,
        config: GossipConfig,
        *,
        files: MemberFiles,
        transport: Transport,
        seeds: Seeds,
        clock: Callable[[], Now],
        rng: Random,
    ) -> None:
        self._config = config
        self._files = files
        self._transport = transport
        self._seeds = seeds
        self._clock = clock
        self._rng = rng
        self._shadow: ShadowRound | None = None
        self._news = asyncio.Event()
        """Set when a peer has answered, or the seeds were read again."""
        self._own_questions: set[int] = set()
        """Times of SYNs that came in under the own endpoint: a peer that is this node under another name sends them."""

    async def run(self, handler: Handler) -> Joined:
        """Listen with ``handler``, and join.

        Raises:
            LocalStateError: the files or the port cannot be used.
            JoinError: the cluster does not take this node, or no member answered in time.
        """
        identity = await asyncio.to_thread(self._files.load)
        if self._config.host_id is not None:
            identity = replace(identity, host_id=str(uuid.UUID(self._config.host_id)))
        tls = self._config.credentials()
        signatures = None if tls is None else _signatures(tls)
        if tls is not None:
            identity = _certified(identity, tls, self._config)
        remembered = await asyncio.to_thread(self._files.load_peers)
        endpoint = self._advertised(await self._transport.start(handler))
        if tls is not None and parse_endpoint(endpoint)[0] not in tls.identity.hosts:
            raise LocalStateError(
                f"other nodes reach this one at {endpoint}, and the certificate in {tls.directory} is for "
                f"{', '.join(tls.identity.hosts) or 'no host'}: make one for this host with `gossiper tls node`"
            )
        saved = tuple(peer for peer in saved_peers(remembered) if peer.endpoint != endpoint)
        known_peers = {peer.endpoint: peer.host_id for peer in saved}
        shadow = self._new_shadow_round(identity, endpoint, known_peers, signatures)
        self._shadow = shadow
        verdict = await self._ask_cluster(shadow)
        now = self._clock()
        generation = _next_generation(identity, verdict, now, self._files)
        await asyncio.to_thread(self._files.store_generation, generation, identity.host_id)
        engine = GossipEngine(
            replace(
                engine_config(self._config, endpoint),
                seeds=self._seeds.seeds,
                known_peers={**shadow.config.known_peers, **verdict.peers},
                saved_peers=saved,
                signatures=signatures,
            ),
            generation=generation,
            values=_first_values(self._config, identity.host_id, endpoint, verdict),
            rng=self._rng,
            now=now,
        )
        refuse_gone(engine, remembered)
        before = _generation_before(identity, verdict, generation)
        return Joined(engine, identity.host_id, before, verdict.values_seen)

    def answer(self, request: Request) -> Reply:
        """Answer a peer while this node is no member yet.

        Raises:
            PeerProtocolError: the peer is not starting, too.
        """
        answer = None
        if self._shadow is not None:
            self._shadow.called_by(request.sender)
            self._news.set()
            if isinstance(request, GossipDigestSyn):
                if request.sender.endpoint == self._shadow.config.endpoint:
                    self._own_questions.add(request.as_of_ms)
                answer = answer_while_in_shadow(self._shadow.config, request, self._clock())
        if answer is None:
            raise PeerProtocolError("not_running", "this node is starting")
        return answer

    def _advertised(self, bound: str) -> str:
        if self._config.advertise is None:
            return bound
        host, port = parse_endpoint(self._config.advertise)
        return format_endpoint(host, port or parse_endpoint(bound)[1])

    def _new_shadow_round(
        self, identity: Identity, endpoint: str, peers: Mapping[str, str], signatures: Signatures | None
    ) -> ShadowRound:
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
            timeout_seconds=self._config.join_timeout_seconds,
            signatures=signatures,
        )
        return ShadowRound(config, self._clock())

    # -- the shadow round --------------------------------------------------------------------------------------------

    async def _ask_cluster(self, shadow: ShadowRound) -> Verdict:
        """Ask seeds and known peers until there is a verdict."""
        _take_seeds(shadow, await self._seeds.reload())
        shadow.begin_again(self._clock())
        try:
            async with asyncio.TaskGroup() as tasks:
                running = [tasks.create_task(self._reload_failed_seeds(shadow))]
                while (verdict := shadow.verdict(self._clock())) is None:
                    for number, (peer, syn) in enumerate(shadow.poll(self._clock())):
                        # Each SYN has a time of its own, so that this node knows one that comes back to it.
                        own = replace(syn, as_of_ms=syn.as_of_ms + number)
                        running.append(tasks.create_task(self._ask(shadow, peer, own)))
                    self._news.clear()
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(self._config.interval_seconds):
                            await self._news.wait()
                # Whoever asks this node from now on has to ask again: soon it will be a member.
                self._shadow = None
                # A peer that hangs does not hold up the start.
                for task in running:
                    task.cancel()
        except* JoinError as refused:
            raise refused.exceptions[0] from None
        if verdict.alone:
            silent = ", ".join(shadow.silent)
            level = logging.WARNING if silent else logging.INFO
            without = f", without {silent}, which did not answer" if silent else ""
            logger.log(level, "alone endpoint=%s: it begins a cluster%s", shadow.config.endpoint, without)
        if verdict.clock_warning:
            logger.warning("%s", verdict.clock_warning)
        return verdict

    async def _reload_failed_seeds(self, shadow: ShadowRound) -> None:
        while shadow.config.seed_faults:
            await asyncio.sleep(RELOAD_INTERVAL_SECONDS_MIN)
            _take_seeds(shadow, await self._seeds.reload())
            if shadow.config.seeds and not shadow.config.seed_faults:
                shadow.begin_again(self._clock())
            self._news.set()

    async def _ask(self, shadow: ShadowRound, peer: str, syn: GossipDigestSyn) -> None:
        own = shadow.config.endpoint
        # Until it is asked again: the seed of a hundred nodes that start together takes a while.
        timeout_seconds = max(self._config.exchange_timeout_seconds, REPEAT_INTERVALS * self._config.interval_seconds)
        try:
            for _ in range(ASKED_AGAIN_MAX):
                reply = await self._transport.send(peer, syn, timeout_seconds)
                if syn.as_of_ms not in self._own_questions:
                    break
                self._own_questions.remove(syn.as_of_ms)
                _note_own_seed(shadow, peer)
            else:
                _leave_out(shadow, peer)
                return
        except TransportError as error:
            shadow.failed(peer, error)
        except Exception as error:
            # A defect of the transport; other peers may still be reached.
            logger.exception("internal_error shadow_round peer=%s", peer)
            shadow.failed(peer, TransportError(repr(error), reason="internal_error"))
        else:
            if isinstance(reply, GossipDigestAck) and reply.sender.endpoint != own:
                shadow.answered(peer, reply, self._clock())
            else:
                text = f"another node that is starting advertises {own}, too"
                shadow.failed(peer, TransportError(text, reason="own_endpoint", retriable=False))
        finally:
            self._news.set()


def _take_seeds(shadow: ShadowRound, result: ReloadResult) -> None:
    config = shadow.config
    shadow.config = replace(
        config,
        seeds=tuple(seed for seed in result.seeds if seed != config.endpoint),
        seed_faults=result.faults,
        is_seed=config.is_seed or config.endpoint in result.seeds or not (result.seeds or result.faults),
    )


def _note_own_seed(shadow: ShadowRound, alias: str) -> None:
    """A seed leads to this node: it may begin a cluster."""
    shadow.config = replace(shadow.config, is_seed=shadow.config.is_seed or alias in shadow.config.seeds)


def _leave_out(shadow: ShadowRound, alias: str) -> None:
    """Ask no more at ``alias``, which only leads to this node, until it is a member."""
    config = shadow.config
    shadow.config = replace(
        config,
        seeds=tuple(seed for seed in config.seeds if seed != alias),
        known_peers={peer: host_id for peer, host_id in config.known_peers.items() if peer != alias},
    )


def _certified(identity: Identity, tls: Tls, config: GossipConfig) -> Identity:
    """The identity as the certificate proves it.

    Raises:
        LocalStateError: it is the certificate of somebody else.
    """
    owner = tls.identity
    if (owner.cluster, owner.role) != (config.cluster_name, "node"):
        raise LocalStateError(
            f"this is a node of cluster {config.cluster_name!r}, and {tls.directory} has the certificate of {owner}: "
            "make one with `gossiper tls node`"
        )
    is_new = config.host_id is None and identity.generation is None
    if not is_new and identity.host_id != owner.name:
        raise LocalStateError(
            f"this node is {identity.host_id}, and the certificate in {tls.directory} is for {owner.name}: "
            f"make one with `gossiper tls node --host-id {identity.host_id}`"
        )
    return replace(identity, host_id=owner.name)


def _signatures(tls: Tls) -> Signatures:
    """The signatures of members with certificates.

    Raises:
        LocalStateError: others would not believe this node, or a package is missing.
    """
    try:
        from gossiper.wire.signatures import StateSignatures  # noqa: PLC0415 - needs an extra
        from peerkit.tls.signatures import SignatureError  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise LocalStateError(str(error)) from None
    try:
        return StateSignatures(tls)
    except SignatureError as error:
        raise LocalStateError(f"others would not believe what this node signs with {tls.directory}: {error}") from None


# -- the generation ----------------------------------------------------------------------------------------------------


def _next_generation(identity: Identity, verdict: Verdict, now: Now, files: MemberFiles) -> int:
    """A generation greater than all before.

    Raises:
        LocalStateError: peers would refuse it.
    """
    generation = next_generation(identity.generation, now.wall, verdict.own_generation_seen)
    if verdict.clock_ahead_seconds is not None:
        ahead_seconds = generation - (now.wall - verdict.clock_ahead_seconds)
        if ahead_seconds > GENERATION_AHEAD_SECONDS_MAX:
            raise LocalStateError(
                f"generation {identity.generation} in {files.directory or 'memory'} was taken while the clock was "
                f"wrong: the next one is {ahead_seconds / 86_400:.1f} days ahead of the clocks of the other nodes, and "
                "they refuse more than a day. Run `gossiper generation reset` on that directory, or wait"
            )
    behind_seconds = generation - int(now.wall)
    if behind_seconds > 0:
        # A restart within the same second is no sign of a wrong clock.
        level = logging.WARNING if behind_seconds > CLOCK_BEHIND_SECONDS_WARN else logging.INFO
        logger.log(level, "clock_behind generation=%d seconds=%d: an earlier one is ahead", generation, behind_seconds)
    return generation


def _generation_before(identity: Identity, verdict: Verdict, generation: int) -> int:
    """The greatest generation that this node had before, or that of the data whose place it takes."""
    if verdict.takes_over:
        return generation  # it lacks the data of the replaced node, whatever it had itself
    if identity.generation is not None:
        return max(identity.generation, verdict.host_generation_seen)
    replaced = (peer.generation for peer in replaced_in(verdict.replaces))
    return max(verdict.own_generation_seen, verdict.host_generation_seen, *replaced)


# -- the engine's settings ---------------------------------------------------------------------------------------------


def engine_config(config: GossipConfig, endpoint: str) -> EngineConfig:
    """The settings of the engine, without the peers that are known at the start."""
    local_pause_seconds = 5.0
    if config.failure_detection == "heartbeats":
        local_pause_seconds = min(5.0, 10 * config.interval_seconds)
    return EngineConfig(
        cluster_name=config.cluster_name,
        endpoint=endpoint,
        interval_ms=config.interval_ms,
        phi_threshold=config.phi_threshold,
        local_pause_seconds=config.local_pause_seconds or local_pause_seconds,
        monitor_policy=MonitorPolicy(
            count=config.monitors if config.failure_detection == "monitors" else 0,
            majority=config.conviction == "majority",
            threshold=config.phi_threshold,
            model=NormalModel(acceptable_pause_seconds=config.acceptable_pause_seconds),
            fresh_seconds=max(config.acceptable_pause_seconds, config.interval_seconds),
        ),
        forget_seconds=config.forget_seconds or math.inf,
        push_fanout=config.push_fanout,
        quiet_keys=config.quiet_keys,
        partners=config.partners,
        allowed_networks=config.allowed_networks or (LOOPBACK if endpoint in Networks(LOOPBACK) else ()),
    )


def _first_values(config: GossipConfig, host_id: str, endpoint: str, verdict: Verdict) -> dict[str, str | None]:
    """The application states that the node publishes before any peer hears of it."""
    status = config.initial_status
    values: dict[str, str | None] = {
        **dict(config.states),
        ApplicationState.DC: config.datacenter,
        ApplicationState.RACK: config.rack,
        ApplicationState.RELEASE_VERSION: config.release,
        ApplicationState.NET_VERSION: str(PROTOCOL_VERSION),
        ApplicationState.CAPABILITIES: CAPABILITIES_PLAIN if config.digest_form == "plain" else CAPABILITIES,
        ApplicationState.HOST_ID: host_id,
        ApplicationState.INTERNAL_ADDRESS_AND_PORT: endpoint,
        ApplicationState.STATUS: f"{status},true" if status == Status.HIBERNATE else status,
    }
    if verdict.replaces is not None:
        values[ApplicationState.REPLACES] = verdict.replaces
    return values
