"""The settings of a node.

Each setting is a key in the TOML file and, with dashes instead of underscores, an option of ``kvstore serve``.
Durations and sizes are plain numbers, with the unit in the name of the setting.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from antientropy.limits import SCRUB_PERIOD_SECONDS
from antientropy.sharding.limits import REPLICATION_FACTOR_MAX
from gossiper.core.model.endpoints import canonical_endpoint, is_port
from gossiper_tools.kvstore.limits import (
    MAP_BYTES_DEFAULT,
    MAP_BYTES_MAX,
    MAP_BYTES_MIN,
    REPAIR_BYTES_PER_SECOND,
    REPAIR_PERIOD_SECONDS,
    REPAIR_PERIOD_SECONDS_MIN,
    SCRUB_PERIOD_SECONDS_MIN,
)
from peerkit import system
from peerkit.settings import SettingsError, build, find_type_errors, read_toml
from peerkit.tls.settings import copy_security_settings
lazy from antientropy.config import RepairConfig
lazy from antientropy.core.repair_schedule import SchedulerSettings, Window
lazy from gossiper import GossipConfig

#: The default ports, which are the same as Cassandra's.
PEERS_PORT: Final = 7000
CLIENTS_PORT: Final = 9042
#: The default port of the web page that `kvstore cluster` serves.
WEB_PORT: Final = 7300

#: The default name of a cluster.
CLUSTER_NAME: Final = "kvstore"
#: The name of the store's only keyspace.
KEYSPACE: Final = "kv"

_DAY_SECONDS: Final = 86_400.0
_YEAR_SECONDS: Final = 366 * _DAY_SECONDS


def _setting(default: object, metavar: str, help_text: str, *, is_secret: bool = False) -> Any:
    """Return a dataclass field for a setting, with the metavar and help text for ``kvstore serve --help``."""
    return field(default=default, repr=not is_secret, metadata={"metavar": metavar, "help": help_text})


@dataclass(frozen=True, slots=True, kw_only=True)
class KvStoreConfig:
    """The settings of one node. Only ``data_dir`` is required.

    Args:
        data_dir: The directory for the rows, the gossip generation and the host ID. It is created if necessary.
        cluster_name: The name of the cluster. Nodes with a different name are rejected.
        listen: The ``host:port`` to listen on for peers and nodetool. Port 0 selects a free port.
        listen_clients: The ``host:port`` to listen on for clients.
        listen_web: The ``[host:]port`` on which to serve the status page and ``/metrics``, or None to disable both.
        web_hosts: Further host names under which ``listen_web`` may be requested, such as that of a reverse proxy.
        advertise: The address at which other nodes reach this one, if it differs from ``listen``.
        seeds: The peers to contact at startup, each as ``host:port``, ``file:PATH``, ``dns:NAME:PORT`` or
            ``srv:NAME``. Without seeds, a new node starts a new cluster.
        replace: The host ID or address of a dead node that this node replaces.
        replace_without_majority: Whether to replace the node even if a majority of the nodes are down. If they are
            only partitioned away, both sides accept writes that the other never sees.
        rejoin: Whether the node may rejoin a cluster that it has left.
        replication_factor: The number of copies of each row in a new cluster. By default, it is 3 for a new cluster,
            and otherwise the cluster's. A node with another value than the cluster's is rejected.
        request_timeout_seconds: The time allowed for a majority to acknowledge a write or to respond to a read.
        map_bytes_max: The maximum size of the row store on disk, in bytes.
        interval_seconds: The time between gossip rounds.
        secret: The secret of the cluster and its clients, as in :class:`gossiper.GossipConfig`. Without any of these
            four settings, ``GOSSIPER_SECRET`` applies, or else the node is private to the current user.
        secret_file: A file with the secret, or with one secret per line.
        plaintext: Whether anyone who can connect may read and write all rows, without encryption.
        tls: The directory that holds the node's own certificate, as created by ``gossiper tls node``.
        tls_roles: The roles of certificates that were issued by another tool, as ``URI=CLUSTER/ROLE`` entries.
        repair_period_seconds: The time between scheduled repairs of each partition, or 0 to repair only on request.
            With 0, a node that was down does not catch up by itself either.
        repair_window: The local time of day, as ``HH:MM-HH:MM``, during which scheduled repairs may start.
        repair_bytes_per_second: The maximum rate at which repairs stream data, or 0 for no limit.
        scrub_period_seconds: The duration of one scrub, which reads and verifies every row, or 0 to disable scrubbing.
        gossip: Additional settings for :class:`gossiper.GossipConfig`.

    Raises:
        SettingsError: One or more settings are invalid. The error lists all of them.

    Example:
        >>> from pathlib import Path
        >>> from gossiper_tools.kvstore import KvStoreConfig
        >>> config = KvStoreConfig(data_dir=Path("data"), listen="127.0.0.2:7000", seeds=("127.0.0.1:7000",))
        >>> config.listen_clients
        '127.0.0.1:9042'
    """

    data_dir: Path = field(
        metadata={"metavar": "DIR", "help": "Directory for the node's data, created if necessary. Required."}
    )
    cluster_name: str = _setting(CLUSTER_NAME, "NAME", "Name of the cluster. Nodes with another name are rejected.")
    listen: str = _setting(
        f"127.0.0.1:{PEERS_PORT}", "HOST:PORT", "Address for other nodes and nodetool. Port 0 selects a free port."
    )
    listen_clients: str = _setting(f"127.0.0.1:{CLIENTS_PORT}", "HOST:PORT", "Address to listen on for clients.")
    listen_web: str | None = _setting(
        None, "[HOST:]PORT", "Serve a status page and /metrics at http://127.0.0.1:PORT/."
    )
    web_hosts: tuple[str, ...] = _setting(
        (), "NAME,...", "Also serve the page under these host names. *.example.com covers a domain."
    )
    advertise: str | None = _setting(None, "HOST:PORT", "Address that other nodes connect to, if not --listen.")
    seeds: tuple[str, ...] = _setting(
        (),
        "HOST:PORT,...",
        "Peers to contact at startup, or a source of their addresses: file:PATH, dns:NAME:PORT or srv:NAME. "
        "Without seeds, a new node starts a new cluster.",
    )
    replace: str | None = _setting(None, "HOST_ID", "Replace the dead node with this host ID or address.")
    replace_without_majority: bool = _setting(
        False,
        "",
        "Replace the node even if a majority of the nodes are down. If they are only partitioned away, "
        "both sides accept writes that the other never sees.",
    )
    rejoin: bool = _setting(False, "", "Rejoin a cluster that this node has left.")
    replication_factor: int | None = _setting(
        None, "N", "Number of copies of each row in a new cluster.  [default: the cluster's, or 3]"
    )
    request_timeout_seconds: float = _setting(5.0, "SECONDS", "How long a read or write waits for a majority.")
    map_bytes_max: int = _setting(
        min(MAP_BYTES_DEFAULT, system.MAPPED_BYTES_MAX), "BYTES", "Maximum size of the row store on disk."
    )
    interval_seconds: float = _setting(1.0, "SECONDS", "Gossip interval.")
    # This setting has no option, because other users can read the arguments of a process.
    secret: str | tuple[str, ...] | None = _setting(
        None, "", "The output of `gossiper secret`. Only available in the file.", is_secret=True
    )
    secret_file: Path | None = _setting(  # noqa: RUF009 - returns a dataclass field
        None,
        "FILE",
        "File with the output of `gossiper secret`. Default: $GOSSIPER_SECRET, or private to this user.",
        is_secret=True,
    )
    plaintext: bool = _setting(False, "", "Let anyone read and write all rows, without encryption.")
    tls: Path | None = _setting(  # noqa: RUF009 - returns a dataclass field
        None, "DIR", "Node certificate directory, created by `gossiper tls node`, instead of a secret."
    )
    tls_roles: tuple[str, ...] = _setting(
        (), "URI=CLUSTER/ROLE,...", "Roles for SPIFFE ids issued by another tool. Ids that are not listed get no role."
    )
    repair_period_seconds: float = _setting(
        REPAIR_PERIOD_SECONDS,
        "SECONDS",
        "Time between scheduled repairs. 0 disables them, and catching up after an outage.",
    )
    repair_window: str | None = _setting(None, "HH:MM-HH:MM", "Start scheduled repairs only in this local time window.")
    repair_bytes_per_second: float = _setting(
        REPAIR_BYTES_PER_SECOND, "BYTES", "Maximum streaming rate of repairs. 0 means no limit."
    )
    scrub_period_seconds: float = _setting(
        SCRUB_PERIOD_SECONDS, "SECONDS", "Read and verify every row once per period. 0 disables scrubbing."
    )
    gossip: Mapping[str, object] = field(
        default_factory=dict,
        metadata={"metavar": "", "help": "Additional settings for gossiper.GossipConfig. Only available in the file."},
    )

    def __post_init__(self) -> None:
        """Validate the settings and report all errors together."""
        if errors := find_type_errors(self):
            raise SettingsError(errors)
        object.__setattr__(self, "data_dir", Path(self.data_dir))
        if errors := list(self._find_errors()):
            raise SettingsError(errors)

    def _find_errors(self) -> Iterator[str]:
        try:
            self.gossip_config()
        except SettingsError as error:
            yield from error.problems
        yield from self._find_listener_errors()
        for key, minimum, maximum, zero_hint in (
            ("replication_factor", 1, REPLICATION_FACTOR_MAX, ""),
            ("request_timeout_seconds", 0.001, 3600, ""),
            ("map_bytes_max", MAP_BYTES_MIN, MAP_BYTES_MAX, ""),
            ("repair_bytes_per_second", 0, 1e12, ""),
            ("repair_period_seconds", REPAIR_PERIOD_SECONDS_MIN, _YEAR_SECONDS, "0 (off) or "),
            ("scrub_period_seconds", SCRUB_PERIOD_SECONDS_MIN, _YEAR_SECONDS, "0 (off) or "),
        ):
            value = getattr(self, key)
            if value is not None and not minimum <= value <= maximum and not (zero_hint and value == 0):
                yield f"{key}: must be {zero_hint}between {minimum:.10g} and {maximum:.0f}, got {value}"
        yield from self._find_window_errors()

    def _find_listener_errors(self) -> Iterator[str]:
        keys_by_endpoint: dict[str, str] = {self.listen: "listen"}  # GossipConfig validates listen.
        for key in ("listen_clients", "listen_web"):
            address: str | None = getattr(self, key)
            if address is None or (key == "listen_web" and is_port(address)):
                continue
            try:
                endpoint = canonical_endpoint(address)
            except ValueError as error:
                yield f"{key}: {error}"
                continue
            if endpoint in keys_by_endpoint and not endpoint.endswith(":0"):
                yield f"{key}: {endpoint} is also used by {keys_by_endpoint[endpoint]}; give each listener its own port"
            keys_by_endpoint.setdefault(endpoint, key)

    def _find_window_errors(self) -> Iterator[str]:
        if self.repair_window is None:
            return
        try:
            Window.parse(self.repair_window)
        except ValueError as error:
            yield f"repair_window: {error}"
            return
        if 0 < self.repair_period_seconds < _DAY_SECONDS:
            yield (
                f"repair_window: requires repair_period_seconds to be at least {_DAY_SECONDS:g} (got "
                f"{self.repair_period_seconds:g}), because repairs do not start outside the window"
            )

    def gossip_config(self) -> GossipConfig:
        """Build the configuration of the node's gossiper.

        Returns:
            The gossip settings.

        Raises:
            SettingsError: A gossip setting is invalid. The error uses the setting names of this class.
        """
        shared_names = ("cluster_name", "listen", "advertise", "seeds", "web_hosts", "interval_seconds")
        values: dict[str, object] = {name: getattr(self, name) for name in shared_names} | copy_security_settings(self)
        origins = {name: name for name in values}
        values["data_dir"] = self.data_dir / "gossip"
        if errors := [
            f"gossip: {key}: cannot be set here; use the top-level setting {key}"
            for key in self.gossip
            if key in values
        ]:
            raise SettingsError(errors)
        return build(GossipConfig, {**self.gossip, **values}, source="gossip", origins=origins)

    def repair_config(self) -> RepairConfig:
        """Build the configuration of the node's repair service.

        Returns:
            The repair settings.
        """
        return RepairConfig(
            data_dir=self.data_dir / "repair",
            scrub_period_seconds=self.scrub_period_seconds,
            bytes_per_second=self.repair_bytes_per_second or None,
        )

    def scheduler_settings(self) -> SchedulerSettings:
        """Build the configuration of the node's repair scheduler.

        Returns:
            The schedule, which is disabled if ``repair_period_seconds`` is 0.
        """
        period_seconds = self.repair_period_seconds
        return SchedulerSettings(
            enabled=period_seconds > 0,
            period_seconds=period_seconds or REPAIR_PERIOD_SECONDS,
            windows=(self.repair_window,) if self.repair_window and period_seconds else (),
        )


def load_config(path: Path | None, options: Mapping[str, Any]) -> KvStoreConfig:
    """Load the settings from an optional TOML file and from command-line options, which take precedence.

    Returns:
        The validated settings.

    Raises:
        SettingsError: One or more settings are invalid. Each entry gives the source, the key and the allowed values.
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
