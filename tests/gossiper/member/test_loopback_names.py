"""A member does not start, or warns, if its own host name resolves only to loopback, and a seed names another host."""

import asyncio
import socket
import threading
from pathlib import Path
from typing import Any

import pytest
from namespaces import require_loopback_network

from gossiper import AsyncGossiper, LocalStateError
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport

#: Seeds are only resolved, and never dialed, so that these addresses cause no traffic.
HOSTS = {
    "here": ["127.0.1.1"],
    "here.example": ["127.0.1.1"],
    "here6": ["::1"],
    "mixed": ["127.0.1.1", "192.0.2.1"],
    "there": ["203.0.113.2"],
}


@pytest.fixture(autouse=True)
def hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    require_loopback_network()
    resolve = socket.getaddrinfo

    def getaddrinfo(host: str, *args: Any, **options: Any) -> list[Any]:
        assert threading.current_thread() is not threading.main_thread()
        if host == "unknown":
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [info for address in HOSTS.get(host, [host]) for info in resolve(address, *args, **options)]

    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr("gossiper.transport.grpc.GrpcTransport.send", hang)


async def wait_for_warning(caplog: pytest.LogCaptureFixture, seed: str) -> str:
    async with asyncio.timeout(30):
        while not (messages := [message for message in caplog.messages if "only to loopback" in message]):
            await asyncio.sleep(0.01)
    [message] = messages
    assert f"seed {seed} " in message
    return message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listen", "advertise", "address", "seed"),
    [
        ("here:0", None, "127.0.1.1", "unknown"),
        ("Here:0", "192.0.2.1:7000", "127.0.1.1", "203.0.113.2"),
        ("127.0.0.1:0", "here6:7000", "::1", "[2001:db8::2]"),
    ],
)
async def test_name_on_loopback_is_reported(
    listen: str, advertise: str | None, address: str, seed: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncGossiper("names", plaintext=True, listen=listen, advertise=advertise, seeds=(f"{seed}:7000",)):
        assert f"({address})" in await wait_for_warning(caplog, seed.strip("[]"))


@pytest.mark.parametrize("seed", ["there:7000", "203.0.113.2:7000-7019", "file"])
async def test_member_does_not_start_beside_a_seed_on_another_host(seed: str, tmp_path: Path) -> None:
    (tmp_path / "seeds").write_text("there:7000")
    seeds = "here:7000", "unknown:7000", f"file:{tmp_path / 'seeds'}" if seed == "file" else seed
    with pytest.raises(LocalStateError, match=r"here resolves only to loopback \(127.0.1.1\)"):
        await AsyncGossiper("names", plaintext=True, listen="here:0", seeds=seeds).start()


@pytest.mark.slow
async def test_local_seeds_are_not_reported_but_a_later_one_is(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    local_seeds = [f"{host}:7000" for host in ("here", "here.example", "here6", "localhost", "127.0.0.9", "[::1]")]
    path = tmp_path / "seeds"
    async with AsyncGossiper("names", plaintext=True, listen="here:0", seeds=(*local_seeds, f"file:{path}")):
        path.write_text("there:7000")
        await wait_for_warning(caplog, "there")


@pytest.mark.parametrize("host", ["localhost", "127.0.1.1", "[::1]", "mixed", "unknown", "there"])
async def test_other_hosts_are_not_reported(host: str, caplog: pytest.LogCaptureFixture) -> None:
    transport = GrpcTransport(
        "127.0.0.1:0", metrics=GossipMetrics(), advertise=f"{host}:7000", get_seeds=lambda: ["192.0.2.9:7000"]
    )
    await asyncio.wait_for(transport._check_names(), 30)
    assert "only to loopback" not in caplog.text
