"""The settings of a node. Their names are the keys of the TOML file and, with dashes, the options of ``kvstore serve``.

Seconds and bytes are plain numbers with the unit in the name.
"""

# ruff: noqa: PLC0415 - `kvstore --help` needs the names of the settings, and not gRPC

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from gossiper.core.endpoints import canonical_endpoint, is_port
from gossiper_tools.kvstore.limits import (
    MAP_BYTES_DEFAULT,
    MAP_BYTES_MAX,
    MAP_BYTES_MIN,
    REPAIR_BYTES_PER_SECOND,
    REPAIR_PERIOD_SECONDS,
    REPAIR_PERIOD_SECONDS_MIN,
    REPLICATION_FACTOR_MAX,
    SCRUB_PERIOD_SECONDS,
    SCRUB_PERIOD_SECONDS_MIN,
)
from peerkit.settings import SettingsError, build, read_toml

if TYPE_CHECKING:
    from antientropy.config import RepairConfig
    from antientropy.core.schedule import SchedulerSettings
    from gossiper import GossipConfig
    from peerkit.tls.credentials import Tls

#: The ports that operators of Cassandra know.
PEERS_PORT: Final = 7000
CLIENTS_PORT: Final = 9042
ADMIN_PORT: Final = 7199
#: The page of `kvstore cluster`.
WEB_PORT: Final = 7300

#: The one keyspace there is.
KEYSPACE: Final = "kv"
#: Published by a node, but not told at once: see :mod:`gossiper_tools.kvstore.bootstrap`.
ROWS_WHOLE_UNTIL: Final = "kvstore.rows-whole-until"

_DAY_SECONDS: Final = 86_400.0
_YEAR_SECONDS: Final = 366 * _DAY_SECONDS
#: The first automatic repair after a start waits until the peers are known.
_FIRST_REPAIR_SECONDS: Final = 60.0
#: Between two looks at the schedule of repairs.
_REPAIR_CHECK_SECONDS: Final = 30.0


def _setting(default: object, metavar: str, text: str) -> Any:
    """A setting, with its text in ``kvstore serve --help``."""
    return field(default=default, metadata={"metavar": metavar, "help": text})


