"""The messages of gossip as plain values; ``proto/gossiper/v1/gossip.proto`` is their form on the wire.

An exchange of digests:

    A -- SYN   digests of all endpoints that A knows ---------> B
    A <- ACK   what is newer at B, and what B wants from A ---- B
    A -- ACK2  what B wants, if anything ----------------------> B

An ACK2 is also sent without an exchange, to tell news at once. ``wire.codec`` encodes, decodes and validates messages.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NoReturn, Protocol

import numpy as np
from numpy.typing import NDArray

from gossiper.core.versions import tick_of

#: The version of the protocol that this code speaks.
PROTOCOL_VERSION: Final = 1
#: The generation of a sender that has not joined yet.
SHADOW_GENERATION: Final = 0

# Columns have one entry per endpoint.
Rows = NDArray[np.intp]
"""Row numbers of the endpoint table."""
Mask = NDArray[np.bool_]
Int64Column = NDArray[np.int64]
Symbols = NDArray[np.uint8]


class Liveness(StrEnum):
    """How a node sees an endpoint."""

    UNKNOWN = "unknown"
    """Others tell of it; it has not answered an ECHO in this generation yet."""
    ALIVE = "alive"
    """It answered an ECHO in this generation, and signs of life keep coming."""
    DOWN = "down"
    """It was silent for too long, or said itself that it stopped."""
    SUSPECT = "suspect"
    """Some monitor gets no answer. It counts as alive until enough monitors agree that it is down."""


#: The allowed changes of liveness, enforced by ``EndpointTable.set_liveness``. Every state can return to UNKNOWN, which
#: happens when the endpoint starts a higher generation or its slot is freed.
LIVENESS_TRANSITIONS: Final = MappingProxyType(
    {
        Liveness.UNKNOWN: frozenset({Liveness.ALIVE, Liveness.DOWN}),
        Liveness.ALIVE: frozenset({Liveness.SUSPECT, Liveness.DOWN, Liveness.UNKNOWN}),
        Liveness.SUSPECT: frozenset({Liveness.ALIVE, Liveness.DOWN, Liveness.UNKNOWN}),
        Liveness.DOWN: frozenset({Liveness.ALIVE, Liveness.UNKNOWN}),
    }
)


@dataclass(frozen=True, slots=True)
class VersionedValue:
    """One application state of one endpoint. A deletion is a value, too."""

    version: int
    value: str
    deleted: bool = False
    expires_at_ms: int = 0
    """Wall-clock milliseconds after which the value counts as absent everywhere; 0: never."""


class States(dict[str, VersionedValue]):
    """Application states by key, as they were at one moment: for sets, JSON, pickle and other threads."""

    def __hash__(self) -> int:  # type: ignore[override]
        """Nobody can change it."""
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[type[States], tuple[dict[str, VersionedValue]]]:
        """Filled at once when it is copied, as nothing can be added."""
        return States, (dict(self),)

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise TypeError("what a member has published cannot be changed here; publish() changes the values of this node")

    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = pop = popitem = setdefault = update = _refuse


@dataclass(frozen=True, slots=True)
class Sender:
    """Who sends a message."""

    cluster_name: str
    protocol_version: int
    endpoint: str
    generation: int
    host_id: str = ""
    """As the certificate of the sender proves it; empty without TLS. It is not sent."""


_NO_NUMBERS: Final = np.zeros(0, dtype=np.int64)


@dataclass(frozen=True, slots=True, eq=False)
class DigestColumns:
    """Digests of many endpoints, as columns of the same length and order. Endpoints are canonical and unique."""

    endpoints: tuple[str, ...]
    generations: Int64Column
    heartbeats: Int64Column
    states_versions: Int64Column

    def __len__(self) -> int:
        """The number of endpoints."""
        return len(self.endpoints)

    def __eq__(self, other: object) -> bool:
        """Equal when every column is."""
        if not isinstance(other, DigestColumns):
            return NotImplemented
        return (
            self.endpoints == other.endpoints
            and bool(np.array_equal(self.generations, other.generations))
            and bool(np.array_equal(self.heartbeats, other.heartbeats))
            and bool(np.array_equal(self.states_versions, other.states_versions))
        )

    __hash__ = None  # type: ignore[assignment]  # arrays cannot be hashed

    @classmethod
    def empty(cls) -> DigestColumns:
        """No digests."""
        return cls((), _NO_NUMBERS, _NO_NUMBERS, _NO_NUMBERS)

    @classmethod
    def from_rows(cls, rows: list[tuple[str, int, int, int]]) -> DigestColumns:
        """From (endpoint, generation, heartbeat, states_version) tuples."""
        numbers = np.array([row[1:] for row in rows], dtype=np.int64).reshape(-1, 3).T
        return cls(tuple(row[0] for row in rows), *numbers)


@dataclass(frozen=True, slots=True)
class EndpointState:
    """The values that an endpoint published in one generation after ``from_version``, as far as the sender knows it.

    A receiver that knows everything up to ``from_version`` knows everything up to ``states_version`` afterwards.
    ``reset``: these are all values there are; others, up to ``states_version``, no longer exist.
    """

    endpoint: str
    generation: int
    interval_ms: int
    heartbeat: int
    from_version: int
    states_version: int
    values: tuple[tuple[str, VersionedValue], ...] = ()
    gc_version: int = 0
    """The owner has dropped deletions up to this version."""
    reset: bool = False

    @property
    def latest_version(self) -> int:
        """The newest version that is named here."""
        return max(self.states_version, self.gc_version, *(value.version for _, value in self.values), 0)

    @property
    def latest_tick(self) -> int:
        """The tick of the newest version."""
        return tick_of(self.latest_version)

    def get(self, key: str) -> str | None:
        """The value of an application state; None when the message has none."""
        return next((value.value for name, value in self.values if name == key and not value.deleted), None)


class Signatures(Protocol):
    """How members prove what they publish; without TLS they do not.

    A signature is of the whole state of an endpoint: its generation, and every value with its version. It is one of
    these values itself, so whoever passes them on passes on the proof. Heartbeats are not signed.
    """

    @property
    def certificate(self) -> str:
        """Of this node, as it is published; another one after a renewal."""
        ...

    def sign(self, whole: EndpointState) -> EndpointState:
        """``whole`` with the signature of this node."""
        ...

    def fault(self, whole: EndpointState) -> str:
        """Why ``whole`` is not believed; "" when it was signed by its owner, or is a removal that an operator wants."""
        ...


@dataclass(slots=True, eq=False)  # not frozen: making a frozen one takes three times as long
class CompactDigests:
    """The columns of a compact SYN, see ``exchange.compact``; fields as in the proto file, decoded.

    ``symbols`` has length ``count``; ``escapes`` has one entry per symbol 0; ``recent_index`` ascends strictly and is
    below ``count``.
    """

    cut_ms: int
    count: int
    roster_hash: bytes
    base: int
    symbols: Symbols
    escapes: Int64Column
    behind_hash: int
    recent_ticks: int
    recent_index: Int64Column
    recent_offsets: Int64Column
    states_hash: int


@dataclass(slots=True, eq=False)  # see CompactDigests
class CompactAnswer:
    """The columns of a compact ACK. ``symbols`` has the length of the SYN's roster, or 0 when nothing is newer."""

    symbols: Symbols
    escapes: Int64Column
    request_index: Int64Column
    request_versions: Int64Column
    behind_heartbeats: Int64Column
    differs: bool = False
    """More differs than the columns show."""


