"""Tests for seeds from a list, a file and DNS (a fake name server on loopback), and for periodic reloading."""

import asyncio
import io
import itertools
import logging
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.resolver
import dns.rrset
import pytest
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper.errors import ConfigError
from gossiper.seeds import SEED_FILE_BYTES_MAX, SEED_SOURCES_MAX, ReloadResult, Seeds, dns_records, parse_entries
from gossiper.testing.virtual_loop import run

A, B, C = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"


def make_seeds(*entries: str, **options: Any) -> Seeds:
    return Seeds(entries, rng=Random(1), **options)


async def load_seeds(*entries: str) -> tuple[str, ...]:
    """Load the seeds from ``entries``, asserting that no source fails."""
    result = await make_seeds(*entries).reload()
    assert not result.errors
    return result.seeds


async def get_load_error(entry: str) -> str:
    """Load ``entry`` and return its only error, without the prefix that names the entry."""
    result = await make_seeds(entry).reload()
    assert result.seeds == ()
    (message,) = result.errors
    assert message.startswith(f"{entry}: ")
    assert "\n" not in message
    return message.removeprefix(f"{entry}: ")


# -- the list ----------------------------------------------------------------------------------------------------------


async def test_seeds_are_canonical_ordered_and_without_duplicates() -> None:
    assert await load_seeds("Node-2:7000", "[0:0::1]:7000", f" {A} ", "node-2:07000") == (
        "node-2:7000",
        "[::1]:7000",
        A,
    )
    assert await load_seeds("a:9-11", "a:10") == ("a:9", "a:10", "a:11")
    assert await load_seeds("tasks.stack_app:7000", "_a.b:1") == ("tasks.stack_app:7000", "_a.b:1")
    assert await load_seeds() == ()


def test_every_invalid_entry_is_reported() -> None:
    patterns = {
        "": "''.*host:port",
        "10.0.0.2": "'10.0.0.2'.*host:port",
        "::1:7000": "'::1:7000'.*brackets",
        "[fe80::1%eth0]:7000": "%eth0.*zone",
        "a:0": "'a:0'.*port 0",
        "file:": "'file:'.*absolute",
        "file:seeds": "'file:seeds'.*absolute",
        "file:/a\0b": r"'file:/a\\x00b'.*absolute",
        "dns:a": "'dns:a'.*dns:name:port",
        "dns:a:70000": "'a:70000'.*65535",
        "dns:a:0": "'a:0'.*port 0",
        "dns:a:7000-7001": "'7000-7001'.*number",
        "a:2-1": "range 'a:2-1'",
        "dns:10.0.0.1:7000": "10.0.0.1 .*IP address",
        "srv:gossip.app": "'srv:gossip.app'.*_service._tcp",
        "srv:_gossip._tcp.-app": "'-app'.*host name",
    }
    with pytest.raises(ConfigError) as caught:
        parse_entries([A, *patterns])
    for pattern, problem in zip(patterns.values(), caught.value.problems, strict=True):
        assert re.match(f"seeds: .*{pattern}", problem)


def test_too_many_entries_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    files = [f"file:/{number}" for number in range(SEED_SOURCES_MAX)]
    parse_entries([*files, A])
    monkeypatch.setattr("gossiper.seeds.SEEDS_MAX", 3)
    with pytest.raises(ConfigError) as caught:
        parse_entries([*files, "dns:a:1", "a:1-3", A])
    sources_problem, endpoints_problem = caught.value.problems
    assert re.match("seeds: .*65.*64", sources_problem)
    assert re.match("seeds: .*4.*3", endpoints_problem)


_PREFIXED_ENTRIES = st.tuples(st.sampled_from(["dns:", "srv:", "file:"]), st.text(max_size=30)).map("".join)