@dataclass(frozen=True, slots=True, kw_only=True)
class KvStoreConfig:
    """Settings of one node. Only ``data_dir`` has no default.

    Raises:
        SettingsError: lists everything that is wrong.
    """

    data_dir: Path = field(
        metadata={"metavar": "DIR", "help": "Rows, generation and host id; made if missing. Required."}
    )
    cluster_name: str = _setting("kvstore", "NAME", "Nodes of another cluster are refused.")
    listen_peers: str = _setting(f"127.0.0.1:{PEERS_PORT}", "HOST:PORT", "For other nodes; port 0 takes a free port.")
    listen_clients: str = _setting(f"127.0.0.1:{CLIENTS_PORT}", "HOST:PORT", "For applications and the other commands.")
    listen_admin: str = _setting(
        str(ADMIN_PORT),
        "[HOST:]PORT",
        "For nodetool. A port alone is a unix socket, which only the same user of this machine reaches.",
    )
    listen_web: str | None = _setting(None, "[HOST:]PORT", "Live page and /metrics, at http://127.0.0.1:PORT/.")
    advertise: str | None = _setting(None, "HOST:PORT", "What other nodes use, if not --listen-peers.")
    advertise_clients: str | None = _setting(None, "HOST:PORT", "What applications use, if not --listen-clients.")
    seeds: tuple[str, ...] = _setting(
        (),
        "HOST:PORT,...",
        "Peer addresses to ask first, or where they are: file:PATH, dns:NAME:PORT, srv:NAME. "
        "Without seeds, this node begins a cluster.",
    )
    datacenter: str = _setting("datacenter1", "NAME", "Where the node is.")
    rack: str = _setting("rack1", "NAME", "Where the node is in its data centre.")
    replace: str | None = _setting(None, "HOST_ID", "Take the place of this dead node, by host id or address.")
    replace_without_majority: bool = _setting(
        False,
        "",
        "Replace it although most nodes are not alive. If they live on the other side of a broken network, "
        "both sides take writes that the other never sees.",
    )
    rejoin: bool = _setting(False, "", "Come back although this node has left the cluster.")
    replication_factor: int = _setting(
        3, "N", "Nodes that the cluster is meant to have: a majority of N must acknowledge a write."
    )
    write_timeout_seconds: float = _setting(2.0, "SECONDS", "How long a majority may take to acknowledge.")
    read_timeout_seconds: float = _setting(5.0, "SECONDS", "How long a majority may take to answer.")
    map_bytes_max: int = _setting(MAP_BYTES_DEFAULT, "BYTES", "The most room for rows on disk.")
    interval_seconds: float = _setting(1.0, "SECONDS", "Gossip interval.")
    phi_threshold: float = _setting(8.0, "PHI", "Suspect a node above this value of phi.")
    shutdown_grace_seconds: float = _setting(2.0, "SECONDS", "How long a clean stop waits for requests and peers.")
    tls: Path | None = _setting(  # noqa: RUF009 - it makes a field
        None, "DIR", "Certificate of this node, as `gossiper tls node` makes it. Without it all is plain text."
    )
    tls_optional: bool = _setting(False, "", "Speak plain text, too, while a running cluster changes over to TLS.")
    repair_period_seconds: float = _setting(
        REPAIR_PERIOD_SECONDS, "SECONDS", "Repair every range so often; 0: only when asked."
    )
    repair_window: str | None = _setting(None, "HH:MM-HH:MM", "Begin automatic repairs only then, in local time.")
    repair_bytes_per_second: float = _setting(
        REPAIR_BYTES_PER_SECOND, "BYTES", "The most that repairs move; 0: no limit."
    )
    scrub_period_seconds: float = _setting(
        SCRUB_PERIOD_SECONDS, "SECONDS", "Read and check all rows once in this time; 0: never."
    )
    gossip: Mapping[str, object] = field(
        default_factory=dict,
        metadata={"metavar": "", "help": "Other settings of gossiper.GossipConfig. In the file only."},
    )

    def __post_init__(self) -> None:
        """Check everything at once."""
        faults = self._faults()
        if faults:
            raise SettingsError(faults)

    def _faults(self) -> list[str]:
        faults: list[str] = []
        try:
            self.gossip_config()
        except SettingsError as error:
            faults += error.faults
        faults += self._listener_faults()
        for key, least, most, off in (
            ("replication_factor", 1, REPLICATION_FACTOR_MAX, ""),
            ("write_timeout_seconds", 0.001, 3600, ""),
            ("read_timeout_seconds", 0.001, 3600, ""),
            ("map_bytes_max", MAP_BYTES_MIN, MAP_BYTES_MAX, ""),
            ("repair_bytes_per_second", 0, 1e12, ""),
            ("repair_period_seconds", REPAIR_PERIOD_SECONDS_MIN, _YEAR_SECONDS, "0 (off) or "),
            ("scrub_period_seconds", SCRUB_PERIOD_SECONDS_MIN, _YEAR_SECONDS, "0 (off) or "),
        ):
            value = getattr(self, key)
            if not least <= value <= most and not (off and value == 0):
                faults.append(f"{key}: must be {off}{least:.10g} to {most:.0f}, is {value}")
        return faults + self._window_faults()

    def _listener_faults(self) -> list[str]:
        faults = []
        taken: dict[str, str] = {self.listen_peers: "listen_peers"}  # the gossiper checks this one
        for key in ("listen_clients", "listen_admin", "listen_web", "advertise_clients"):
            text: str | None = getattr(self, key)
            if text is None or (key in {"listen_admin", "listen_web"} and is_port(text)):
                continue
            try:
                endpoint = canonical_endpoint(text)
            except ValueError as error:
                faults.append(f"{key}: {error}")
                continue
            if endpoint in taken and not endpoint.endswith(":0") and key != "advertise_clients":
                faults.append(f"{key}: is the same as {taken[endpoint]}; each listener needs a port of its own")
            taken.setdefault(endpoint, key)
        if self.advertise_clients is None and self.listen_clients.startswith(("0.0.0.0:", "[::]:")):
            faults.append(
                f"advertise_clients: needed because listen_clients ({self.listen_clients}) names no address that "
                "applications can use"
            )
        return faults

    def _window_faults(self) -> list[str]:
        if self.repair_window is None:
            return []
        from antientropy.core.schedule import Window

        try:
            Window.parse(self.repair_window)
        except ValueError as error:
            return [f"repair_window: {error}"]
        if 0 < self.repair_period_seconds < _DAY_SECONDS:
            return [
                (
                    f"repair_window: needs repair_period_seconds of at least {_DAY_SECONDS:g} (it is "
                    f"{self.repair_period_seconds:g}), because no repair begins outside of the window"
                )
            ]
        return []

    def gossip_config(self, *, states: Mapping[str, str] | None = None) -> GossipConfig:
        """The settings of the gossiper; ``states`` are published from the start.

        Raises:
            SettingsError: with the names that the settings have here.
        """
        from gossiper import GossipConfig

        values: dict[str, object] = {
            name: getattr(self, name)
            for name in (
                *("cluster_name", "advertise", "seeds", "datacenter", "rack", "replace", "rejoin"),
                *("interval_seconds", "phi_threshold", "shutdown_grace_seconds", "tls", "tls_optional"),
            )
        }
        origins = {**{name: name for name in values}, "listen": "listen_peers"}
        values |= {
            "listen": self.listen_peers,
            "data_dir": self.data_dir / "gossip",
            "quiet_keys": (ROWS_WHOLE_UNTIL,),
            "replace_needs_majority": not self.replace_without_majority,
            # A node that is DOWN may still have rows that were deleted. Only an operator knows that it will not return.
            "forget_seconds": 0,
            "states": states or {},
        }
        return build(GossipConfig, {**self.gossip, **values}, source="gossip", origins=origins)

    def repair_config(self) -> RepairConfig:
        """The settings of the repair service."""
        from antientropy.config import RepairConfig
        from gossiper_tools.kvstore.versions import seconds_of, version_at

        return RepairConfig(
            data_dir=self.data_dir / "repair",
            tls=self.tls,
            tls_optional=self.tls_optional,
            version_at=version_at,
            version_time=seconds_of,
            scrub_period_seconds=self.scrub_period_seconds,
            bytes_per_second=self.repair_bytes_per_second or None,
        )

    def scheduler_settings(self) -> SchedulerSettings:
        """When repairs begin by themselves."""
        from antientropy.core.schedule import SchedulerSettings

        period_seconds = self.repair_period_seconds
        return SchedulerSettings(
            enabled=period_seconds > 0,
            period_seconds=period_seconds or REPAIR_PERIOD_SECONDS,
            windows=(self.repair_window,) if self.repair_window and period_seconds else (),
            initial_delay_seconds=min(_FIRST_REPAIR_SECONDS, period_seconds / 10),
            check_interval_seconds=max(0.1, min(_REPAIR_CHECK_SECONDS, period_seconds / 10)),
        )

    def credentials(self) -> Tls | None:
        """The certificate that ``tls`` names.

        Raises:
            ConfigError: its files cannot be used.
        """
        return self.gossip_config().credentials()


def load_config(path: Path | None, options: Mapping[str, Any]) -> KvStoreConfig:
    """The settings from a TOML file (or none) and from the command line, which wins.

    Raises:
        SettingsError: lists all faults of both; each names its source, the key and what is allowed.
    """
    values = {} if path is None else read_toml(path)
    origins = {key: f"command line: {key}" for key in options}
    return build(
        KvStoreConfig,
        {**values, **options},
        source=str(path or "command line"),
        origins=origins,
        base_dir=None if path is None else path.parent,
    )
