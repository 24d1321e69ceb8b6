"""Seeds from a list, a file and DNS (a name server of the test's own on loopback), read again in virtual time."""

from __future__ import annotations

import asyncio
import io
import itertools
import logging
import os
from collections.abc import AsyncIterator, Callable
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
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper import seeds_dns
from gossiper.errors import ConfigError
from gossiper.seeds import SEED_FILE_BYTES_MAX, SEED_SOURCES_MAX, ReloadResult, Seeds, parse_entries
from gossiper.testing.virtual_loop import run

A, B, C = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"


def seeds_of(*entries: str, **options: Any) -> Seeds:
    return Seeds(entries, rng=Random(1), **{"interval_seconds": 60.0, **options})


async def read(*entries: str) -> tuple[str, ...]:
    """The seeds of a list whose sources are all well."""
    result = await seeds_of(*entries).reload()
    assert not result.errors
    return result.seeds


async def fault_of(entry: str) -> str:
    """The one fault of a list, without the entry."""
    result = await seeds_of(entry).reload()
    assert result.seeds == ()
    (fault,) = result.errors
    assert fault.startswith(f"{entry}: ")
    assert "\n" not in fault
    return fault.removeprefix(f"{entry}: ")


# -- the list ----------------------------------------------------------------------------------------------------------


async def test_seeds_are_canonical_ordered_and_without_duplicates() -> None:
    assert await read("Node-2:7000", "[0:0::1]:7000", f" {A} ", "node-2:07000") == ("node-2:7000", "[::1]:7000", A)
    assert await read("a:9-11", "a:10") == ("a:9", "a:10", "a:11")
    assert await read("tasks.stack_app:7000", "_a.b:1") == ("tasks.stack_app:7000", "_a.b:1")
    assert await read() == ()


def test_every_entry_that_is_wrong_is_named() -> None:
    faults = {
        "": "invalid endpoint '': expected host:port",
        "10.0.0.2": "invalid endpoint '10.0.0.2': expected host:port",
        "::1:7000": "invalid endpoint '::1:7000': an IPv6 address must be in brackets, as in [::1]:7000",
        "[fe80::1%eth0]:7000": (
            "invalid endpoint '[fe80::1%eth0]:7000': a zone such as %eth0 is only valid on one machine; "
            "use an address without a zone"
        ),
        "a:0": "invalid seed 'a:0': cannot connect to port 0",
        "file:": "invalid entry 'file:': expected file:/path with an absolute path",
        "file:seeds": "invalid entry 'file:seeds': expected file:/path with an absolute path",
        "file:/a\0b": "invalid entry 'file:/a\\x00b': expected file:/path with an absolute path",
        "dns:a": "invalid entry 'dns:a': expected dns:name:port",
        "dns:a:70000": "invalid endpoint 'a:70000': port 70000 is greater than 65535",
        "dns:a:0": "invalid seed 'a:0': cannot connect to port 0",
        "dns:a:7000-7001": "invalid endpoint 'a:7000-7001': port '7000-7001' is not a number from 0 to 65535",
        "a:2-1": "invalid port range 'a:2-1': expected 0 < first <= last, got 2 and 1",
        "dns:10.0.0.1:7000": "10.0.0.1 is an IP address and needs no DNS lookup; specify it directly as address:port",
        "srv:gossip.app": "invalid entry 'srv:gossip.app': expected srv:_service._tcp.name",
        "srv:_gossip._tcp.-app": "invalid endpoint '-app:1': '-app' is not a host name",
    }
    with pytest.raises(ConfigError) as caught:
        parse_entries([A, *faults])
    assert caught.value.problems == [f"seeds: {fault}" for fault in faults.values()]


def test_too_many_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    files = [f"file:/{number}" for number in range(SEED_SOURCES_MAX)]
    parse_entries([*files, A])
    monkeypatch.setattr("gossiper.seeds.SEEDS_MAX", 3)
    with pytest.raises(ConfigError) as caught:
        parse_entries([*files, "dns:a:1", "a:1-3", A])
    assert caught.value.problems == [
        "seeds: got 65 files and DNS names, but at most 64 are allowed",
        "seeds: got 4 endpoints, but at most 3 are allowed",
    ]


