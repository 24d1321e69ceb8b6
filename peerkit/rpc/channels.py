"""gRPC for peers that come and go: channels, servers, refusal of what is no protobuf, and messages made of reports.

The options replace defaults of gRPC that do harm here: it waits up to 120 s before it connects again, notices a dead
connection after minutes, asks an HTTP proxy of the environment, and lets two processes share one port.
"""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import ipaddress
import os
import resource
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from types import MappingProxyType
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

import grpc
import grpc.aio
from google.protobuf.message import Message

from peerkit.rpc.admission import AdmissionInterceptor, OnMalformed
from peerkit.rpc.unix_socket import claim_socket
from peerkit.tls.credentials import Tls
from peerkit.tls.dual_port import DualPortProxy

# Otherwise the C core writes a line to standard error for every connection that ends without a goodbye.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

#: Of a message, in both directions; the default of gRPC for what is received.
MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024

_COMMON_OPTIONS: Final[Mapping[str, int]] = {
    "grpc.max_receive_message_length": MESSAGE_BYTES_MAX,
    "grpc.max_send_message_length": MESSAGE_BYTES_MAX,
    # A dead connection is noticed after 15 s, not after the minutes that TCP takes.
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 5_000,
    "grpc.http2.ping_timeout_ms": 3_000,
    "grpc.http2.min_ping_interval_without_data_ms": 5_000,
}
CHANNEL_OPTIONS: Final[Mapping[str, int]] = MappingProxyType(
    {
        **_COMMON_OPTIONS,
        "grpc.initial_reconnect_backoff_ms": 500,
        "grpc.min_reconnect_backoff_ms": 5_000,
        "grpc.max_reconnect_backoff_ms": 2_000,
        "grpc.dns_min_time_between_resolutions_ms": 5_000,
        "grpc.service_config_disable_resolution": 1,
        "grpc.enable_http_proxy": 0,
        # Otherwise a new channel shares the connection of an old one to the same address, and its waiting time.
        "grpc.use_local_subchannel_pool": 1,
    }
)
SERVER_OPTIONS: Final[Mapping[str, int]] = MappingProxyType(
    {
        **_COMMON_OPTIONS,
        "grpc.so_reuseport": 0,
        # Otherwise gRPC takes megabytes of a message that nobody reads yet.
        "grpc.http2.bdp_probe": 0,
        # Connections that send nothing are closed after 3 s, those without a call after 10 min.
        "grpc.server_handshake_timeout_ms": 3_000,
        "grpc.max_connection_idle_ms": 600_000,
    }
)

#: Connections end within an hour (gRPC adds up to a tenth to the age), so that names are looked up again, and nobody
#: stays whose certificate has ended. Not for calls that may take longer.
CONNECTION_AGE: Final[Mapping[str, int]] = MappingProxyType(
    {"max_connection_age_ms": 3_000_000, "max_connection_age_grace_ms": 240_000}
)
#: With new certificates, calls go on over old connections for so long at most.
CONNECTION_SECONDS_MAX: Final = 3_600.0
#: Files that are left for other listeners and the rest of the process, for each that connections to one may take.
_FILES_PER_CONNECTION: Final = 4
#: To one listener, at some 20 kB each.
_CONNECTIONS_MAX: Final = 16_384

#: Two are needed (handler done, task around it done), measured with grpcio 1.85.
_TURNS_AFTER_STOP: Final = 4
#: An address of a host name that this machine does not have is no fault while it has another one.
_NOT_HERE: Final = {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}
_ADVICE: Final = {
    errno.EADDRINUSE: "; stop the process that uses it, or choose another port",
    errno.EADDRNOTAVAIL: "; this machine has no such address",
    errno.EACCES: "; ports below 1024 need a privilege",
}


#: Of servers that take plain text, too.
_both_ways: Final[WeakKeyDictionary[grpc.aio.Server, DualPortProxy]] = WeakKeyDictionary()


class ListenError(Exception):
    """A server cannot listen; the message says why and what to do."""


class PortInUseError(ListenError):
    """Another process listens there."""


def open_channel(endpoint: str, credentials: grpc.ChannelCredentials | None = None, **options: int) -> grpc.aio.Channel:
    """A channel to ``host:port``; it connects with the first call.

    Args:
        endpoint: an IPv6 address stands in brackets.
        credentials: of :class:`peerkit.tls.credentials.Tls`; None: plain text.
        options: as :func:`with_options` takes them.
    """
    all_options = with_options(CHANNEL_OPTIONS, **options)
    if credentials is None:
        return grpc.aio.insecure_channel(target(endpoint), options=all_options)
    return grpc.aio.secure_channel(target(endpoint), credentials, options=all_options)