@settings(max_examples=scale_for_soak(40), deadline=None)
@given(st.lists(st.text(max_size=30) | _PREFIXED_ENTRIES))
def test_any_string_is_accepted_or_raises_config_error(entries: list[str]) -> None:
    problems: list[str] = []
    try:
        parse_entries(entries)
    except ConfigError as error:
        problems = error.problems
    assert all(message.startswith("seeds: ") for message in problems)
    assert len(problems) <= len(entries)


# -- a file ------------------------------------------------------------------------------------------------------------


async def test_a_file_has_an_endpoint_per_line(tmp_path: Path) -> None:
    path = tmp_path / "seeds"
    path.write_bytes(b"\xef\xbb\xbf# three\r\n10.0.0.2:7000\r\n\n  Node-1:7000   # in the cellar\n\t\n[::1]:7000")
    assert await load_seeds(f"file:{path}") == ("10.0.0.2:7000", "node-1:7000", "[::1]:7000")


@pytest.mark.parametrize(
    ("content", "pattern"),
    [
        (b"# later\n\n", "no seeds"),
        (b"10.0.0.1:7000\n\xff\xfe:7000\n", "line 2.*not a host name"),
        (b"\xff\xfe1", "UTF-16"),
        (b"#" * (SEED_FILE_BYTES_MAX + 1), f"larger .*{SEED_FILE_BYTES_MAX} bytes"),
        (
            b"a:1\nnowhere\n# x\na:0\n",
            "^line 2: .*'nowhere'.*line 4: .*'a:0'",
        ),
        (b"word\n" * 1000, "^line 1: .*'word'.*line 2:"),
    ],
)
async def test_invalid_seed_file_is_reported(tmp_path: Path, content: bytes, pattern: str) -> None:
    path = tmp_path / "seeds"
    path.write_bytes(content)
    message = await get_load_error(f"file:{path}")
    assert re.search(pattern, message)
    assert len(message) < 600
    assert not message.startswith("line 1:") or message.endswith("; and 990 more")


async def test_unreadable_seed_file_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "seeds"
    assert "No such file" in await get_load_error(f"file:{path}")
    os.mkfifo(path)  # Opening a FIFO would block forever.
    assert "regular file" in await get_load_error(f"file:{path}")


# -- DNS ---------------------------------------------------------------------------------------------------------------


