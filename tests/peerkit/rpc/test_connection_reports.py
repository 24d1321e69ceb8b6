"""Tests that healthy listeners and connections print nothing, and that a handshake that times out is reported."""

import asyncio
import socket
import subprocess
import sys
from contextlib import closing

import grpc
import pytest
from namespaces import require_isolation

from gossiper import AsyncGossiper, JoinError
from peerkit.rpc.channels import Channels
from peerkit.rpc.servers import listen, new_server, stop_server
from peerkit.tls import preflight
from peerkit.tls.credentials import load_user_tls

RACE_SCRIPT = """
import multiprocessing
import gossiper, gossiper.transport.grpc

def work():
    member = gossiper.Gossiper("race", interval_seconds=3)
    barrier.wait(60)
    with member:
        barrier.wait(60)

context = multiprocessing.get_context("fork")
barrier = context.Barrier(8)
workers = [context.Process(target=work) for _ in range(8)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
    assert worker.exitcode == 0
"""


def get_endpoint(listener: socket.socket) -> str:
    return f"127.0.0.1:{listener.getsockname()[1]}"


async def describe_failure(channels: Channels, endpoint: str) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await channels.call(endpoint, lambda channel, seconds: channel.unary_unary("/a/B")(b"", timeout=seconds), 30)
    await channels.close()
    return str(caught.value.details())


@pytest.mark.slow
def test_workers_that_race_for_ports_never_fail_to_add_one() -> None:
    command = [*require_isolation(), sys.executable, "-c", RACE_SCRIPT]
    assert "add port" not in subprocess.run(command, timeout=90, check=True, capture_output=True, text=True).stderr


async def test_udp_service_does_not_take_the_tcp_port() -> None:
    with socket.socket() as reservation, socket.socket(type=socket.SOCK_DGRAM) as service:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        service.bind(reservation.getsockname())
        reservation.close()
        server = new_server(calls_max=1)
        assert await listen(server, get_endpoint(service), None) == get_endpoint(service)
        await server.start()
        await stop_server(server, 0)


async def test_preflights_to_a_host_name_make_the_server_print_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    tls = load_user_tls()
    server = new_server(calls_max=1, tls=tls)
    endpoint = await listen(server, "localhost:0", tls)
    await server.start()
    try:
        await preflight.verify_server(tls, endpoint, 30)
        with pytest.raises(preflight.HandshakeError):
            await preflight.check_plaintext_server(endpoint, 30)
    finally:
        await stop_server(server, 0)
    assert "server name" not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("plaintext", [False, True])
async def test_member_logs_that_the_handshake_with_its_seed_timed_out(
    plaintext: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        seeds = [get_endpoint(listener)]
        member = AsyncGossiper("a", listen="127.0.0.1:0", seeds=seeds, plaintext=plaintext, join_timeout_seconds=7)
        async with member, asyncio.timeout(60):
            with pytest.raises(JoinError):
                await member.wait_joined()
            while not any("cannot connect" in line and "MTU" in line for line in caplog.messages):
                await asyncio.sleep(0.05)


@pytest.mark.parametrize("plaintext", [False, True])
async def test_mtu_is_blamed_only_if_the_connection_was_accepted(plaintext: bool) -> None:
    tls = None if plaintext else load_user_tls()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert "MTU" in await describe_failure(Channels(tls, min_reconnect_backoff_ms=1000), get_endpoint(listener))
    if sys.platform != "linux":
        return
    # With a full backlog, Linux drops further attempts, as a host that is off does.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        assert "MTU" not in await describe_failure(Channels(tls, min_reconnect_backoff_ms=500), get_endpoint(listener))


async def test_server_that_gives_up_on_a_handshake_is_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def give_up(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await asyncio.sleep(0.1)

    monkeypatch.setattr(preflight, "SERVER_HANDSHAKE_SECONDS", 0.05)
    async with await asyncio.start_server(give_up, "127.0.0.1", 0) as server:
        with pytest.raises(preflight.PreflightError, match="MTU"):
            await preflight.verify_server(load_user_tls(), get_endpoint(server.sockets[0]), 30)
