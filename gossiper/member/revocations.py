"""Keeps a node's revocation lists in force, on disk and in agreement with those of its peers.

A node that holds lists publishes their digest as ``REVOCATIONS``, and fetches the lists of peers that publish another
digest. The lists themselves are not gossip state, so their cost does not grow with the number of members. The merge
rule is in :mod:`gossiper.core.revocation`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

from gossiper.core.application_states import GONE_STATUSES, TLS_OPTIONAL, ApplicationState
from gossiper.core.events import EndpointAlive, EndpointRestarted, EndpointView, Event, StateChanged
from gossiper.core.revocation import ListRejectedError, collect_subjects, compute_digest, merge_list
from gossiper.errors import GossipError, JoinError, LifecycleError, LocalStateError, TransportError
from peerkit.logs import LogLimiter, get_logger
from peerkit.tls.revocation import RevocationList, parse_list, verify_list
from peerkit.tls.signatures import SignatureError, verify_certificate

if TYPE_CHECKING:
    from gossiper.config import GossipConfig
    from gossiper.core.state import ClusterState
    from gossiper.member.persistence import MemberFiles
    from peerkit.tls.credentials import Tls

logger = get_logger(__name__)

#: The maximum number of peers from which a node fetches lists at startup, and in each gossip interval afterward.
FETCHES_MAX: Final = 3
#: The deadline of a fetch. A full list takes 40 s at 100 kbit/s.
FETCH_TIMEOUT_SECONDS: Final = 60.0
#: The number of intervals after which a fetch that failed is repeated.
RETRY_INTERVALS: Final = 3
#: The number of intervals after which a peer is called again if it replied but the difference remained.
RECHECK_INTERVALS: Final = 60
#: The maximum number of digests that are remembered as offering nothing new. Forgetting one costs one fetch.
_KNOWN_DIGESTS_MAX: Final = 1_024
_LOGGED_SUBJECTS_MAX: Final = 8

#: A coroutine function that takes a peer and a timeout in seconds, and returns the peer's signed lists.
Fetch = Callable[[str, float], Awaitable[Sequence[str]]]


@dataclass(frozen=True, slots=True)
class MemberCertificate:
    """The certificate and the revocation state of a member. ``admin.proto`` documents the fields."""

    endpoint: str
    host_id: str
    alive: bool = False
    departed: bool = False
    certificate: str = ""
    digest: str = ""
    storage: str = ""
    tls_optional: bool = False


def list_member_certificates(state: ClusterState) -> list[MemberCertificate]:
    """Return an entry for every member in ``state``, including those that are only known from an earlier run."""
    members = {peer.endpoint: MemberCertificate(peer.endpoint, peer.host_id) for peer in state.saved_peers.all()}
    for slot in state.table.used_slots().tolist():
        view = state.get_view(slot)
        if not view.generation:
            continue
        # A removal is signed by the member that performed it.
        is_removed = view.get(ApplicationState.REMOVED_BY) is not None
        certificate = None if is_removed else state.table.states[slot].get(ApplicationState.CERTIFICATE)
        digest, _, storage = (view.get(ApplicationState.REVOCATIONS) or "").partition(",")
        members[view.endpoint] = MemberCertificate(
            view.endpoint,
            view.host_id or "",
            alive=view.alive,
            departed=view.status in GONE_STATUSES,
            certificate="" if certificate is None else certificate.value,
            digest=digest,
            storage=storage,
            tls_optional=TLS_OPTIONAL in (view.get(ApplicationState.CAPABILITIES) or "").split(","),
        )
    return [members[endpoint] for endpoint in sorted(members)]


class Revocations:
    """The revocation lists of one node with TLS. Its coroutines run on the protocol's event loop.

    The saved lists take effect when this object is created, because the application may open its own ports before it
    starts the gossiper.

    Args:
        config: The node's settings.
        tls: The credentials that enforce the revocations.
        files: The node's data directory.
        fetch: The function that calls a peer, or None if the transport cannot do that.
        rng: The source of randomness for the choice of peers.
    """

    def __init__(self, config: GossipConfig, tls: Tls, *, files: MemberFiles, fetch: Fetch | None, rng: Random) -> None:
        self.lists: tuple[RevocationList, ...] = ()
        """The lists that are in force, in the order of their arrival."""
        self._config = config
        self._tls = tls
        self._files = files
        self._fetch = fetch
        self._rng = rng
        self._saved_lists: tuple[RevocationList, ...] = ()
        self._save_lock = asyncio.Lock()
        self._known_digests: dict[str, None] = {}
        self._has_fetched_lists = False
        self._refusing_peer = ""
        """The peer that most recently rejected a request, possibly because this node has been revoked."""
        self._has_work = asyncio.Event()
        self._log_limiter = LogLimiter()
        with suppress(LocalStateError):  # The start reads the file again, and reports the error.
            self._restore(files.load_revocations())

    async def load(self) -> None:
        """Apply the saved lists. The data directory must be locked.

        Raises:
            LocalStateError: The file is damaged, or the lists revoke this node's certificate.
        """
        self._restore(await asyncio.to_thread(self._files.load_revocations))
        self._check_own_certificate()

    def _restore(self, texts: Sequence[str]) -> None:
        # The signatures are not verified again, so that a list stays in force after its CA has been replaced.
        try:
            self._saved_lists = tuple(map(parse_list, texts))
        except SignatureError as error:
            raise LocalStateError(f"cannot load the revocations in {self._files.directory}: {error}") from None
        self._apply(self._saved_lists)

    async def fetch_at_startup(self, peers: Sequence[str], published_states: Iterable[str] = ()) -> None:
        """Fetch the lists of the first few ``peers``, which have replied to this node during its startup.

        Args:
            peers: The endpoints to call, in order of preference.
            published_states: The values of ``REVOCATIONS`` that the members publish.

        Raises:
            JoinError: Members have lists that this node lacks, and no peer delivered them.
            LocalStateError: The lists revoke this node's certificate.
        """
        digests = {state.partition(",")[0] for state in published_states}
        short_seconds, peers = self._config.exchange_timeout_seconds, peers[:FETCHES_MAX]
        await asyncio.gather(*(self._fetch_from(peer, short_seconds) for peer in peers))

        def is_missing() -> bool:
            return bool(digests) and digests.isdisjoint(self._known_digests) and not self._has_fetched_lists

        for peer in peers:  # One at a time, because the link may be slow.
            if is_missing():
                await self._fetch_from(peer, FETCH_TIMEOUT_SECONDS)
        await self._save()
        self._check_own_certificate()
        if is_missing():
            raise JoinError(
                f"cannot fetch a valid list of revoked certificates from {', '.join(peers)}, and must not serve "
                "without it; check the network and `nodetool revocations`, and revoke its subjects again if the CA "
                "has been replaced"
            )

    async def submit(self, text: str) -> None:
        """Apply and save a list that an operator has just signed.

        Raises:
            LifecycleError: The list is not accepted.
        """
        try:
            self._accept(verify_list(self._tls, text, historical=False))
        except (SignatureError, ListRejectedError) as error:
            raise LifecycleError(f"the revocation list was rejected: {error}") from None
        await self._save()

    def get_texts(self) -> list[str]:
        """Return the signed lists as they are sent to peers."""
        return [entry.text for entry in self.lists]

    def identify(self, certificate: str) -> tuple[str, str]:
        """Return the URI and the key id of a member's certificate, or two empty strings if it is not trusted."""
        try:
            identity = verify_certificate(self._tls, certificate)
        except SignatureError:
            return "", ""
        return identity.uri, identity.key_id

    def format_state(self) -> str:
        """Return the value of ``REVOCATIONS``, which is ``DIGEST,STORAGE``, or an empty string without lists."""
        if not self.lists:
            return ""
        is_saved = self._saved_lists == self.lists
        storage = "memory" if self._files.directory is None else "saved" if is_saved else "unsaved"
        return f"{compute_digest(self.lists)},{storage}"

    def handle_event(self, event: Event) -> None:
        """Schedule a comparison of the digests if ``event`` may have revealed a new one."""
        if isinstance(event, EndpointAlive | EndpointRestarted | StateChanged):
            digest = _get_digest(event.new)
            if digest and digest not in self._known_digests:
                self._has_work.set()

    def handle_refusal(self, peer: str) -> None:
        """Schedule a fetch from a peer that rejected a request, because a revoked node receives no more gossip."""
        if not self.describe_own_revocation():
            self._refusing_peer = peer
            self._has_work.set()

    async def run(self, list_live_peers: Callable[[], Iterable[EndpointView]], publish: Callable[[str], None]) -> None:
        """Publish the digest and fetch the lists of peers, until cancelled. This is idle while all digests agree."""
        loop, interval_seconds = asyncio.get_running_loop(), self._config.interval_seconds
        published_state = ""
        retry_times: dict[tuple[str, str], float] = {}  # by peer and digest
        fetching: dict[str, str] = {}  # the digest that each peer is being asked for
        refusal_check_at = 0.0

        async def fetch(peer: str, digest: str) -> None:
            has_reply = await self._fetch_from(peer, FETCH_TIMEOUT_SECONDS)
            if digest and not has_reply:
                self._warn(peer, f"cannot fetch the revoked certificates from {peer}; check `nodetool revocations`")
            intervals = RECHECK_INTERVALS if has_reply else RETRY_INTERVALS
            retry_times[peer, digest] = loop.time() + intervals * interval_seconds
            del fetching[peer]

        # Fetches run in the background, so that a slow peer delays no other.
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._has_work.clear()
                offers = {(view.endpoint, _get_digest(view)) for view in list_live_peers()}
                offers = {offer for offer in offers if offer[1] and offer[1] not in self._known_digests}
                for offer in retry_times.keys() - offers:
                    del retry_times[offer]
                due_offers = sorted(offer for offer in offers if retry_times.get(offer, 0.0) <= loop.time())
                # The choice is random, so that a peer that withholds its lists cannot be chosen every time.
                self._rng.shuffle(due_offers)
                peers_by_digest = {digest: peer for peer, digest in due_offers if peer not in fetching}
                chosen = list(peers_by_digest.items())[:FETCHES_MAX]
                if self._refusing_peer and refusal_check_at <= loop.time():
                    refusal_check_at = loop.time() + RETRY_INTERVALS * interval_seconds
                    chosen.append(("", self._refusing_peer))
                    self._refusing_peer = ""
                for digest, peer in chosen:
                    if peer not in fetching and list(fetching.values()).count(digest) < FETCHES_MAX:
                        fetching[peer] = digest
                        tasks.create_task(fetch(peer, digest))
                await self._save()
                if (state := self.format_state()) != published_state:
                    with suppress(GossipError):  # Gossip is disabled.
                        publish(state)
                        published_state = state
                if offers or self._refusing_peer or state != published_state or self._saved_lists != self.lists:
                    self._has_work.set()
                await asyncio.sleep(interval_seconds if self._has_work.is_set() else 0.0)
                await self._has_work.wait()

    async def _fetch_from(self, peer: str, timeout_seconds: float) -> bool:
        """Merge the lists of ``peer``, and return False if the call failed."""
        if self._fetch is None:
            return True
        try:
            texts = await self._fetch(peer, timeout_seconds)
        except TransportError as error:
            logger.debug("cannot fetch the revocations of %s: %s", peer, error)
            return False
        accepted_lists = []
        # Each list is a statement of its own. One from a replaced CA must not hide the others.
        for text in texts:
            try:
                received = verify_list(self._tls, text)
                self._accept(received)
            except (SignatureError, ListRejectedError) as error:
                self._warn(peer, f"rejected a revocation list from {peer}: {error}; check `nodetool revocations`")
            except Exception:
                # A bug in a parser must not let a peer stop this node.
                logger.exception("internal_error revocations peer=%s", peer)
            else:
                accepted_lists.append(received)
        # The digest is computed from what was verified, so a peer cannot make this node ignore the lists of others.
        if accepted_lists:
            self._remember_digest(compute_digest(accepted_lists))
            self._has_fetched_lists |= len(accepted_lists) == len(texts)
        return True

    def _accept(self, received: RevocationList) -> None:
        merged_lists = merge_list(self.lists, received)
        if merged_lists is self.lists:
            return
        new_subjects = sorted(received.subjects - collect_subjects(self.lists))
        logger.info(
            "revocation list accepted signer=%s subjects=%d new=%s",
            received.signer_subjects[0],
            len(received.subjects),
            ",".join(new_subjects[:_LOGGED_SUBJECTS_MAX]) + ",..." * (len(new_subjects) > _LOGGED_SUBJECTS_MAX),
        )
        was_revoked = self._tls.is_revoked(self._tls.identity)
        self._apply(merged_lists)
        if not was_revoked and (reason := self.describe_own_revocation()):
            logger.error("%s", reason)
        self._has_work.set()

    def _apply(self, lists: tuple[RevocationList, ...]) -> None:
        self.lists = lists
        if lists:
            self._tls.revoke(collect_subjects(lists))
            self._remember_digest(compute_digest(lists))

    def _remember_digest(self, digest: str) -> None:
        self._known_digests.pop(digest, None)
        self._known_digests[digest] = None
        if len(self._known_digests) > _KNOWN_DIGESTS_MAX:
            del self._known_digests[next(iter(self._known_digests))]

    async def _save(self) -> None:
        async with self._save_lock:
            lists = self.lists
            try:
                if lists != self._saved_lists:
                    await asyncio.to_thread(self._files.store_revocations, [entry.text for entry in lists])
            except LocalStateError as error:
                self._warn("save", f"the revocations are in force, but would not survive a restart: {error}")
            else:
                self._saved_lists = lists

    def describe_own_revocation(self) -> str:
        """Return why this node is excluded from the cluster, or an empty string if its certificate is not revoked."""
        identity = self._tls.identity
        if not self._tls.is_revoked(identity):
            return ""
        advice = (
            "issue one for a new identity with `gossiper tls node --new`, and start with an empty data directory"
            if identity.uri in self._tls.revoked
            else "issue a new one with `gossiper tls node`"
        )
        if identity.uri in self._tls.revoked and self._config.replace:
            advice += ". That identity cannot replace a member, so remove the member with `nodetool removenode` instead"
        return f"an operator has revoked the certificate in {self._tls.directory} ({identity}); {advice}"

    def _check_own_certificate(self) -> None:
        if reason := self.describe_own_revocation():
            raise LocalStateError(reason)

    def _warn(self, key: str, text: str) -> None:
        self._log_limiter.log(logger, logging.WARNING, key, "%s", text)


def _get_digest(view: EndpointView) -> str:
    return (view.get(ApplicationState.REVOCATIONS) or "").partition(",")[0]