class NameServer(asyncio.DatagramProtocol):
    """A fake DNS server that replies from ``records`` and returns NXDOMAIN for all other names."""

    def __init__(self) -> None:
        self.records: dict[tuple[str, str], list[str]] = {}
        self.silent: set[tuple[str, str]] = set()
        self.rcodes: dict[tuple[str, str], dns.rcode.Rcode] = {}
        self.truncated: set[tuple[str, str]] = set()
        self.lost: set[tuple[str, str]] = set()
        self.sends_garbage = False
        self.queries: list[tuple[str, str, str]] = []
        self.port = 0
        self._udp: asyncio.DatagramTransport | None = None
        self._tcp: asyncio.Server | None = None

    async def start(self) -> None:
        for _ in range(50):  # A port that is free for TCP may be in use for UDP.
            self._tcp = await asyncio.start_server(self._serve_tcp, "127.0.0.1", 0)
            self.port = self._tcp.sockets[0].getsockname()[1]
            try:
                self._udp, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                    lambda: self, local_addr=("127.0.0.1", self.port)
                )
            except OSError:
                self._tcp.close()
            else:
                return
        raise AssertionError("no port is free for both TCP and UDP")

    async def stop(self) -> None:
        assert self._udp is not None
        assert self._tcp is not None
        self._udp.close()
        self._tcp.close()
        await self._tcp.wait_closed()

    def build_response(self, query_wire: bytes, protocol: str) -> bytes | None:
        query = dns.message.from_wire(query_wire)
        question = query.question[0]
        name, kind = question.name.to_text(omit_final_dot=True), dns.rdatatype.to_text(question.rdtype)
        self.queries.append((protocol, name, kind))
        if (name, kind) in self.silent:
            return None
        if (name, kind) in self.lost:
            self.lost.remove((name, kind))
            return None
        response = dns.message.make_response(query)
        if (name, kind) in self.rcodes:
            response.set_rcode(self.rcodes[name, kind])
        elif not any(record_name == name for record_name, _ in self.records):
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif protocol == "udp" and (name, kind) in self.truncated:
            response.flags |= dns.flags.TC
        elif (name, kind) in self.records:
            if texts := self.records[name, kind]:
                response.answer.append(dns.rrset.from_text(question.name, 30, "IN", kind, *texts))
        elif (name, "CNAME") in self.records:
            (alias,) = self.records[name, "CNAME"]
            response.answer.append(dns.rrset.from_text(question.name, 30, "IN", "CNAME", alias))
            response.answer.append(dns.rrset.from_text(alias, 30, "IN", kind, *self.records[alias[:-1], kind]))
        return response.to_wire(max_size=65535)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        assert self._udp is not None
        if self.sends_garbage:
            self._udp.sendto(b"nonsense", addr)
            self._udp.sendto(bytes([data[0] ^ 1]) + data[1:], addr)  # The ID does not match the query.
        elif (response := self.build_response(data, "udp")) is not None:
            self._udp.sendto(response, addr)

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        size = int.from_bytes(await reader.readexactly(2))
        response = self.build_response(await reader.readexactly(size), "tcp")
        assert response is not None
        writer.write(len(response).to_bytes(2) + response)
        await writer.drain()
        writer.close()


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NameServer]:
    """Start a fake name server and make it the system resolver for the duration of the test."""
    server = NameServer()
    await server.start()
    read_file = dns.resolver.BaseResolver.read_resolv_conf

    def read_test_config(resolver: dns.resolver.BaseResolver, _: object) -> None:
        read_file(resolver, io.StringIO("nameserver 127.0.0.1\nsearch app.svc svc\noptions ndots:5\n"))
        resolver.port = server.port

    monkeypatch.setattr(dns.resolver.BaseResolver, "read_resolv_conf", read_test_config)
    yield server
    await server.stop()


async def test_a_and_aaaa_records_are_returned_in_a_stable_order(server: NameServer) -> None:
    addresses = ["10.0.0.10", "10.0.0.9", "9.0.0.1"]
    server.records = {("gossip.app", "A"): addresses, ("gossip.app", "AAAA"): ["fd00::2", "FD00:0::1"]}
    expected = ("9.0.0.1:7000", "10.0.0.9:7000", "10.0.0.10:7000", "[fd00::1]:7000", "[fd00::2]:7000")
    assert await load_seeds("dns:Gossip.App.:7000") == expected
    addresses.reverse()
    assert await load_seeds("dns:Gossip.App.:7000") == expected


async def test_lookup_accepts_one_address_family_and_follows_aliases_and_the_search_list(server: NameServer) -> None:
    server.records = {
        ("four.svc", "A"): ["10.0.0.1"],
        ("four", "A"): ["10.0.0.66"],
        ("six", "AAAA"): ["::1"],
        ("alias", "CNAME"): ["real."],
        ("real", "A"): ["10.0.0.7"],
        ("real", "AAAA"): ["::7"],
    }
    assert await load_seeds("dns:six.:1", "dns:four:2", "dns:alias.:3") == (
        "[::1]:1",
        "10.0.0.1:2",
        "10.0.0.7:3",
        "[::7]:3",
    )


async def test_srv_records_are_ordered_by_priority_and_keep_their_ports(server: NameServer) -> None:
    server.records = {
        ("_gossip._tcp.app", "SRV"): ["20 0 7000 three.", "10 5 7000 two.", "10 50 7000 one.", "10 5 7001 two."],
        ("one", "A"): ["10.0.0.1"],
        ("two", "A"): ["10.0.0.22", "10.0.0.2"],
        ("three", "A"): ["10.0.0.3"],
        ("three", "AAAA"): ["::3"],
    }
    assert await load_seeds("srv:_Gossip._tcp.app.") == (
        *("10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.22:7000"),
        *("10.0.0.2:7001", "10.0.0.22:7001", "10.0.0.3:7000", "[::3]:7000"),
    )
    assert sum(name == "two" for _, name, _ in server.queries) == 2, "each target must be queried once per record type"


