"""The persistent state of a member: its identity and its known peers.

``gossip.identity`` is a text file that holds the host id and the latest generation. A generation is written to disk
before it is sent to any peer, so no generation is ever reused, even if the clock goes backward. A corrupt file prevents
startup, because a guessed generation might have been used before. The format is::

    gossiper-identity 1
    generation 1764000000
    host_id 6f9619ff-8b86-4d01-b42d-00cf4fc964ff
    checksum 0123456789abcdef0123456789abcdef        (xxh3_128, hexadecimal)

``gossip.peers`` holds the other members as one serialized ACK2 message followed by its checksum. It lets the nodes find
each other after a full cluster restart while no seed is up (CASSANDRA-13851), keeps a dead member removable
(CASSANDRA-16213), and keeps a removed member listed. If it is corrupt, it is ignored with a warning.

All file operations block, so callers run them in worker threads. Only one process at a time can own a data directory.
"""

import contextlib
import os
import re
import tempfile
import threading
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import xxhash

from gossiper.coordination.events import Event
from gossiper.core.engine import MembershipEngine
from gossiper.core.model.application_states import ApplicationState
from gossiper.core.model.events import (
    EndpointAlive,
    EndpointForgotten,
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    StateChanged,
)
from gossiper.core.model.member import Member
from gossiper.core.model.messages import EndpointState, GossipDigestAck2, Sender, VersionedValue
from gossiper.core.model.versions import version_of
from gossiper.core.state.quarantine import PLACEHOLDER_HEARTBEAT, SavedPeer, round_seen_time
from gossiper.errors import LocalStateError, PeerProtocolError
from gossiper.limits import INTEGER_MAX, MESSAGE_BYTES_MAX, STATES_PER_MESSAGE_MAX
from gossiper.wire.codec import decode_saved_states, encode
from peerkit.files import FileLock, create_directory, make_private, read_file, replace_file
from peerkit.logs import get_logger
from peerkit.system import sync_directory

logger = get_logger(__name__)

IDENTITY_FILE_NAME: Final = "gossip.identity"
PEERS_FILE_NAME: Final = "gossip.peers"
LOCK_NAME: Final = "gossip.lock"
_IDENTITY_HEADER: Final = "gossiper-identity 1"
#: The application states needed to list a member that has left the cluster.
_DEPARTED_MEMBER_KEYS: Final = frozenset(
    {ApplicationState.STATUS, ApplicationState.HOST_ID, ApplicationState.REMOVED_BY}
)
#: The application states of other members that are saved to disk.
_PERSISTED_KEYS: Final = _DEPARTED_MEMBER_KEYS | {ApplicationState.DC, ApplicationState.RACK}
#: The key, used only in the peers file, of the Unix time at which a peer was last known. The entry expires by it.
_SEEN_KEY: Final = "SEEN"
#: The key that marks a saved peer as stopped. A STATUS would mark it as having left.
_STOPPED_KEY: Final = "STOPPED"


@dataclass(frozen=True, slots=True)
class HostIdentity:
    """The host id and latest generation of a member. ``generation`` is None before the first start."""

    generation: int | None
    host_id: str


