"""Creates gRPC servers, binds them to their ports, and stops them."""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final
from weakref import WeakSet

import grpc
import grpc.aio

from peerkit import system
from peerkit.forks import register_listener, unregister_listeners
from peerkit.host_addresses import join_endpoint
from peerkit.rpc.admission import AdmissionInterceptor, OnMalformed
from peerkit.rpc.options import CONNECTIONS_MAX, SERVER_OPTIONS, merge_options, prepare_grpc
from peerkit.tls.credentials import Tls
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import NODE

#: The connection limit of a listener is the process's file descriptor limit divided by this number.
_FILE_LIMIT_DIVISOR: Final = 4
#: The event loop iterations to run after stopping a server. grpcio 1.85 needs two: for the handler and for its task.
_LOOP_ITERATIONS_AFTER_STOP: Final = 4
#: A node waits about a second for another that is binding the same port, which takes milliseconds of CPU time.
_PORT_LOCK_ATTEMPTS_MAX: Final = 100
_PORT_LOCK_RETRY_SECONDS: Final = 0.01
#: The bind errors for an address that is not local. They are ignored if the host name has another usable address.
_ADDRESS_UNAVAILABLE_ERRNOS: Final = {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}
_ADVICE_BY_ERRNO: Final = {
    errno.EADDRINUSE: "; stop the process that uses it, or choose another port",
    errno.EADDRNOTAVAIL: "; this machine has no such address",
    errno.EACCES: "; the system has reserved this port, or it is below 1024 and requires elevated privileges",
}

#: The servers that check the credentials of their callers.
_authorizing_servers: Final[WeakSet[grpc.aio.Server]] = WeakSet()


class ListenError(Exception):
    """A server cannot listen on its address. The message states the cause and how to fix it."""


class PortInUseError(ListenError):
    """Another process is already listening on the port, or the system has reserved it."""