@pytest.mark.parametrize(
    ("entry", "keyword"),
    [
        ("dns:missing.:7000", "NXDOMAIN"),
        ("dns:bare.:7000", "A nor AAAA"),
        ("dns:sick.:7000", "SERVFAIL"),
        ("srv:_a._tcp.bare.", "no SRV record"),
        ("srv:_b._tcp.gone.", "target gone."),
        ("srv:_c._udp.no.", "unavailable"),
        ("srv:_d._udp.no.", "port 0"),
        ("srv:_e._udp.no.", "3 targets"),
        ("dns:many.:7000", "3 seeds"),
    ],
)
async def test_resolution_failure_is_reported(
    server: NameServer, monkeypatch: pytest.MonkeyPatch, entry: str, keyword: str
) -> None:
    server.records = {
        ("good", "A"): ["10.0.0.1"],
        ("many", "A"): ["10.0.0.1", "10.0.0.2", "10.0.0.3"],
        ("bare", "TXT"): ["x"],
        ("sick", "A"): ["10.0.0.1"],
        ("_a._tcp.bare", "A"): ["10.0.0.1"],
        ("_b._tcp.gone", "SRV"): ["0 0 7000 gone.", "0 0 7000 good."],
        ("_c._udp.no", "SRV"): ["0 0 0 ."],
        ("_d._udp.no", "SRV"): ["0 0 0 good."],
        ("_e._udp.no", "SRV"): ["0 0 1 a.", "0 0 1 b.", "0 0 1 c."],
    }
    server.rcodes = {("sick", "A"): dns.rcode.SERVFAIL}
    monkeypatch.setattr("gossiper.seeds.SEEDS_MAX", 2)
    monkeypatch.setattr(dns_records, "SRV_TARGETS_MAX", 2)
    assert keyword in await get_load_error(entry)


@pytest.mark.parametrize("silent", [("slow", "A"), ("_s._tcp.slow", "SRV"), None])
async def test_unresponsive_name_server_times_out(
    server: NameServer, monkeypatch: pytest.MonkeyPatch, silent: tuple[str, str] | None
) -> None:
    monkeypatch.setattr(dns_records, "DNS_TIMEOUT_SECONDS", 0.5)
    server.records = {("slow", "A"): ["10.0.0.1"], ("_s._tcp.slow", "SRV"): ["0 0 1 slow."]}
    server.silent = {silent} if silent else set()
    server.sends_garbage = silent is None
    assert "within 0.5 s" in await get_load_error("srv:_s._tcp.slow.")
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.parametrize("rcode", [dns.rcode.NXDOMAIN, dns.rcode.REFUSED, dns.rcode.SERVFAIL, None])
async def test_broken_aaaa_reply_hides_no_address(server: NameServer, rcode: dns.rcode.Rcode | None) -> None:
    server.records = {("peers.svc", "A"): ["127.0.0.2"]}
    if rcode is None:
        server.silent = {("peers.svc", "AAAA")}
    else:
        server.rcodes = {("peers.svc", "AAAA"): rcode}
    assert await load_seeds("dns:peers:7000") == ("127.0.0.2:7000",)