@dataclass(frozen=True, slots=True)
class GossipDigestSyn:
    """First leg: digests of everything that the sender knows, at its wall-clock time ``as_of_ms``.

    With ``compact``, ``digests`` holds only the endpoints that ``compact`` does not cover.
    """

    sender: Sender
    as_of_ms: int
    digests: DigestColumns
    compact: CompactDigests | None = None
    context: object = field(default=None, compare=False)
    """Kept by the sender to understand the ACK. It is not sent."""
    receiver: str = ""
    """Host id of the node that is meant; empty: whoever is there. Any other node refuses the message."""


@dataclass(frozen=True, slots=True)
class GossipDigestAck:
    """Second leg: what is newer at the receiver of the SYN, and what it wants."""

    sender: Sender
    as_of_ms: int
    requests: DigestColumns
    """Wanted: application states newer than ``states_version`` in that generation."""
    heartbeats: DigestColumns
    """Endpoints of which only the heartbeat is newer here."""
    states: tuple[EndpointState, ...]
    deferred: int = 0
    """How many more endpoint states did not fit."""
    compact: CompactAnswer | None = None


@dataclass(frozen=True, slots=True)
class Suspicion:
    """``observer`` says: ``endpoint`` has not answered since its ``heartbeat`` in ``generation``."""

    endpoint: str
    generation: int
    heartbeat: int
    observer: str