class MemberFiles(contextlib.AbstractContextManager["MemberFiles"]):
    """Reads and writes the files in a member's data directory.

    The directory is created and locked on first use. Nothing is written after :meth:`close`, because another process
    may own the directory by then.

    Args:
        directory: The data directory, or None to keep the identity in memory only.
    """

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory
        self._mutex = threading.RLock()
        self._directory_lock: FileLock | None = None
        self._closed = False
        self.default_host_id: str | None = None
        """The host id to use instead of a random one, if none is stored or configured."""
        self._identity: HostIdentity | None = None

    def __exit__(self, *_: object) -> None:
        """Unlock the directory."""
        self.close()

    def load(self) -> HostIdentity:
        """Return the stored identity.

        On the first start, the identity has no generation and a new host id that has not been stored yet.

        Raises:
            LocalStateError: The file is corrupt, or the directory is unusable or locked by another process.
        """
        with self._mutex:
            if self._identity is None:
                stored_identity = None
                if self.directory is not None:
                    self._ensure_locked(self.directory)
                    stored_identity = _read_identity(self.directory / IDENTITY_FILE_NAME)
                self._identity = stored_identity or HostIdentity(None, self.default_host_id or str(uuid.uuid4()))
            return self._identity

    def load_for_start(self, host_id: str | None) -> HostIdentity:
        """Return the identity, which adopts the configured ``host_id``, and check now what would only fail at the join.

        Raises:
            LocalStateError: :meth:`load` fails, the directory belongs to another host id, or it cannot be written.
        """
        with self._mutex:
            stored = self.load()
            host_id = str(uuid.UUID(host_id or stored.host_id))
            if stored.generation is not None and host_id != stored.host_id:
                raise LocalStateError(
                    f"{self.directory or 'this node'} belongs to host id {stored.host_id}, but host_id is set to "
                    f"{host_id}; remove that setting, or use a separate data directory for the new node"
                )
            identity = self._identity = HostIdentity(stored.generation, host_id)
        if self.directory is not None:
            try:
                with tempfile.TemporaryFile(dir=self.directory, buffering=0) as file:
                    file.write(b"\0")
            except OSError as error:
                raise LocalStateError(f"cannot write to {self.directory}: {error.strerror}") from error
        return identity

    def store_generation(self, generation: int) -> None:
        """Atomically persist a new generation, together with the host id.

        Raises:
            LocalStateError: ``generation`` is out of range or not greater than the stored one, or the file cannot be
                written.
        """
        with self._mutex:
            last_identity = self.load()
            if generation <= (last_identity.generation or 0):
                raise LocalStateError(
                    f"generation {generation} is not greater than the stored generation {last_identity.generation}"
                )
            if generation >= INTEGER_MAX:
                raise LocalStateError(f"generation {generation} is out of range; check the system clock")
            if self.directory is not None:
                self._ensure_locked(self.directory)
                text = f"{_IDENTITY_HEADER}\ngeneration {generation}\nhost_id {last_identity.host_id}\n"
                _write_with_checksum(self.directory / IDENTITY_FILE_NAME, text.encode())
            self._identity = HostIdentity(generation, last_identity.host_id)

    def load_peers(self) -> tuple[EndpointState, ...]:
        """Return the peer states saved by the previous run, or an empty tuple if the file is missing or corrupt.

        Raises:
            LocalStateError: The directory is unusable or locked by another process.
        """
        if self.directory is None:
            return ()
        path = self.directory / PEERS_FILE_NAME
        with self._mutex:
            self._ensure_locked(self.directory)
            try:
                return decode_saved_states(_strip_checksum(read_file(path)))
            except FileNotFoundError:
                return ()
            except (OSError, ValueError, PeerProtocolError) as error:
                logger.warning("%s cannot be read (%s); this node relies on its seeds instead", path, error)
                return ()

    def store_peers(self, sender: Sender, states: tuple[EndpointState, ...]) -> None:
        """Save the peer states to disk, truncating the list if it exceeds the limits of one message.

        Raises:
            LocalStateError: The file cannot be written.
        """
        if self.directory is None:
            return
        states = states[:STATES_PER_MESSAGE_MAX]  # A longer list would be rejected entirely when it is loaded.
        while len(message := encode(GossipDigestAck2(sender, states))) > MESSAGE_BYTES_MAX:
            logger.info("%d peers are too many for the peers file; keeping only half of them", len(states))
            states = states[: len(states) // 2]
        with self._mutex:
            self._ensure_locked(self.directory)
            _write_with_checksum(self.directory / PEERS_FILE_NAME, message)

    def close(self) -> None:
        """Wait for any operation in progress, then unlock the directory.

        This method is idempotent. An identity that was already loaded remains available.
        """
        with self._mutex:
            self._closed = True
            if self._directory_lock is not None:
                self._directory_lock.release()
                self._directory_lock = None

    def _ensure_locked(self, directory: Path) -> None:
        if self._closed:
            raise LocalStateError(f"{directory} was released when this node stopped; start a new node")
        if self._directory_lock is None:
            self._directory_lock = _lock_directory(directory)


def reset_identity(directory: Path) -> Path | None:
    """Rename the identity file of a stopped node, so that the node gets a new host id on its next start.

    The file is renamed whether or not it is corrupt. The next generation is derived from the clock and from the
    generations that the cluster remembers. Saved peers are kept.

    Returns:
        The new path (``gossip.identity.corrupt``, which is overwritten if it exists), or None if there was no file.

    Raises:
        LocalStateError: The node is running, or the directory is missing or unusable.
    """
    path = directory / IDENTITY_FILE_NAME
    if not directory.is_dir():
        raise LocalStateError(f"{directory} is not a directory; specify the node's data directory")
    with _lock_directory(directory), _translate_os_errors("cannot rename", path):
        if not path.exists():
            return None
        new_path = path.rename(path.with_name(f"{IDENTITY_FILE_NAME}.corrupt"))
        sync_directory(directory)
        return new_path


def _lock_directory(directory: Path) -> FileLock:
    """Lock ``directory`` until this process releases the returned lock or exits."""
    path = directory / LOCK_NAME
    with _translate_os_errors("cannot lock", path):
        create_directory(directory)
        try:
            lock = FileLock(path)
        except BlockingIOError:
            pid = path.read_text(errors="replace").strip()
            raise LocalStateError(
                f"{directory} is in use by another node{f' (process {pid})' if pid.isdigit() else ''}; "
                "stop it, or give each node its own directory"
            ) from None
        try:
            path.write_text(f"{os.getpid()}\n")
        except OSError:
            lock.release()
            raise
    for file in directory.glob("gossip.*"):
        make_private(file)
    return lock


def _read_identity(path: Path) -> HostIdentity | None:
    with _translate_os_errors("cannot read", path):
        try:
            data = read_file(path)
        except FileNotFoundError:
            return None
    try:
        body = _strip_checksum(data)
        if (header := re.match(rb"gossiper-identity \d+", body)) and header[0].decode() != _IDENTITY_HEADER:
            raise LocalStateError(
                f"{path} was written by a newer release: expected the format {_IDENTITY_HEADER!r}, got "
                f"{header[0].decode()!r}; run that release or a later one"
            )
        return _parse_identity(body.decode("ascii"))
    except ValueError as error:
        raise LocalStateError(
            f"{path} is corrupt ({error}); run `gossiper generation reset --data-dir {path.parent}` and start again "
            "with a new host ID. For a node of a sharded store, instead move its whole data directory and its store "
            "aside, start it at the same address, and keep them until it has refilled from the other replicas"
        ) from None


def _parse_identity(text: str) -> HostIdentity:
    header, generation, host_id, *_ = text.splitlines()
    if header != _IDENTITY_HEADER:
        raise ValueError(f"expected the header {_IDENTITY_HEADER!r}, got {header!r}")
    return HostIdentity(
        int(generation.removeprefix("generation ")),
        str(uuid.UUID(host_id.removeprefix("host_id "))),
    )


def _write_with_checksum(path: Path, body: bytes) -> None:
    with _translate_os_errors("cannot write", path):
        replace_file(path, body, _format_checksum(body))


def _format_checksum(body: bytes) -> bytes:
    return f"checksum {xxhash.xxh3_128_hexdigest(body)}\n".encode()


def _strip_checksum(data: bytes) -> bytes:
    body = data[: -len(_format_checksum(b""))]
    if data != body + _format_checksum(body):
        raise ValueError("checksum mismatch")
    return body


@contextlib.contextmanager
def _translate_os_errors(action: str, path: Path) -> Iterator[None]:
    """Convert an OSError into a LocalStateError with a one-line message that suggests a fix."""
    try:
        yield
    except OSError as error:
        raise LocalStateError(
            f"{action} {path}: {error.strerror or error}; use a writable data directory on a local disk with free space"
        ) from error


# -- contents of gossip.peers ------------------------------------------------------------------------------------------


def collect_peer_states(engine: MembershipEngine, wall_seconds: float) -> tuple[EndpointState, ...]:
    """Return the endpoint states to save: departed members first, then all other peers.

    Heartbeats are omitted, so that the file does not have to be rewritten while membership is stable.
    """
    state = engine.state
    departed_members: list[Member] = []
    peers: list[SavedPeer] = []
    for member in state.table:
        if member is state.table.local or not member.generation:
            continue
        if member.is_gone:
            departed_members.append(member)
            continue
        if not member.is_confirmed:
            continue  # it may be forged, and would be treated as a member after a restart
        host_id, datacenter, rack = (
            member.get(key) or "" for key in (ApplicationState.HOST_ID, ApplicationState.DC, ApplicationState.RACK)
        )
        seen_seconds = round_seen_time(wall_seconds)
        peers.append(
            SavedPeer(member.endpoint, host_id, datacenter, rack, member.generation, seen_seconds, member.is_stopped)
        )
    # The list may be truncated. Prefer removals, which are small, and then the entries that expire last.
    departed_members.sort(key=lambda member: (ApplicationState.REMOVED_BY not in member.values, -member.expire_ms))
    # A member that has been down since an earlier run stays in the file until its entry expires.
    peers += state.saved_peers.values()
    peers.sort(key=lambda peer: peer.endpoint)
    return (
        *(_trim_departed_state(member.build_state()) for member in departed_members),
        *(_encode_peer(peer, engine.config.interval_ms) for peer in peers),
    )


def affects_saved_peers(event: Event) -> bool:
    """Return True if ``event`` requires the peers file to be rewritten."""
    if isinstance(event, StateChanged):
        return not _PERSISTED_KEYS.isdisjoint(event.keys)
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


def decode_saved_peers(states: Iterable[EndpointState]) -> tuple[SavedPeer, ...]:
    """Decode ``states`` into saved peers, skipping members that have left or been removed."""
    return tuple(_decode_peer(state) for state in states if not _has_departed(state))


def select_gone_states(states: Iterable[EndpointState]) -> tuple[EndpointState, ...]:
    """Return those of the saved ``states`` whose members have left or been removed."""
    return tuple(filter(_has_departed, states))


def _has_departed(state: EndpointState) -> bool:
    return any(key == ApplicationState.STATUS for key, _ in state.values)


def _trim_departed_state(state: EndpointState) -> EndpointState:
    state = replace(state, verdict=0)  # a verdict describes the present, so it would be stale after a restart
    return replace(state, values=tuple((key, value) for key, value in state.values if key in _DEPARTED_MEMBER_KEYS))


def _encode_peer(peer: SavedPeer, interval_ms: int) -> EndpointState:
    """Encode ``peer`` as an endpoint state for the peers file."""
    fields = (
        (ApplicationState.HOST_ID, peer.host_id),
        (ApplicationState.DC, peer.datacenter),
        (ApplicationState.RACK, peer.rack),
        (_SEEN_KEY, str(peer.seen_seconds)),
        (_STOPPED_KEY, "true" if peer.is_stopped else ""),
    )
    version = version_of(PLACEHOLDER_HEARTBEAT, 1)
    values = tuple((str(key), VersionedValue(version, text)) for key, text in fields)
    return EndpointState(peer.endpoint, peer.generation, interval_ms, PLACEHOLDER_HEARTBEAT, 0, 0, values)


def _decode_peer(state: EndpointState) -> SavedPeer:
    values = dict(state.values)
    return SavedPeer(
        state.endpoint,
        values[ApplicationState.HOST_ID].value,
        values[ApplicationState.DC].value,
        values[ApplicationState.RACK].value,
        state.generation,
        int(state.get(_SEEN_KEY) or 0),
        bool(state.get(_STOPPED_KEY)),
    )
