"""The settings of a gossiper: one frozen object that checks itself."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from gossiper.core.application_states import is_key
from gossiper.core.endpoints import Networks, canonical_endpoint, endpoints_of, parse_endpoint
from gossiper.core.exchange.peer_selection import PARTNERS_DEFAULT, PARTNERS_MIN
from gossiper.errors import ConfigError
from gossiper.limits import CHANNELS_MAX, CLUSTER_NAME_BYTES_MAX, INTERVAL_MS_MAX, INTERVAL_MS_MIN
from gossiper.seeds import RELOAD_INTERVAL_SECONDS_MIN, parse_entries
from gossiper.version import __version__
from peerkit.settings import SettingsError, build_from_environment, type_faults

if TYPE_CHECKING:
    from peerkit.tls.credentials import Tls

DATACENTER_DEFAULT: Final = "datacenter1"
RACK_DEFAULT: Final = "rack1"
DIGEST_FORMS: Final = ("compact", "plain")
#: Hosts that mean every address of this machine, and none for others.
_EVERY_ADDRESS: Final = frozenset({"0.0.0.0", "::"})
_DAY_SECONDS: Final = 86_400
#: Settings that are one of a few words.
_WORDS: Final = {
    "initial_status": ("NORMAL", "BOOT", "hibernate"),
    "digest_form": DIGEST_FORMS,
    "failure_detection": ("monitors", "heartbeats"),
    "conviction": ("monitors", "majority"),
}
#: Least and greatest value of numbers.
_RANGES: Final = {
    "interval_seconds": (INTERVAL_MS_MIN / 1000, INTERVAL_MS_MAX / 1000),
    "seed_reload_seconds": (int(RELOAD_INTERVAL_SECONDS_MIN), _DAY_SECONDS),
    "shadow_timeout_seconds": (0.001, _DAY_SECONDS),
    "rpc_timeout_seconds": (0.001, _DAY_SECONDS),
    "shutdown_grace_seconds": (0.001, _DAY_SECONDS),
    "local_pause_seconds": (0.001, _DAY_SECONDS),
    "acceptable_pause_seconds": (0, 3600),
    "forget_seconds": (0, 3650 * _DAY_SECONDS),
    "phi_threshold": (0.1, 1000),
    "monitors": (1, 32),
    "push_fanout": (0, 64),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipConfig:
    """Settings of one node. Only ``cluster_name`` and ``listen`` are required. Times are in seconds.

    The node:
        cluster_name: Nodes with another one are refused. Give each cluster its own, also staging and production.
        listen: ``host:port`` to listen on; port 0 takes a free one. ``host:7000-7019`` takes the first free one of
            these, so that several processes of one machine can have the same settings.
        advertise: ``host:port`` under which other nodes reach this one. Needed when it listens on 0.0.0.0 or ``::``.
            Port 0: the one it listens on. Default: the address of ``listen``.
        data_dir: Directory for the identity of the node. Default: none, so each start is that of a new node, which
            takes the place of the one that was at its address before.
        host_id: UUID of the node. Default: the one in ``data_dir``, which is made at the first start.
        datacenter: Name of its data centre. Default: "datacenter1".
        rack: Name of its rack or zone. Default: "rack1".
        release_version: Version of the application, for operators. Default: the version of this library.
        states: Application states that it publishes from the start, as a mapping of texts. Default: none.

    Joining:
        seeds: Endpoints that are asked first: ``host:port``, ``host:7000-7019``, ``file:/path``, ``dns:name:port`` or
            ``srv:name``. A node without seeds, or a seed that finds nobody at the others, begins a cluster. Default:
            none.
        seed_reload_seconds: How often files and DNS names of seeds are read again. Default: 60.
        shadow_timeout_seconds: How long a start looks for the cluster before it fails, or, for a seed, begins alone.
            Only who does not answer is waited for, not who refuses connections. Default: 30 gossip intervals, at least
            10 s.
        initial_status: "NORMAL"; "BOOT", until the application calls ``set_status("NORMAL")``; or "hibernate".
            Default: "NORMAL".
        replace: Host id or endpoint of a dead node whose place this one takes. Default: none.
        replace_needs_majority: Replace it only while most members are alive, for applications that keep data at
            majorities: else the smaller side of a broken network could replace nodes that live on the other. Default:
            False.
        rejoin: Join although this node has left the cluster for good. Default: False.

    Gossip:
        interval_seconds: Time between two gossip rounds. Default: 1.
        push_fanout: Number of live peers that are told of a change at once, not in the next round. With 0 changes
            spread by rounds only, and crashes are noticed later. Default: 4.
        quiet_keys: Application states that spread by rounds only, as they change all the time. Default: LOAD only.
        partners: Number of peers from which that of a round is drawn, so that their connections stay open; one of them
            is exchanged every 60 rounds. 0: all live peers. Default: 32.
        digest_form: "compact", for peers that understand it, or "plain", for tools that speak only protobuf.
            Default: "compact".

    Failure detection:
        failure_detection: "monitors": a few peers ask each node whether it is alive, and agree when it is not.
            "heartbeats": each node decides alone, from heartbeats that others pass on, as Cassandra does.
            Default: "monitors".
        monitors: Number of peers that monitor each node. Default: 4.
        conviction: Who must agree that a node is DOWN. "monitors": three of them, in small clusters all. "majority":
            more than half of all members, so that the smaller side of a partition declares no node DOWN.
            Default: "monitors".
        phi_threshold: Suspicion above which a node is suspected; 8 is a silence that a healthy node keeps once in 10^8
            times. Default: 8.
        acceptable_pause_seconds: A process may stand still for so long without being suspected. Default: 3.
        local_pause_seconds: After its own process stood still for longer than this, the node suspects no peer for as
            long again. Default: 5; with "heartbeats" at most 10 gossip intervals.
        forget_seconds: A node that has been DOWN for so long is forgotten, as if it had never been there. 0:
            never. Default: 86400 (a day).

    Deadlines:
        rpc_timeout_seconds: Deadline of one message. Default: one gossip interval, at least 2 s.
        shutdown_grace_seconds: How long a stop waits for peers to take the announcement. Default: 2.

    Security:
        allowed_networks: Where other members may be: networks such as ``10.0.0.0/8``, and names of hosts or domains.
            Others are neither remembered nor called, whoever speaks of them. Seeds are always asked. Default: this
            machine if others reach this node at a loopback address, else everywhere.
        tls: Directory with the certificate of this node, as ``gossiper tls`` makes it: ca.crt, tls.crt and tls.key. New
            files are used without a restart. Default: none: everything is plain text, and whoever reaches ``listen``
            can say anything.
        tls_optional: Also speak plain text with nodes that have no TLS yet, while a running cluster changes over.
            Default: False.

    For tests:
        random_seed: Makes the choice of peers repeatable. Default: none.

    Raises:
        ConfigError: lists everything that is wrong.
    """

    cluster_name: str
    listen: str
    advertise: str | None = None
    data_dir: Path | None = None
    host_id: str | None = None
    datacenter: str = DATACENTER_DEFAULT
    rack: str = RACK_DEFAULT
    release_version: str | None = None
    states: Mapping[str, str] | tuple[tuple[str, str], ...] = ()

    seeds: tuple[str, ...] = ()
    seed_reload_seconds: float = 60.0
    shadow_timeout_seconds: float | None = None
    initial_status: str = "NORMAL"
    replace: str | None = None
    replace_needs_majority: bool = False
    rejoin: bool = False

    interval_seconds: float = 1.0
    push_fanout: int = 4
    quiet_keys: tuple[str, ...] = ()
    partners: int = PARTNERS_DEFAULT
    digest_form: str = "compact"

    failure_detection: str = "monitors"
    monitors: int = 4
    conviction: str = "monitors"
    phi_threshold: float = 8.0
    acceptable_pause_seconds: float = 3.0
    local_pause_seconds: float | None = None
    forget_seconds: float = 86_400.0

    rpc_timeout_seconds: float | None = None
    shutdown_grace_seconds: float = 2.0

    allowed_networks: tuple[str, ...] = ()
    tls: Path | None = None
    tls_optional: bool = False

    random_seed: int | None = None

    def __post_init__(self) -> None:
        """Check everything at once."""
        for key in ("data_dir", "tls"):
            path: Any = getattr(self, key)
            if isinstance(path, str):
                object.__setattr__(self, key, Path(path))
        faults = type_faults(self) or [*self._address_faults(), *self._value_faults()]
        if faults:
            raise ConfigError(faults)
        if self.replace is not None:
            object.__setattr__(self, "replace", _canonical_name(self.replace))

    def _address_faults(self) -> list[str]:
        faults, hosts = [], {}
        for key, text in (("listen", self.listen), ("advertise", self.advertise)):
            try:
                if text is not None:
                    endpoints = endpoints_of(text) if key == "listen" else (text,)
                    hosts[key] = parse_endpoint(endpoints[0])[0]
            except ValueError as error:
                faults.append(f"{key}: {error}")
        if hosts.get("advertise") in _EVERY_ADDRESS:
            faults.append(f"advertise: {self.advertise} names no address that others can use")
        if self.advertise is None and hosts.get("listen") in _EVERY_ADDRESS:
            faults.append(f"advertise: needed because listen ({self.listen}) names no address that others can use")
        try:
            parse_entries(self.seeds)
        except ConfigError as error:
            faults += error.faults
        return faults

    def _value_faults(self) -> list[str]:
        faults = []
        name_bytes = len(self.cluster_name.encode())
        if not 1 <= name_bytes <= CLUSTER_NAME_BYTES_MAX:
            faults.append(f"cluster_name: must have 1 to {CLUSTER_NAME_BYTES_MAX} bytes, has {name_bytes}")
        if self.host_id is not None and not _is_uuid(self.host_id):
            faults.append(f"host_id: must be a UUID, is {self.host_id!r}")
        for key, text in (("datacenter", self.datacenter), ("rack", self.rack)):
            if not text or not text.isprintable():
                faults.append(f"{key}: must be printable text, is {text!r}")
        for key, words in _WORDS.items():
            if getattr(self, key) not in words:
                faults.append(f"{key}: must be {', '.join(words[:-1])} or {words[-1]}, is {getattr(self, key)!r}")
        for key, (least, greatest) in _RANGES.items():
            value = getattr(self, key)
            if value is not None and not least <= value <= greatest:
                faults.append(f"{key}: must be {least} to {greatest}, is {value}")
        if self.partners and not PARTNERS_MIN <= self.partners <= CHANNELS_MAX:
            faults.append(f"partners: must be 0 or {PARTNERS_MIN} to {CHANNELS_MAX}, is {self.partners}")
        try:
            Networks(self.allowed_networks)
        except ValueError as error:
            faults.append(f"allowed_networks: {error}")
        wrong = [name for name in self.quiet_keys if not is_key(name)]
        if wrong:
            faults.append(f"quiet_keys: {wrong[0]!r} is not the key of an application state")
        return faults

    def credentials(self) -> Tls | None:
        """The certificate that ``tls`` names.

        Raises:
            ConfigError: its files cannot be used.
        """
        if self.tls is None:
            return None
        from peerkit.tls.credentials import TlsError, tls_in  # noqa: PLC0415 - in-memory users need no gRPC

        try:
            return tls_in(self.tls, self.tls_optional)
        except TlsError as error:
            raise ConfigError([f"tls: {error}"]) from None

    @property
    def interval_ms(self) -> int:
        """The gossip interval as it is published."""
        return round(self.interval_seconds * 1000)

    @property
    def release(self) -> str:
        """RELEASE_VERSION as it is published."""
        return self.release_version or __version__

    @property
    def exchange_timeout_seconds(self) -> float:
        """The deadline of one message in force."""
        return self.rpc_timeout_seconds or max(2.0, self.interval_seconds)

    @property
    def join_timeout_seconds(self) -> float:
        """``shadow_timeout_seconds`` in force."""
        return self.shadow_timeout_seconds or max(10.0, 30 * self.interval_seconds)

    @classmethod
    def from_env(cls, **settings: Any) -> Self:
        """These settings, but environment variables win: ``GOSSIPER_LISTEN`` for ``listen``, and so on for all.

        Lists have commas, as in ``GOSSIPER_SEEDS=10.0.0.1:7000,10.0.0.2:7000`` and ``GOSSIPER_STATES=role=web,zone=a``.

        Raises:
            ConfigError: lists everything that is wrong, also variables for which there is no setting.
        """
        try:
            return build_from_environment(cls, settings, "GOSSIPER_")
        except SettingsError as error:
            raise ConfigError(error.faults) from None

    @classmethod
    def local(cls, *, cluster_name: str = "test", listen: str = "127.0.0.1:0", seeds: tuple[str, ...] = ()) -> Self:
        """Settings for tests and demonstrations on one machine: ten rounds a second."""
        return cls(cluster_name=cluster_name, listen=listen, seeds=seeds, interval_seconds=0.1)


def _is_uuid(text: str) -> bool:
    try:
        uuid.UUID(text)
    except ValueError:
        return False
    return True


def _canonical_name(text: str) -> str:
    """A host id or an endpoint as the cluster writes it; anything else as it is."""
    with suppress(ValueError):
        return str(uuid.UUID(text))
    with suppress(ValueError):
        return canonical_endpoint(text)
    return text