@pytest.mark.parametrize("rcode", [dns.rcode.NOERROR, dns.rcode.SERVFAIL])
async def test_search_goes_on_after_a_domain_without_an_answer(server: NameServer, rcode: dns.rcode.Rcode) -> None:
    server.records = {("peers.svc", "A"): ["127.0.0.2"], ("_p._tcp.peers.svc", "SRV"): ["0 0 1 peers.svc."]}
    server.rcodes = {(f"{name}.app.svc", kind): rcode for name in ("peers", "_p._tcp.peers") for kind in ("A", "SRV")}
    assert await load_seeds("dns:peers:7000", "srv:_p._tcp.peers") == ("127.0.0.2:7000", "127.0.0.2:1")


async def test_lost_datagram_is_retried(server: NameServer) -> None:
    server.records = {("app", "A"): ["10.0.0.1"], ("_s._tcp.app", "SRV"): ["0 0 7000 app."]}
    server.lost = {("app", "A"), ("_s._tcp.app", "SRV")}
    assert await load_seeds("srv:_s._tcp.app.") == (A,)


async def test_truncated_response_is_fetched_over_tcp(server: NameServer) -> None:
    server.records = {("large", "A"): [f"10.0.{i // 250}.{i % 250 + 1}" for i in range(1000)]}
    server.truncated = {("large", "A")}
    assert len(await load_seeds("dns:large.:7000")) == 1000
    assert ("tcp", "large", "A") in server.queries


# -- reloading ---------------------------------------------------------------------------------------------------------


async def test_reload_keeps_the_order_and_the_last_good_list_of_each_source(tmp_path: Path, server: NameServer) -> None:
    path = tmp_path / "seeds"
    path.write_text(f"{C}\n{A}\n")
    server.records = {("app", "A"): ["10.0.0.9"]}
    changes: list[ReloadResult] = []
    seeds = make_seeds("Z:1", f"file:{path}", "dns:app.:7000", B, on_change=changes.append)
    assert (await seeds.reload()).seeds == ("z:1", C, A, "10.0.0.9:7000", B)
    assert await seeds.reload() == ReloadResult(seeds.seeds, (), (), ())
    path.write_text(f"{A}\n")
    server.records = {}
    result = await seeds.reload()
    (error,) = result.errors
    assert re.match("dns:app.:7000: .*NXDOMAIN", error)
    assert result == ReloadResult(("z:1", A, "10.0.0.9:7000", B), (), (C,), (error,))
    path.write_text(f"{C}\nnowhere\n")
    assert (await seeds.reload()).seeds == ("z:1", A, "10.0.0.9:7000", B)
    assert len(changes) == 2


def test_sources_are_reloaded_every_interval_with_jitter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "seeds"
    path.write_text(A)
    times: list[float] = []
    read_bytes = Path.read_bytes

    def read_and_record_time(self: Path) -> bytes:
        times.append(asyncio.get_running_loop().time())
        return read_bytes(self)

    async def scenario() -> None:
        seeds = make_seeds(f"file:{path}")
        reload_task = asyncio.create_task(seeds.run(is_alone=lambda: False))
        await asyncio.sleep(100)
        times.clear()  # The first reloads are more frequent.
        await asyncio.sleep(1000)
        path.write_text("nowhere")
        await asyncio.sleep(600)
        reload_task.cancel()
        assert seeds.seeds == (A,)

    monkeypatch.setattr("gossiper.seeds.RELOAD_INTERVAL_SECONDS", 10)
    monkeypatch.setattr(Path, "read_bytes", read_and_record_time)
    run(scenario())
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert all(9 <= gap <= 11 for gap in gaps)
    assert len({round(gap, 2) for gap in gaps}) > 10
    warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert 9 <= len(warnings) <= 10, "the warning must be logged once per minute"


async def test_internal_error_affects_only_one_source(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def raise_eof(*_: object) -> list[str]:
        raise EOFError

    monkeypatch.setattr("gossiper.seeds.look_up", raise_eof)
    result = await make_seeds(A, "dns:app:7000").reload()
    assert (result.seeds, result.errors) == ((A,), ("dns:app:7000: EOFError",))
    assert "internal_error seeds=dns:app:7000" in caplog.text