_prefixed = st.tuples(st.sampled_from(["dns:", "srv:", "file:"]), st.text(max_size=30)).map("".join)


@settings(max_examples=100, deadline=None)
@given(st.lists(st.text(max_size=30) | _prefixed))
def test_any_text_is_an_entry_or_a_named_fault(entries: list[str]) -> None:
    faults: list[str] = []
    try:
        parse_entries(entries)
    except ConfigError as error:
        faults = error.problems
    assert all(fault.startswith("seeds: ") for fault in faults)
    assert len(faults) <= len(entries)


# -- a file ------------------------------------------------------------------------------------------------------------


async def test_a_file_has_an_endpoint_per_line(tmp_path: Path) -> None:
    path = tmp_path / "seeds"
    path.write_bytes(b"\xef\xbb\xbf# three\r\n10.0.0.2:7000\r\n\n  Node-1:7000   # in the cellar\n\t\n[::1]:7000")
    assert await read(f"file:{path}") == ("10.0.0.2:7000", "node-1:7000", "[::1]:7000")


@pytest.mark.parametrize(
    ("content", "fault"),
    [
        (b"# later\n\n", "the file contains no seeds"),
        (b"10.0.0.1:7000\n\xff\xfe:7000\n", "the file is not UTF-8"),
        (b"#" * (SEED_FILE_BYTES_MAX + 1), f"the file is larger than {SEED_FILE_BYTES_MAX} bytes"),
        (
            b"a:1\nnowhere\n# x\na:0\n",
            "line 2: invalid endpoint 'nowhere': expected host:port; line 4: invalid seed 'a:0'",
        ),
        (b"word\n" * 1000, "line 1: invalid endpoint 'word': expected host:port; line 2: "),
    ],
)
async def test_a_file_without_a_usable_list(tmp_path: Path, content: bytes, fault: str) -> None:
    path = tmp_path / "seeds"
    path.write_bytes(content)
    said = await fault_of(f"file:{path}")
    assert said.startswith(fault)
    assert len(said) < 600
    assert not said.startswith("line 1:") or said.endswith("; and 990 more")


async def test_a_file_that_cannot_be_read(tmp_path: Path) -> None:
    path = tmp_path / "seeds"
    assert await fault_of(f"file:{path}") == "the file cannot be read: No such file or directory"
    os.mkfifo(path)  # opening it would wait for ever
    assert await fault_of(f"file:{path}") == "not a regular file"


# -- DNS ---------------------------------------------------------------------------------------------------------------


class NameServer(asyncio.DatagramProtocol):
    """Answers from ``records``, which a test changes as it likes; a name that is not in it does not exist."""

    def __init__(self) -> None:
        self.records: dict[tuple[str, str], list[str]] = {}
        self.silent: set[tuple[str, str]] = set()
        self.rcodes: dict[tuple[str, str], dns.rcode.Rcode] = {}
        self.truncated: set[tuple[str, str]] = set()
        self.lost: set[tuple[str, str]] = set()
        self.garbage = False
        self.asked: list[tuple[str, str, str]] = []
        self.port = 0
        self._udp: asyncio.DatagramTransport | None = None
        self._tcp: asyncio.Server | None = None

    async def start(self) -> None:
        for _ in range(50):  # a port that is free for TCP may be taken for UDP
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

    def answer(self, query_wire: bytes, via: str) -> bytes | None:
        query = dns.message.from_wire(query_wire)
        question = query.question[0]
        name, kind = question.name.to_text(omit_final_dot=True), dns.rdatatype.to_text(question.rdtype)
        self.asked.append((via, name, kind))
        if (name, kind) in self.silent:
            return None
        if (name, kind) in self.lost:
            self.lost.remove((name, kind))
            return None
        response = dns.message.make_response(query)
        if (name, kind) in self.rcodes:
            response.set_rcode(self.rcodes[name, kind])
        elif not any(known == name for known, _ in self.records):
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif via == "udp" and (name, kind) in self.truncated:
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
        if self.garbage:
            self._udp.sendto(b"nonsense", addr)
            self._udp.sendto(bytes([data[0] ^ 1]) + data[1:], addr)  # of another query
        elif (response := self.answer(data, "udp")) is not None:
            self._udp.sendto(response, addr)

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        size = int.from_bytes(await reader.readexactly(2))
        response = self.answer(await reader.readexactly(size), "tcp")
        assert response is not None
        writer.write(len(response).to_bytes(2) + response)
        await writer.drain()
        writer.close()


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NameServer]:
    """The name server of the system, as long as the test runs."""
    server = NameServer()
    await server.start()
    read_file = dns.resolver.BaseResolver.read_resolv_conf

    def ours(resolver: dns.resolver.BaseResolver, _: object) -> None:
        read_file(resolver, io.StringIO("nameserver 127.0.0.1\nsearch app.svc svc\noptions ndots:5\n"))
        resolver.port = server.port

    monkeypatch.setattr(dns.resolver.BaseResolver, "read_resolv_conf", ours)
    yield server
    await server.stop()