@dataclass(frozen=True, slots=True)
class UserEvent:
    """The application on ``endpoint`` tells every node something."""

    endpoint: str
    name: str
    payload: bytes = b""
    generation: int = 0
    lamport_time: int = 0
    """Greater than that of every user event and query that ``endpoint`` had heard of before."""


@dataclass(frozen=True, slots=True)
class Query:
    """The application on ``endpoint`` asks a question, which each node may answer once within the timeout."""

    endpoint: str
    name: str
    payload: bytes = b""
    timeout_ms: int = 0
    endpoints: tuple[str, ...] = ()
    """Who is asked; empty: everybody."""
    where: tuple[str, str] | None = None
    """Only nodes that publish this application state, (key, value), are asked."""
    opinion_of: str = ""
    """Not the application is asked, but the gossiper: what does it think of this endpoint?"""
    generation: int = 0
    lamport_time: int = 0
    """See :class:`UserEvent`."""


@dataclass(frozen=True, slots=True)
class Opinion:
    """How ``peer`` sees an endpoint, at the time of its answer."""

    peer: str
    liveness: Liveness | None = None
    """None: the peer did not answer in time."""
    generation: int = 0
    """0: it does not know the endpoint, or only from an earlier run. With liveness UNKNOWN and no heartbeat: it has
    forgotten the endpoint, and refuses states up to this generation."""
    heartbeat: int = 0
    silence_seconds: float | None = None
    """Since the last sign of life, whoever told it; None: there was none."""
    direct_silence_seconds: float | None = None
    """Since the endpoint last answered the peer itself; None: it never did."""
    monitoring: bool = False
    """The peer is a monitor of the endpoint: its vote counts."""
    suspecting: bool = False
    """The peer gets no answer from the endpoint."""

    @property
    def answered(self) -> bool:
        """Whether the peer answered the question."""
        return self.liveness is not None


@dataclass(frozen=True, slots=True)
class PeerView:
    """How ``peer`` sees all other members, at the time of its answer."""

    peer: str
    not_alive: Mapping[str, Liveness] | None = None
    """DOWN, UNKNOWN, or SUSPECT when the peer itself gets no answer from that member; it sees all others as alive.
    None: the peer did not answer in time."""
    left_out: int = 0
    """How many more it does not see as alive, for which the answer had no room."""


@dataclass(frozen=True, slots=True)
class QueryAnswer:
    """The answer of ``peer`` to the query with this generation and Lamport time."""

    peer: str
    payload: bytes = b""
    generation: int = 0
    lamport_time: int = 0
    opinion: Opinion | None = None


@dataclass(frozen=True, slots=True)
class GossipDigestAck2:
    """Third leg, and every message that tells news at once."""

    sender: Sender
    states: tuple[EndpointState, ...]
    hops: int = 0
    """0: meant for the receiver only. Else it is a rumour: who learns something from it passes it on."""
    suspicions: tuple[Suspicion, ...] = ()
    user_events: tuple[UserEvent | Query, ...] = ()
    answers: tuple[QueryAnswer, ...] = ()
    receiver: str = ""
    """As in :class:`GossipDigestSyn`."""


@dataclass(frozen=True, slots=True)
class GossipDigestAck2Reply:
    """How many of the endpoint states were news to the receiver."""

    news: int


@dataclass(frozen=True, slots=True)
class EchoRequest:
    """Asks the receiver for a sign of life in ``generation``."""

    sender: Sender
    generation: int


@dataclass(frozen=True, slots=True)
class EchoReply:
    """The sign of life: the generation (in ``sender``) and heartbeat of the node that answers."""

    sender: Sender
    heartbeat: int
    heartbeat_age_ms: int = 0
    """For how long that heartbeat has been due, by the clock of its owner."""


@dataclass(frozen=True, slots=True)
class IndirectEchoRequest:
    """Asks the receiver to send an ECHO to ``endpoint``."""

    sender: Sender
    endpoint: str
    generation: int


@dataclass(frozen=True, slots=True)
class IndirectEchoReply:
    """The ECHO will be sent; if it is answered, an ACK2 tells the new heartbeat."""

    sender: Sender


Request = GossipDigestSyn | GossipDigestAck2 | EchoRequest | IndirectEchoRequest
Reply = GossipDigestAck | GossipDigestAck2Reply | EchoReply | IndirectEchoReply
Message = Request | Reply
