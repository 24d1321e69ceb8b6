"""The files of one member: its identity, and the peers that it knew.

``gossip.identity`` is text: the host id and the last generation. A generation is on disk before any peer hears of it,
so none is ever used twice, whatever the clock does. A damaged file stops the start: a guess could be a generation that
was used before::

    gossiper-identity 1
    generation 1764000000
    host_id 6f9619ff-8b86-4d01-b42d-00cf4fc964ff
    checksum 0123456789abcdef0123456789abcdef        (xxh3_128, hexadecimal)

``gossip.peers`` holds the other members, as one serialized ACK2 message and its checksum. With it a whole cluster that
restarts finds itself while no seed is up (CASSANDRA-13851), a member that stays dead can still be replaced
(CASSANDRA-16213), and a removed one is still refused. A damaged file is ignored: the other members tell it again.

All methods block, so they are called in threads. One process at a time owns a directory.
"""

from __future__ import annotations

import contextlib
import os
import threading
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

import xxhash

from gossiper.core.application_states import GONE_EXPIRE_SECONDS, GONE_STATUSES, ApplicationState
from gossiper.core.engine import GossipEngine
from gossiper.core.events import (
    EndpointAlive,
    EndpointForgotten,
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    Event,
    StateChanged,
)
from gossiper.core.messages import EndpointState, GossipDigestAck2, Sender, VersionedValue
from gossiper.core.quarantine import REMEMBERED_HEARTBEAT, SavedPeer, seen_now
from gossiper.core.versions import version_of
from gossiper.errors import LocalStateError, PeerProtocolError
from gossiper.limits import INTEGER_MAX, MESSAGE_BYTES_MAX
from gossiper.wire.codec import decode_ack2, encode
from peerkit.files import lock_file, read_file, replace_file, sync_directory
from peerkit.logs import get_logger

if TYPE_CHECKING:
    from filelock import FileLock

logger = get_logger(__name__)