async def test_every_a_and_aaaa_record_in_a_stable_order(server: NameServer) -> None:
    addresses = ["10.0.0.10", "10.0.0.9", "9.0.0.1"]
    server.records = {("gossip.app", "A"): addresses, ("gossip.app", "AAAA"): ["fd00::2", "FD00:0::1"]}
    expected = ("9.0.0.1:7000", "10.0.0.9:7000", "10.0.0.10:7000", "[fd00::1]:7000", "[fd00::2]:7000")
    assert await read("dns:Gossip.App.:7000") == expected
    addresses.reverse()
    assert await read("dns:Gossip.App.:7000") == expected


async def test_one_family_is_enough_and_aliases_and_the_search_list_are_followed(server: NameServer) -> None:
    server.records = {
        ("four.svc", "A"): ["10.0.0.1"],
        ("four", "A"): ["10.0.0.66"],
        ("six", "AAAA"): ["::1"],
        ("alias", "CNAME"): ["real."],
        ("real", "A"): ["10.0.0.7"],
        ("real", "AAAA"): ["::7"],
    }
    assert await read("dns:six.:1", "dns:four:2", "dns:alias.:3") == ("[::1]:1", "10.0.0.1:2", "10.0.0.7:3", "[::7]:3")


async def test_srv_records_by_priority_with_their_ports(server: NameServer) -> None:
    server.records = {
        ("_gossip._tcp.app", "SRV"): ["20 0 7000 three.", "10 5 7000 two.", "10 50 7000 one.", "10 5 7001 two."],
        ("one", "A"): ["10.0.0.1"],
        ("two", "A"): ["10.0.0.22", "10.0.0.2"],
        ("three", "A"): ["10.0.0.3"],
        ("three", "AAAA"): ["::3"],
    }
    assert await read("srv:_Gossip._tcp.app.") == (
        *("10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.22:7000"),
        *("10.0.0.2:7001", "10.0.0.22:7001", "10.0.0.3:7000", "[::3]:7000"),
    )
    assert sum(name == "two" for _, name, _ in server.asked) == 2, "each target is asked once per record type"