def new_server(
    *,
    calls_max: int,
    tls: Tls | None = None,
    roles: Sequence[str] = (NODE,),
    on_malformed: OnMalformed = lambda _method: None,
    **options: int,
) -> grpc.aio.Server:
    """Create a gRPC server with admission control and the default options for a cluster node.

    The server is neither bound to a port nor started. Call this function inside a running event loop.

    Args:
        calls_max: The maximum number of concurrent calls. Each service may use three quarters of what the others leave.
            Further calls are rejected with ``RESOURCE_EXHAUSTED``.
        tls: The credentials that the server will listen with, or None for plaintext. Callers need the secret or a
            certificate of the same cluster.
        roles: The roles (``node``, ``client``, ``operator``) that may call. The holder of a secret has all of them.
            The services of ``nodetool`` always admit nodes and operators instead.
        on_malformed: A callback that receives the full method name of each request that cannot be read or parsed.
        options: Additional gRPC options, without the ``grpc.`` prefix, such as ``max_connection_idle_ms=1000``.

    Returns:
        The new ``grpc.aio.Server``.
    """
    prepare_grpc()
    # Limit connections, so that a flood on one listener cannot use up the file descriptors that the others need.
    connections_max = min(system.get_limit("RLIMIT_NOFILE") // _FILE_LIMIT_DIVISOR, CONNECTIONS_MAX)
    options = {"max_allowed_incoming_connections": connections_max, **options}
    server = grpc.aio.server(
        interceptors=[AdmissionInterceptor(calls_max, tls, roles, on_malformed)],
        options=merge_options(SERVER_OPTIONS, **options),
        maximum_concurrent_rpcs=calls_max,
    )
    if tls is not None:
        _authorizing_servers.add(server)
    return server


async def listen(server: grpc.aio.Server, endpoint: str, tls: Tls | None) -> str:
    """Bind a server to an endpoint.

    A host name is bound on all of its addresses, so that every peer can connect.

    Args:
        server: A server from :func:`new_server`, with the same ``tls``, that has not been started.
        endpoint: The ``host:port`` to bind, where port 0 picks a free port.
        tls: The credentials, or None for plaintext.

    Returns:
        The endpoint with the port that was bound.

    Raises:
        ListenError: If the port is in use, if the address does not belong to this machine, or if it is reachable from
            other machines while no secret is set.
    """
    if tls is not None and server not in _authorizing_servers:
        raise ListenError("this server would not check roles or the deny list; create it with new_server(tls=...)")
    credentials = None if tls is None else tls.server_credentials()
    return await _bind(endpoint, tls, lambda address, port: _add_port(server, address, port, credentials))


async def check_can_listen(endpoint: str, tls: Tls | None) -> None:
    """Raise the ``ListenError`` that :func:`listen` would raise now, without occupying the port."""
    await _bind(endpoint, tls, lambda _address, port: port)


async def _bind(endpoint: str, tls: Tls | None, add_port: Callable[[str, int], int]) -> str:
    """Call ``add_port`` with each usable address of ``endpoint``, and return the endpoint with the bound port."""
    host, _, port_text = endpoint.rpartition(":")
    port = int(port_text)
    if not host:
        raise ListenError(f"cannot listen on {endpoint}: specify a host, such as 127.0.0.1:{port}")
    addresses = await resolve_listen_host(host, port)
    try:
        if tls is not None:
            for address in addresses:  # Even localhost may resolve to another address.
                tls.check_listener(join_endpoint(address, port))
    except TlsError as error:
        raise ListenError(str(error)) from None
    unavailable_errors: list[OSError] = []
    for address in addresses:
        try:
            async with _lock_port(address, port):
                _try_to_bind(address, port)
                port = add_port(address, port)
        except OSError as error:
            if error.errno not in _ADDRESS_UNAVAILABLE_ERRNOS:
                raise make_listen_error(join_endpoint(address, port), error.errno) from error
            unavailable_errors.append(error)
        except RuntimeError as error:  # Another program took the port after our test bind.
            raise make_listen_error(join_endpoint(address, port), errno.EADDRINUSE) from error
    if len(unavailable_errors) == len(addresses):
        raise make_listen_error(endpoint, unavailable_errors[-1].errno) from unavailable_errors[-1]
    return f"{host}:{port}"


def _add_port(server: grpc.aio.Server, address: str, port: int, credentials: grpc.ServerCredentials | None) -> int:
    """Bind ``server`` to one IP address, and return the port."""
    target = join_endpoint(address, port)
    if port:
        register_listener(server, (address, port))  # in advance, because another thread may fork at any moment
    try:
        port = server.add_insecure_port(target) if credentials is None else server.add_secure_port(target, credentials)
    except BaseException:
        unregister_listeners(server, (address, port))
        raise
    register_listener(server, (address, port))
    return port


async def stop_server(server: grpc.aio.Server, grace_seconds: float) -> None:
    """Reject new calls, give calls in progress ``grace_seconds`` to finish, and wait for gRPC's tasks to exit."""
    await server.stop(grace_seconds)
    unregister_listeners(server)
    for _ in range(_LOOP_ITERATIONS_AFTER_STOP):
        await asyncio.sleep(0)


async def resolve_listen_host(host: str, port: int) -> list[str]:
    """Return all IP addresses of ``host``, which may itself be an IP address."""
    if ":" in host or host.replace(".", "").isdigit():
        return [host.strip("[]")]
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except socket.gaierror as error:
        raise ListenError(f"cannot listen on {host}:{port}: {error.strerror}; check the host name") from error
    return list(dict.fromkeys(str(address[0]) for *_, address in address_infos))


@asynccontextmanager
async def _lock_port(address: str, port: int) -> AsyncIterator[None]:
    """Keep other nodes from taking a TCP port between the test bind and that of gRPC, which would print an error.

    The lock is the UDP port with the same number. Unlike a file, it is shared by exactly those users and containers
    that compete for the TCP port. An unrelated program may hold it too, so the caller eventually proceeds without it.
    """
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as lock:
        for _ in range(_PORT_LOCK_ATTEMPTS_MAX):
            with suppress(OSError):
                lock.bind((address, port))
                break
            _try_to_bind(address, port)  # A port that cannot be bound is not worth waiting for.
            await asyncio.sleep(_PORT_LOCK_RETRY_SECONDS)
        yield


def _try_to_bind(address: str, port: int) -> None:
    """Try to bind the address with a plain socket, because gRPC does not report why a bind failed."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM) as probe:
        system.allow_rebinding(probe)
        probe.bind((address, port))


def make_listen_error(endpoint: str, error_number: int | None) -> ListenError:
    """Return the exception for a failure to bind ``endpoint`` with the given ``errno``."""
    reason = system.describe_errno(error_number or 0)
    error_type = PortInUseError if error_number in {errno.EADDRINUSE, errno.EACCES} else ListenError
    return error_type(f"cannot listen on {endpoint}: {reason}{_ADVICE_BY_ERRNO.get(error_number or 0, '')}")