IDENTITY_NAME: Final = "gossip.identity"
PEERS_NAME: Final = "gossip.peers"
LOCK_NAME: Final = "gossip.lock"
_HEADER: Final = "gossiper-identity 1"
#: Enough to refuse a member that is gone for good.
_GONE_KEYS: Final = frozenset(
    {ApplicationState.STATUS, ApplicationState.HOST_ID, ApplicationState.REMOVED_BY, ApplicationState.REPLACES}
)
#: The states of other members that are kept.
_KEYS: Final = _GONE_KEYS | {ApplicationState.DC, ApplicationState.RACK}


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of a member in its last run. ``generation`` is None at the first start."""

    generation: int | None
    host_id: str


class MemberFiles:
    """The files in ``directory``; with None everything is kept in memory.

    The first method that needs the directory makes and locks it. After :meth:`close` nothing is written any more, as
    another process may own the directory then.
    """

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory
        self._mutex = threading.RLock()
        self._lock: FileLock | None = None
        self._closed = False
        self._identity: Identity | None = None

    def __enter__(self) -> Self:
        """Nothing is opened yet."""
        return self

    def __exit__(self, *_: object) -> None:
        """Unlock the directory."""
        self.close()

    def load(self) -> Identity:
        """Read the identity; at the first start it has no generation and a new host id, which is not stored yet.

        Raises:
            LocalStateError: the file is corrupt, the directory unusable, or another process owns it.
        """
        with self._mutex:
            if self._identity is None:
                stored = None
                if self.directory is not None:
                    self._own(self.directory)
                    stored = _read_identity(self.directory / IDENTITY_NAME)
                self._identity = stored or Identity(None, str(uuid.uuid4()))
            return self._identity

    def store_generation(self, generation: int, host_id: str | None = None) -> None:
        """Write a new generation; at the first start ``host_id`` too. After an error nothing has changed.

        Raises:
            LocalStateError: it is not greater than the stored one, ``host_id`` is not the stored one, or the file
                cannot be written.
        """
        with self._mutex:
            known = self.load()
            identity = Identity(generation, known.host_id if host_id is None else str(uuid.UUID(host_id)))
            if known.generation is not None and identity.host_id != known.host_id:
                raise LocalStateError(
                    f"{self.directory or 'this node'} belongs to host id {known.host_id}, but host_id is set to "
                    f"{identity.host_id}; remove that setting, or give the new node a data directory of its own"
                )
            if generation <= (known.generation or 0):
                raise LocalStateError(f"generation {generation} is not greater than {known.generation}, the last one")
            if generation >= INTEGER_MAX:
                raise LocalStateError(f"generation {generation} is impossible; check the system clock")
            if self.directory is not None:
                self._own(self.directory)
                text = f"{_HEADER}\ngeneration {generation}\nhost_id {identity.host_id}\n"
                _write(self.directory / IDENTITY_NAME, text.encode())
            self._identity = identity

    def load_peers(self) -> tuple[EndpointState, ...]:
        """Read what the last run knew of other members; empty when there is no file, or a damaged one.

        Raises:
            LocalStateError: the directory is unusable, or another process owns it.
        """
        if self.directory is None:
            return ()
        path = self.directory / PEERS_NAME
        with self._mutex:
            self._own(self.directory)
            try:
                return decode_ack2(_without_checksum(read_file(path))).states
            except FileNotFoundError:
                return ()
            except (OSError, ValueError, PeerProtocolError) as error:
                logger.warning("%s cannot be read (%s); this node learns its peers from the seeds again", path, error)
                return ()

    def store_peers(self, sender: Sender, states: tuple[EndpointState, ...]) -> None:
        """Write what is known of other members. Those that do not fit one message (some 30,000) are left out.

        Raises:
            LocalStateError: the file cannot be written.
        """
        if self.directory is None:
            return
        while len(message := encode(GossipDigestAck2(sender, states))) > MESSAGE_BYTES_MAX:
            logger.info("%d peers are too many for one file; half of them are saved", len(states))
            states = states[: len(states) // 2]
        with self._mutex:
            self._own(self.directory)
            _write(self.directory / PEERS_NAME, message)

    def close(self) -> None:
        """Unlock the directory, after any method that still runs. Idempotent; what was loaded stays readable."""
        with self._mutex:
            self._closed = True
            if self._lock is not None:
                self._lock.release()
                self._lock = None

    def _own(self, directory: Path) -> None:
        if self._closed:
            raise LocalStateError(f"{directory} was given up by this node, which has stopped; start a new one")
        if self._lock is None:
            self._lock = _lock(directory)


def reset(directory: Path) -> Path | None:
    """Set the identity file of a stopped node aside, corrupt or not; the next start takes a new host id.

    Its generation then comes from the clock and from what the cluster remembers. Saved peers stay.

    Returns:
        Where the file is now (``gossip.identity.corrupt``, in place of an earlier one); None: there was none.

    Raises:
        LocalStateError: the node is running, or the directory is missing or unusable.
    """
    path = directory / IDENTITY_NAME
    if not directory.is_dir():
        raise LocalStateError(f"{directory} is not a directory; give the data directory of the node")
    lock = _lock(directory)
    try:
        with _advice("cannot rename", path):
            if not path.exists():
                return None
            aside = path.rename(path.with_name(f"{IDENTITY_NAME}.corrupt"))
            sync_directory(directory)
            return aside
    finally:
        lock.release()


def _lock(directory: Path) -> FileLock:
    """Lock a directory for this process, until it releases the lock or ends."""
    path = directory / LOCK_NAME
    with _advice("cannot lock", path):
        directory.mkdir(parents=True, exist_ok=True)
        try:
            lock = lock_file(path)
        except BlockingIOError:
            process = path.read_text(errors="replace").strip()
            raise LocalStateError(
                f"{directory} is in use by another node{f' (process {process})' if process.isdigit() else ''}; "
                "stop it, or give each node its own directory"
            ) from None
        try:
            path.write_text(f"{os.getpid()}\n")
        except OSError:
            lock.release()
            raise
    return lock


def _read_identity(path: Path) -> Identity | None:
    with _advice("cannot read", path):
        try:
            data = read_file(path)
        except FileNotFoundError:
            return None
    try:
        return _parse_identity(_without_checksum(data).decode("ascii"))
    except ValueError as error:
        raise LocalStateError(
            f"{path} is corrupt ({error}); restore it from a backup, or run "
            f"`gossiper generation reset --data {path.parent}` and start again"
        ) from None


def _parse_identity(text: str) -> Identity:
    header, generation, host_id = text.splitlines()
    if header != _HEADER:
        raise ValueError(f"it does not begin with {_HEADER!r}")
    return Identity(int(generation.removeprefix("generation ")), str(uuid.UUID(host_id.removeprefix("host_id "))))


def _write(path: Path, body: bytes) -> None:
    with _advice("cannot write", path):
        replace_file(path, body, _checksum(body))


def _checksum(body: bytes) -> bytes:
    return f"checksum {xxhash.xxh3_128_hexdigest(body)}\n".encode()


def _without_checksum(data: bytes) -> bytes:
    body = data[: -len(_checksum(b""))]
    if data != body + _checksum(body):
        raise ValueError("wrong checksum")
    return body


@contextlib.contextmanager
def _advice(action: str, path: Path) -> Iterator[None]:
    """Turn an OSError into one line that says what to do."""
    try:
        yield
    except OSError as error:
        raise LocalStateError(
            f"{action} {path}: {error.strerror or error}; "
            "give a data directory on a local disk that this user can write and that has free space"
        ) from error


# -- the contents of gossip.peers --------------------------------------------------------------------------------------


def peers_to_keep(engine: GossipEngine, wall_seconds: float) -> tuple[EndpointState, ...]:
    """The states to write to disk: members that are gone for good, then all others.

    Heartbeats are left out, so that nothing has to be written while the cluster stays as it is.
    """
    state = engine.state
    gone: list[int] = []
    peers: list[SavedPeer] = []
    for row in state.table.rows().tolist():
        view = state.view(row)
        if row == state.local_row or not view.generation:
            continue
        if view.status in GONE_STATUSES:
            gone.append(row)
            continue
        if not view.confirmed:
            continue  # perhaps invented, and would count after a restart
        host_id, datacenter, rack = (
            view.get(key) or "" for key in (ApplicationState.HOST_ID, ApplicationState.DC, ApplicationState.RACK)
        )
        peers.append(SavedPeer(view.endpoint, host_id, datacenter, rack, view.generation, seen_now(wall_seconds)))
    # If there is no room for all, removals are kept, which are short, and those that will be forgotten last.
    gone.sort(key=lambda row: (ApplicationState.REMOVED_BY not in state.table.states[row], -state.table.expire_ms[row]))
    # A member that is dead since an earlier run stays saved, until its time is over.
    peers += state.saved.all()
    peers.sort(key=lambda peer: peer.endpoint)
    return (
        *(_gone_state(state.table.endpoint_state(row, 0)) for row in gone),
        *(_peer_state(peer, engine.config.interval_ms) for peer in peers),
    )


def changes_peers(event: Event) -> bool:
    """True if ``event`` changes what :func:`peers_to_keep` returns."""
    if isinstance(event, StateChanged):
        return not _KEYS.isdisjoint(event.keys)
    return isinstance(
        event,
        EndpointJoined
        | EndpointAlive
        | EndpointRestarted
        | EndpointLeft
        | EndpointRemoved
        | EndpointReplaced
        | EndpointForgotten,
    )


def saved_peers(states: Iterable[EndpointState]) -> tuple[SavedPeer, ...]:
    """The peers among ``states`` that were members in the last run."""
    return tuple(_peer(state) for state in states if not _is_gone(state))


def refuse_gone(engine: GossipEngine, states: Iterable[EndpointState]) -> None:
    """Have ``engine`` refuse those among ``states`` that are gone for good, unless their time is over."""
    own = engine.config.endpoint
    engine.state.apply([state for state in states if _is_gone(state) and state.endpoint != own], own)
    engine.state.take_events()
    engine.state.rejected.clear()  # from a time without TLS


def _is_gone(state: EndpointState) -> bool:
    return any(key == ApplicationState.STATUS for key, _ in state.values)


def _gone_state(state: EndpointState) -> EndpointState:
    if state.get(ApplicationState.SIGNATURE) is not None:
        return state  # a part would prove nothing
    return replace(state, values=tuple((key, value) for key, value in state.values if key in _GONE_KEYS))


def _peer_state(peer: SavedPeer, interval_ms: int) -> EndpointState:
    """The values expire when the peer is to be forgotten."""
    expires_at_ms = 1000 * (peer.seen_seconds + GONE_EXPIRE_SECONDS)
    texts = (
        (ApplicationState.HOST_ID, peer.host_id),
        (ApplicationState.DC, peer.datacenter),
        (ApplicationState.RACK, peer.rack),
    )
    version = version_of(REMEMBERED_HEARTBEAT, 1)
    values = tuple((str(key), VersionedValue(version, text, expires_at_ms=expires_at_ms)) for key, text in texts)
    return EndpointState(peer.endpoint, peer.generation, interval_ms, REMEMBERED_HEARTBEAT, 0, 0, values)


def _peer(state: EndpointState) -> SavedPeer:
    values = dict(state.values)
    host_id = values[ApplicationState.HOST_ID]
    return SavedPeer(
        state.endpoint,
        host_id.value,
        values[ApplicationState.DC].value,
        values[ApplicationState.RACK].value,
        state.generation,
        host_id.expires_at_ms // 1000 - GONE_EXPIRE_SECONDS,
    )