@pytest.mark.parametrize(
    ("entry", "fault"),
    [
        ("dns:missing.:7000", "the name does not exist (NXDOMAIN)"),
        ("dns:bare.:7000", "the name has neither A nor AAAA records"),
        ("dns:sick.:7000", "answered SERVFAIL"),
        ("srv:_a._tcp.bare.", "the name has no SRV record"),
        ("srv:_b._tcp.gone.", "target gone.: the name does not exist (NXDOMAIN)"),
        ("srv:_c._udp.no.", "the SRV record marks the service as unavailable (target '.')"),
        ("srv:_d._udp.no.", "an SRV target has port 0; expected a port from 1 to 65535"),
        ("srv:_e._udp.no.", "the SRV records have 3 targets, but at most 2 are allowed"),
        ("dns:many.:7000", "got 3 seeds, but at most 2 are allowed"),
    ],
)
async def test_names_that_do_not_resolve(
    server: NameServer, monkeypatch: pytest.MonkeyPatch, entry: str, fault: str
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
    server.rcodes = {("sick", "AAAA"): dns.rcode.SERVFAIL}
    monkeypatch.setattr("gossiper.seeds.SEEDS_MAX", 2)
    monkeypatch.setattr(seeds_dns, "SRV_TARGETS_MAX", 2)
    assert (await fault_of(entry)).endswith(fault)


@pytest.mark.parametrize("silent", [("slow", "AAAA"), ("_s._tcp.slow", "SRV"), None])
async def test_a_name_server_that_does_not_answer(
    server: NameServer, monkeypatch: pytest.MonkeyPatch, silent: tuple[str, str] | None
) -> None:
    monkeypatch.setattr(seeds_dns, "DNS_TIMEOUT_SECONDS", 0.5)
    server.records = {("slow", "A"): ["10.0.0.1"], ("_s._tcp.slow", "SRV"): ["0 0 1 slow."]}
    server.silent = {silent} if silent else set()
    server.garbage = silent is None
    assert await fault_of("srv:_s._tcp.slow.") == "no response from the name server within 0.5 s"
    assert asyncio.all_tasks() == {asyncio.current_task()}
    if silent:
        assert len([asked for asked in server.asked if asked[1:] == silent]) > 1, "a lost datagram is asked again"


async def test_one_lost_datagram_is_no_fault(server: NameServer) -> None:
    server.records = {("app", "A"): ["10.0.0.1"], ("_s._tcp.app", "SRV"): ["0 0 7000 app."]}
    server.lost = {("app", "A"), ("_s._tcp.app", "SRV")}
    assert await read("srv:_s._tcp.app.") == (A,)


async def test_a_truncated_answer_is_fetched_whole_over_tcp(server: NameServer) -> None:
    server.records = {("large", "A"): [f"10.0.{i // 250}.{i % 250 + 1}" for i in range(1000)]}
    server.truncated = {("large", "A")}
    assert len(await read("dns:large.:7000")) == 1000
    assert ("tcp", "large", "A") in server.asked


# -- reading again -----------------------------------------------------------------------------------------------------


async def test_all_kinds_of_entries_keep_their_order_and_their_old_lists(tmp_path: Path, server: NameServer) -> None:
    path = tmp_path / "seeds"
    path.write_text(f"{C}\n{A}\n")
    server.records = {("app", "A"): ["10.0.0.9"]}
    changes: list[ReloadResult] = []
    seeds = seeds_of("Z:1", f"file:{path}", "dns:app.:7000", B, on_change=changes.append)
    assert (await seeds.reload()).seeds == ("z:1", C, A, "10.0.0.9:7000", B)
    assert await seeds.reload() == ReloadResult(seeds.seeds, (), (), ())
    path.write_text(f"{A}\n")
    server.records = {}
    missing = "dns:app.:7000: the name does not exist (NXDOMAIN)"
    assert await seeds.reload() == ReloadResult(("z:1", A, "10.0.0.9:7000", B), (), (C,), (missing,))
    path.write_text(f"{C}\nnowhere\n")
    assert (await seeds.reload()).seeds == ("z:1", A, "10.0.0.9:7000", B)
    assert len(changes) == 2


def test_sources_are_read_in_every_interval_with_jitter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "seeds"
    path.write_text(A)
    times: list[float] = []
    read_text: Callable[..., str] = Path.read_text

    def recording(self: Path, *args: Any, **options: Any) -> str:
        times.append(asyncio.get_running_loop().time())
        return read_text(self, *args, **options)

    async def scenario() -> None:
        seeds = seeds_of(f"file:{path}", interval_seconds=10)
        watching = asyncio.create_task(seeds.run())
        await asyncio.sleep(1000)
        path.write_text("nowhere")
        await asyncio.sleep(600)
        watching.cancel()
        assert seeds.seeds == (A,)

    monkeypatch.setattr(Path, "read_text", recording)
    run(scenario())
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert all(9 <= gap <= 11 for gap in gaps)
    assert len({round(gap, 2) for gap in gaps}) > 10
    warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert 9 <= len(warnings) <= 10, "one line a minute"


async def test_a_defect_costs_one_source(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    async def broken(*_: object) -> list[str]:
        raise EOFError

    monkeypatch.setattr(seeds_dns, "look_up", broken)
    result = await seeds_of(A, "dns:app:7000").reload()
    assert (result.seeds, result.errors) == ((A,), ("dns:app:7000: EOFError",))
    assert "internal_error seeds=dns:app:7000" in caplog.text