class Channels:
    """One warm channel to each peer, made anew when the certificates change.

    Args:
        tls: None: plain text.
        stub: Made for each channel, and given in its place: a class of generated code.
        options: As :func:`with_options` takes them.
    """

    def __init__(self, tls: Tls | None = None, stub: Callable[[grpc.aio.Channel], Any] | None = None, **options: int):
        self._tls = tls
        self._stub = stub
        self._options = options
        self._channels: dict[str, tuple[grpc.ChannelCredentials | None, grpc.aio.Channel, Any]] = {}
        self._closed = False
        self._closing: dict[asyncio.Task[None], grpc.aio.Channel] = {}

    async def to(self, endpoint: str) -> Any:
        """The channel to an endpoint, or its stub.

        Raises:
            UsageError: they have been closed.
        """
        if self._closed:
            raise grpc.aio.UsageError("the channels are closed")
        credentials = None if self._tls is None else await self._tls.credentials_for(endpoint)
        known = self._channels.get(endpoint)
        if known is not None:
            if known[0] is credentials:
                return known[2]
            self.forget(endpoint, CONNECTION_SECONDS_MAX)
        channel = open_channel(endpoint, credentials, **self._options)
        stub = channel if self._stub is None else self._stub(channel)
        self._channels[endpoint] = credentials, channel, stub
        return stub

    def forget(self, endpoint: str, grace_seconds: float = 1.0) -> None:
        """Use a new channel from now on. Calls that are under way may end on the old one."""
        _, channel, _ = self._channels.pop(endpoint, (None, None, None))
        if channel is not None:
            task = asyncio.ensure_future(channel.close(grace_seconds))
            self._closing[task] = channel
            task.add_done_callback(self._closing.pop)

    async def close(self) -> None:
        """Close all channels. Idempotent."""
        self._closed = True
        for endpoint in list(self._channels):
            self.forget(endpoint)
        for task, channel in list(self._closing.items()):
            await channel.close(1.0)  # an old one may have been given more time
            await task


