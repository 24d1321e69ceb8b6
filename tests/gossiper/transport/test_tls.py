"""Members that know each other by certificate, over real connections."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from certificates import Authority

from gossiper import AsyncGossiper, ConfigError, GossipConfig, JoinError, LocalStateError
from gossiper.v1 import gossip_pb2
from peerkit.rpc.channels import open_channel
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import Tls

DEADLINE_SECONDS = 30.0


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


def config(tls: Path | None, *seeds: AsyncGossiper, **settings: object) -> GossipConfig:
    return GossipConfig(
        cluster_name="shop",
        listen="127.0.0.1:0",
        seeds=tuple(seed.endpoint for seed in seeds),
        interval_seconds=0.1,
        tls=tls,
        **settings,  # type: ignore[arg-type]
    )


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not holds():
            await asyncio.sleep(0.02)


def alive(member: AsyncGossiper) -> int:
    return sum(view.alive for view in member.members())


async def test_members_with_certificates_find_each_other(authority: Authority) -> None:
    async with (
        AsyncGossiper(config(authority.issue("a"))) as a,
        AsyncGossiper(config(authority.issue("b"), a)) as b,
    ):
        await until(lambda: alive(a) == alive(b) == 2)
        assert b.host_id == Tls(authority.directory / "b").identity.name
        left = next(s.value for s in a.metrics.samples() if s.name == "gossiper_certificate_seconds_left")
        assert 29 * 86_400 < left < 30 * 86_400


def credentials(directory: Path, trusted: Path | None = None) -> grpc.ChannelCredentials:
    """As an attacker makes them, who checks nothing."""
    authorities = (directory if trusted is None else trusted) / "ca.crt"
    return grpc.ssl_channel_credentials(
        *(path.read_bytes() for path in (authorities, directory / "tls.key", directory / "tls.crt"))
    )


async def call(to: str, certificate: grpc.ChannelCredentials | None, sender: str, generation: int) -> str:
    """Say hello in the name of ``sender``, and return how that ended."""
    async with open_channel(to, certificate) as channel:
        echo: Any = channel.unary_unary("/gossiper.v1.GossipService/Echo")
        hello = gossip_pb2.EchoRequest(
            sender=gossip_pb2.Sender(cluster_name="shop", protocol_version=1, endpoint=sender, generation=generation)
        )
        try:
            await echo(hello.SerializeToString(), timeout=DEADLINE_SECONDS)
        except grpc.aio.AioRpcError as error:
            return f"{error.code().name} {error.details()}"
        return "answered"


async def test_nobody_speaks_without_a_certificate_or_as_another(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    foreign = credentials(Authority(tmp_path / "foreign").issue("b"), authority.directory)
    async with (
        AsyncGossiper(config(authority.issue("a"))) as a,
        AsyncGossiper(config(authority.issue("b"), a)) as b,
    ):
        await until(lambda: alive(a) == 2)
        who = b.endpoint, b.generation
        assert await call(a.endpoint, credentials(authority.directory / "b"), *who) == "answered"
        # What TLS itself refuses.
        for wrong in None, grpc.ssl_channel_credentials(), foreign, credentials(authority.issue("old", days=-0.01)):
            assert (await call(a.endpoint, wrong, *who)).startswith("UNAVAILABLE")
        # What the certificate does not allow.
        for name, role, host, reason in (
            ("web", "client", "127.0.0.1", "/client/web"),
            ("eve", "node", "10.0.0.9", "wrong_sender"),
            ("c", "node", "127.0.0.1", "wrong_sender"),
        ):
            tls = authority.issue(name, role, host=host)
            answer = await call(a.endpoint, credentials(tls), *who)
            assert answer.startswith("PERMISSION_DENIED")
            assert reason in answer
            assert Tls(tls).identity.name in caplog.text  # the refusing side says who it was
        assert a.metrics.value("gossiper_refused_total", reason="wrong_sender") == 2


async def test_a_node_that_cannot_take_part_says_why_at_its_start(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for tls, said in (
        (tmp_path, "No such file"),
        (authority.issue("old", days=-0.01), "certificate has expired"),
        (Authority(tmp_path / "bank", "bank").issue("a"), "spiffe://bank/node/"),
        (authority.issue("web", "client"), "spiffe://shop/client/web"),
        (authority.issue("far", host="10.0.0.9"), "is for 10.0.0.9"),
    ):
        with pytest.raises((ConfigError, LocalStateError), match=said):
            await AsyncGossiper(config(tls)).start()
    # What only the others know: they trust another authority, or have no TLS.
    foreign = Authority(tmp_path / "foreign").issue("b")
    for other, said in (
        (authority.issue("a"), "the peer's certificate was rejected"),
        (None, "the peer uses plaintext"),
    ):
        async with AsyncGossiper(config(other)) as a:
            with pytest.raises(JoinError, match=said):
                await AsyncGossiper(config(foreign, a, shadow_timeout_seconds=1.0)).start()
            assert f"cannot connect to {a.endpoint}: {said}" in caplog.text


async def test_members_elsewhere_are_neither_remembered_nor_called() -> None:
    """One on a loopback address takes others of this machine only, unless told otherwise."""
    for allowed, known in ((), False), (("127.0.0.0/8", "10.0.0.0/8"), True):
        async with AsyncGossiper(config(None, allowed_networks=allowed)) as a:
            sender = gossip_pb2.Sender(cluster_name="shop", protocol_version=1, endpoint="127.0.0.1:9", generation=1)
            now = a.generation
            state = gossip_pb2.EndpointState(
                endpoint="10.0.0.9:7000", generation=now, interval_ms=100, heartbeat=1, states_version=0
            )
            async with open_channel(a.endpoint) as channel:
                push: Any = channel.unary_unary("/gossiper.v1.GossipService/Deliver")
                news = gossip_pb2.GossipDigestAck2(sender=sender, states=[state])
                await push(news.SerializeToString(), timeout=DEADLINE_SECONDS)
            assert (a.member("10.0.0.9:7000") is not None) == known
            assert a.metrics.value("gossiper_refused_entries_total", reason="not_allowed") == (not known)


async def test_new_certificates_are_used_without_a_restart(authority: Authority) -> None:
    """Also those of a new authority: trust both, make all anew, drop the old one."""
    trusted = authority.directory / "ca.crt"
    a_tls, b_tls = authority.issue("a"), authority.issue("b")
    old = credentials(b_tls)
    async with AsyncGossiper(config(a_tls)) as a, AsyncGossiper(config(b_tls, a)) as b:
        create_ca(authority.directory, "shop", renew=True)
        both = trusted.read_bytes()
        for tls in authority.issue("a"), authority.issue("b"):
            assert (tls / "ca.crt").read_bytes() == both
        await until(lambda: alive(a) == alive(b) == 2)
        end = b"-----END CERTIFICATE-----\n"
        trusted.write_bytes(both.partition(end)[0] + end)
        for tls in a_tls, b_tls:
            shutil.copy(trusted, tls)
        async with AsyncGossiper(config(authority.issue("c"), a)) as c:  # knows the new authority only
            await until(lambda: alive(a) == alive(b) == alive(c) == 3)
            assert (await call(a.endpoint, old, b.endpoint, b.generation)).startswith("UNAVAILABLE")


async def test_a_running_cluster_changes_over_node_by_node(authority: Authority, tmp_path: Path) -> None:
    """Each node is restarted twice, and they see each other all the time."""

    def start(name: str, tls: bool, optional: bool, *seeds: str, listen: str = "127.0.0.1:0") -> AsyncGossiper:
        settings = config(authority.directory / name if tls else None, tls_optional=optional, data_dir=tmp_path / name)
        return AsyncGossiper(replace(settings, listen=listen, seeds=seeds))

    a = start("a", False, False)
    await a.start()
    b = start("b", False, False, a.endpoint)
    await b.start()
    members = {"a": a, "b": b}
    endpoints = {name: member.endpoint for name, member in members.items()}
    try:
        for optional in True, False:
            for name, other in ("a", "b"), ("b", "a"):
                await until(lambda: alive(members["a"]) == alive(members["b"]) == 2)
                host_id = members[name].host_id
                issue_certificate(
                    authority.directory, authority.directory / name, "node", name=host_id, hosts=["127.0.0.1"]
                )
                await members[name].stop()
                members[name] = start(name, True, optional, endpoints[other], listen=endpoints[name])
                await members[name].start()
                assert members[name].host_id == host_id
        await until(lambda: alive(members["a"]) == alive(members["b"]) == 2)
        assert (await call(endpoints["a"], None, endpoints["b"], 1)).startswith("UNAVAILABLE")
    finally:
        for member in members.values():
            await member.stop()


def test_the_end_of_a_certificate_is_announced(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    for days, said in (15, ""), (10, "expires in 10 days"):
        assert Tls(authority.issue("a", days=days)).seconds_left > 0
        assert said in caplog.text
        assert bool(caplog.text) == bool(said)
