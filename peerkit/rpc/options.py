"""Overrides the defaults of gRPC that are harmful here, for all channels and servers.

By default, gRPC waits up to 120 s before reconnecting, takes minutes to detect a dead connection, uses the HTTP proxy
from the environment, and lets two processes share a port.
"""

import logging
import os
from collections.abc import Mapping, Sequence
from typing import Final

import grpc.aio

from peerkit.forks import initialize_grpc
from peerkit.rpc.request_limits import OWN_METHOD_PREFIXES
from peerkit.tls.preflight import SERVER_HANDSHAKE_SECONDS

# Otherwise the C core writes a line to standard error for every connection that closes abruptly.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

#: The maximum size of a message in either direction. This is gRPC's default limit for received messages.
MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024

_COMMON_OPTIONS: Final = frozendict(
    {
        "grpc.max_receive_message_length": MESSAGE_BYTES_MAX,
        "grpc.max_send_message_length": MESSAGE_BYTES_MAX,
        # Detect a dead connection after 15 s, instead of the minutes that TCP would take.
        "grpc.keepalive_time_ms": 10_000,
        "grpc.keepalive_timeout_ms": 5_000,
        "grpc.http2.ping_timeout_ms": 3_000,
        "grpc.http2.min_ping_interval_without_data_ms": 5_000,
    }
)
CHANNEL_OPTIONS: Final[Mapping[str, int]] = _COMMON_OPTIONS | {
    "grpc.initial_reconnect_backoff_ms": 500,
    "grpc.min_reconnect_backoff_ms": 5_000,
    "grpc.max_reconnect_backoff_ms": 2_000,
    "grpc.enable_http_proxy": 0,
    # Otherwise a new channel would inherit the connection and the backoff of an old channel to the same address.
    "grpc.use_local_subchannel_pool": 1,
}
SERVER_OPTIONS: Final[Mapping[str, int]] = _COMMON_OPTIONS | {
    "grpc.so_reuseport": 0,
    # Otherwise gRPC would buffer megabytes of a request before the handler starts to read it.
    "grpc.http2.bdp_probe": 0,
    "grpc.server_handshake_timeout_ms": SERVER_HANDSHAKE_SECONDS * 1000,
    # Close a connection after 10 minutes without a call.
    "grpc.max_connection_idle_ms": 600_000,
}

#: Server options that end new calls on a connection within an hour, including gRPC's jitter of up to 10%. This makes
#: peers present their current certificates. A running call gets another hour.
CONNECTION_AGE_OPTIONS: Final = frozendict(max_connection_age_ms=3_000_000, max_connection_age_grace_ms=3_600_000)
#: gRPC's default deadline of a connection attempt.
_CONNECT_MS_DEFAULT: Final = 20_000
#: The maximum number of connections to one listener. Each uses about 20 kB.
CONNECTIONS_MAX: Final = 16_384


def prepare_grpc() -> None:
    """Start gRPC without its fork handlers, and keep its poller alive for the lifetime of this process.

    Otherwise gRPC shuts the poller down in whichever thread frees the last channel. The process then crashes if event
    loops in other threads are still using it.
    """
    initialize_grpc(grpc.aio.init_grpc_aio)
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return False for gRPC's traceback about a reply of this project's services whose caller has already given up."""
    prefix, _, method = record.getMessage().partition(" raised in core by servicer method [")
    return prefix != "ExecuteBatchError" or not method.startswith(OWN_METHOD_PREFIXES)


def merge_options(defaults: Mapping[str, int], **options: int) -> list[tuple[str, int]]:
    """Merge ``options`` into ``defaults`` and return a list of gRPC options with ``grpc.``-prefixed names."""
    return list({**defaults, **{f"grpc.{name}": value for name, value in options.items()}}.items())


def get_connect_seconds(options: Sequence[tuple[str, int]]) -> float:
    """Return the deadline that gRPC ``options`` set for a connection attempt. It also applies to a pre-flight."""
    return dict(options).get("grpc.min_reconnect_backoff_ms", _CONNECT_MS_DEFAULT) / 1000