def new_server(
    *,
    calls_max: int,
    tls: Tls | None = None,
    roles: Sequence[str] = (),
    on_malformed: OnMalformed = lambda _method: None,
    **options: int,
) -> grpc.aio.Server:
    """A server that refuses more than ``calls_max`` calls at once. It does not listen yet: see :func:`listen`.

    Args:
        calls_max: of all callers together; three quarters of them for one service.
        tls: the same that is given to :func:`listen`.
        roles: who may call when there is TLS; see :class:`peerkit.rpc.admission.Entrance`.
        on_malformed: likewise.
        options: as :func:`with_options` takes them.
    """
    # Whoever opens connections without end cannot take all files of this process: the other listeners still answer.
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    connections_max = min(files_max // _FILES_PER_CONNECTION, _CONNECTIONS_MAX) if files_max > 0 else _CONNECTIONS_MAX
    options = {"max_allowed_incoming_connections": connections_max, **options}
    return grpc.aio.server(
        interceptors=[
            AdmissionInterceptor(
                calls_max * 3 // 4 or 1, "" if tls is None else tls.identity.cluster, roles, on_malformed
            )
        ],
        options=with_options(SERVER_OPTIONS, **options),
        maximum_concurrent_rpcs=calls_max,
    )


def with_options(defaults: Mapping[str, int], **options: int) -> list[tuple[str, int]]:
    """Options as gRPC takes them; ``max_connection_idle_ms=1000`` sets ``grpc.max_connection_idle_ms``."""
    return list({**defaults, **{f"grpc.{name}": value for name, value in options.items()}}.items())


def target(endpoint: str) -> str:
    """The name of an endpoint for gRPC. Only host names need a resolver."""
    host = endpoint.rpartition(":")[0]
    if host.startswith("["):
        return f"ipv6:{endpoint}"
    return f"ipv4:{endpoint}" if host.replace(".", "").isdigit() else f"dns:///{endpoint}"


async def listen(server: grpc.aio.Server, endpoint: str, tls: Tls | None = None) -> str:
    """Bind ``host:port`` (port 0: a free one) and return it with the port that was bound. None for ``tls``: plain text.

    A port alone is a unix socket, for processes of the same user only: see :mod:`peerkit.rpc.unix_socket`.

    A host name is bound at all of its addresses, so that every peer can connect.

    Raises:
        ListenError: the port is in use, or this machine has no such address.
    """
    host, _, port_text = endpoint.rpartition(":")
    port = int(port_text)
    if not host:
        return _listen_locally(server, port)
    absent: OSError | None = None
    bound = False
    credentials = None if tls is None else tls.server_credentials()
    both = None
    if tls is not None and tls.optional and credentials is not None:
        both = _both_ways.get(server) or DualPortProxy(server, credentials)
        _both_ways[server] = both
    for address in await _addresses(host, port):
        text = f"[{address}]" if ":" in address else address
        try:
            _try_to_bind(address, port)
            if both is not None:
                port = await both.listen(address, port)
            elif credentials is None:
                port = server.add_insecure_port(f"{text}:{port}")
            else:
                port = server.add_secure_port(f"{text}:{port}", credentials)
        except OSError as error:
            if error.errno not in _NOT_HERE:
                raise listen_error(f"{text}:{port}", error.errno) from error
            absent = error
        except RuntimeError as error:  # another process took the port a moment ago
            raise listen_error(f"{text}:{port}", errno.EADDRINUSE) from error
        else:
            bound = True
    if absent is not None and not bound:
        raise listen_error(endpoint, absent.errno) from absent
    return f"{host}:{port}"


def _listen_locally(server: grpc.aio.Server, port: int) -> str:
    where = f"port {port} of this machine"
    try:
        path = claim_socket(port)
        server.add_insecure_port(f"unix:{path}")
        path.chmod(0o600)
    except (OSError, RuntimeError) as error:
        if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
            raise listen_error(where, error.errno) from error
        raise ListenError(f"cannot listen on {where}: {error}; give it a host, such as 127.0.0.1:{port}") from error
    return f"unix:{path}"


def connection_fault(details: str) -> str:
    """Why a server could not be reached, from the details of an error, in words that say what to do."""
    if "Connection refused" in details:
        return "connection refused; is the node running?"
    if "Socket closed" in details:
        return "it closed the connection; if it has TLS, --tls must name a certificate that it takes"
    if "HTTP/2" in details:
        return "something else listens there; is that the right port?"
    if "resolv" in details or "resolution" in details:
        return "its name leads to no address"
    return details.rpartition("last error: ")[2].splitlines()[0] if details else "connection lost"


def is_loopback(host: str) -> bool:
    """True if only this machine can reach ``host``: an address, or ``localhost``."""
    with suppress(ValueError):
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    return host == "localhost"


async def stop_server(server: grpc.aio.Server, grace_seconds: float) -> None:
    """Refuse new calls, let those under way end within ``grace_seconds``, and leave no task of gRPC behind."""
    both = _both_ways.pop(server, None)
    if both is not None:
        both.refuse()
    await server.stop(grace_seconds)
    if both is not None:
        await both.close()
    for _ in range(_TURNS_AFTER_STOP):
        await asyncio.sleep(0)


async def _addresses(host: str, port: int) -> list[str]:
    """The address itself, or all addresses of a name."""
    if host.startswith("[") or host.replace(".", "").isdigit():
        return [host.strip("[]")]
    try:
        answers = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except socket.gaierror as error:
        raise ListenError(f"cannot listen on {host}:{port}: {error.strerror}; check the host name") from error
    return list(dict.fromkeys(str(address[0]) for *_, address in answers))


def _try_to_bind(address: str, port: int) -> None:
    """Bind a plain socket for a moment: it says why it fails, gRPC does not."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((address, port))


def listen_error(endpoint: str, number: int | None) -> ListenError:
    """The error of a listener that could not bind, by its ``errno``."""
    reason = os.strerror(number or 0)
    kind = PortInUseError if number == errno.EADDRINUSE else ListenError
    return kind(f"cannot listen on {endpoint}: {reason}{_ADVICE.get(number or 0, '')}")


M = TypeVar("M", bound=Message)


def fill(message: M, report: object, numbers: Mapping[Any, int]) -> M:
    """Copy a report into ``message`` and return it. What is None, or not in the report, stays unset.

    ``numbers`` has the numbers of the enumerations in the report.

    Raises:
        TypeError: the message lacks a field of the report.
    """
    if dataclasses.is_dataclass(report):
        names = {field.name for field in dataclasses.fields(report)}
        if lacking := names.difference(message.DESCRIPTOR.fields_by_name):
            raise TypeError(f"{message.DESCRIPTOR.full_name} lacks {', '.join(sorted(lacking))}")
    for field in message.DESCRIPTOR.fields:
        value = getattr(report, field.name, None)
        if value is None:
            continue
        target = getattr(message, field.name)
        if isinstance(value, dict):
            target.update(value)
        elif isinstance(value, tuple) and field.message_type is None:
            target.extend(value)
        elif isinstance(value, tuple):
            for part in value:
                fill(target.add(), part, numbers)
        elif field.message_type is not None:
            target.SetInParent()
            fill(target, value, numbers)
        else:
            setattr(message, field.name, numbers[value] if isinstance(value, Enum) and value in numbers else value)
    return message
