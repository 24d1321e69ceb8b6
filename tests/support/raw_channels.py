"""Bare gRPC channels and ports with the default credentials, for tests that send raw messages or serve fakes."""

import grpc
import grpc.aio

from peerkit.rpc.options import CHANNEL_OPTIONS, merge_options, prepare_grpc
from peerkit.rpc.routes import Route
from peerkit.tls.credentials import load_user_tls
from peerkit.tls.preflight import Pin


def open_bare_channel(endpoint: str, pin: Pin | None = None, **options: int) -> grpc.aio.Channel:
    """Open a channel to an IP endpoint, without a pre-flight."""
    prepare_grpc()
    route = Route(endpoint, [endpoint], pin)
    channel: grpc.aio.Channel = route.open_channel(grpc.aio, merge_options(CHANNEL_OPTIONS, **options))
    return channel


def open_member_channel(endpoint: str) -> grpc.aio.Channel:
    """Open a channel that a node with the default credentials admits."""
    return open_bare_channel(endpoint, Pin(load_user_tls().material, endpoint))


def open_blocking_member_channel(endpoint: str) -> grpc.Channel:
    """Open a blocking channel that a node with the default credentials admits."""
    credentials, options = Pin(load_user_tls().material, endpoint).make_credentials()
    return grpc.secure_channel(endpoint, credentials, [*merge_options(CHANNEL_OPTIONS), *options])


def add_member_port(server: grpc.aio.Server, port: int = 0) -> int:
    """Bind ``server`` to a loopback port with the default credentials, and return the port."""
    return server.add_secure_port(f"127.0.0.1:{port}", load_user_tls().server_credentials())
