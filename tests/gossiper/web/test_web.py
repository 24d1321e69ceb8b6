"""Tests for a member's web page and for its Prometheus and Kubernetes endpoints."""

import asyncio
import http.client
import json
import re
import socket
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from members import Members, cluster_of

from gossiper import GossipConfig, Gossiper
from gossiper.metrics import TEXTS
from gossiper.web import WebPage, history, page
from peerkit.http import WebListener

TIMEOUT_SECONDS = 20.0


class Browser:
    """A minimal HTTP client for a web listener."""

    def __init__(self, address: str) -> None:
        self.address = address

    def open(self, path: str, method: str = "GET", **headers: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)
        connection.request(method, path, headers=headers)
        return connection.getresponse()

    def get(self, path: str, **headers: str) -> tuple[int, str]:
        with closing(self.open(path, **headers)) as response:
            return response.status, response.read().decode()

    def stream_events(self) -> Iterator[tuple[str, object]]:
        """Yield the name and data of each server-sent event from ``/live``."""
        with closing(self.open("/live")) as response:
            name = ""
            for line in iter(response.readline, b""):
                key, _, value = line.decode().rstrip("\n").partition(": ")
                if key == "event":
                    name = value
                elif key == "data":
                    yield name, json.loads(value)


def test_page_serves_live_events_explanations_and_health_checks() -> None:
    with (
        Gossiper(GossipConfig(cluster_name="web", listen="127.0.0.1:0", interval_seconds=0.1)) as first,
        closing(WebListener(WebPage(first), "127.0.0.1:0")) as listener,
    ):
        browser = Browser(listener.address)
        live = browser.stream_events()
        name, members = next(live)
        assert name == "members"
        assert isinstance(members, dict)
        assert [member["endpoint"] for member in members["members"]] == [first.endpoint]
        hostile_value = "</script><script>alert(1)</script>\n\nevent: stopped"
        config = GossipConfig(
            cluster_name="web",
            listen="127.0.0.1:0",
            interval_seconds=0.1,
            seeds=(first.endpoint,),
            metadata={"note": hostile_value},
        )
        with Gossiper(config) as second:
            first_event: object = None
            note: object = None
            while not (first_event and note):
                name, data = next(live)
                if name == "events" and isinstance(data, list) and data:
                    first_event = data[-1]
                elif name == "members" and isinstance(data, dict):
                    note = next(filter(None, (member["values"].get("note") for member in data["members"])), note)
            assert isinstance(first_event, dict)
            assert (first_event["event"], first_event["endpoint"]) == ("joined", second.endpoint)
            assert note == hostile_value
        events = next(data for name, data in live if name == "events" and "'dead'" in str(data))
        assert isinstance(events, list)
        assert [event["reason"] for event in events if event["event"] == "dead"] == ["shutdown"]
        live.close()  # type: ignore[attr-defined]

        status, text = browser.get(f"/why?endpoint={second.endpoint}")
        assert status == 200
        assert re.match(f"{re.escape(second.endpoint)} is DOWN: .*shut down", text)
        assert browser.get("/why?endpoint=a%20b")[0] == 400

        assert browser.get("/healthz") == (200, "ok\n")
        assert browser.get("/readyz") == (200, "ok\n")
        first.set_health(serving=False, reason="disk is full")
        status, text = browser.get("/readyz")
        assert (status, "disk is full" in text) == (503, True)

        assert browser.open("/", "POST").status == 405
        assert browser.get("/nothing")[0] == 404


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listen", "headers", "status"),
    [
        ("127.0.0.1", {}, 200),
        ("127.0.0.1", {"Host": "localhost:7300"}, 200),
        ("127.0.0.1", {"Host": "[::1]:7300"}, 200),
        ("127.0.0.1", {"Host": "evil.example"}, 403),
        ("127.0.0.1", {"Host": "127.0.0.1.evil.example"}, 403),
        ("127.0.0.1", {"Host": "10.0.0.1"}, 200),
        ("0.0.0.0", {"Host": "evil.example:7300"}, 403),
        ("0.0.0.0", {"Host": "10.0.0.1:7300"}, 200),
        ("0.0.0.0", {"Host": "node1:7300"}, 403),
        ("127.0.0.1", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"}, 403),
        ("127.0.0.1", {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "cors"}, 403),
        ("127.0.0.1", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, 200),
        ("127.0.0.1", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "iframe"}, 403),
        ("127.0.0.1", {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"}, 200),
    ],
)
def test_cross_site_requests_are_rejected(listen: str, headers: dict[str, str], status: int) -> None:
    """Other sites cannot read the page through a cross-origin request or DNS rebinding."""
    member = Gossiper(GossipConfig(cluster_name="web", listen="127.0.0.1:0"))
    with closing(WebListener(WebPage(member), f"{listen}:0")) as listener:
        browser = Browser(listener.address.replace("0.0.0.0", "127.0.0.1"))
        response = browser.open("/", **headers)
        assert response.status == status
        assert response.getheader("Access-Control-Allow-Origin") is None


def test_member_is_healthy_but_not_ready_before_it_starts() -> None:
    member = Gossiper(GossipConfig(cluster_name="web", listen="127.0.0.1:0"))
    with closing(WebListener(WebPage(member), "127.0.0.1:0")) as listener:
        browser = Browser(listener.address)
        status, text = browser.get("/readyz")
        assert (status, "starting" in text) == (503, True)
        assert browser.get("/live")[0] == 503
        assert browser.get("/healthz")[0] == 200
        assert browser.get("/metrics")[0] == 200


def test_page_loads_no_external_resources() -> None:
    text = page({"token": "</script>"})
    assert "</script>" not in text[text.index("const CONTROL") :].partition("\n")[0]
    assert not re.findall(r"https?://|src=|@import|innerHTML|url\(", text)


@cluster_of(2)
async def test_busy_application_cannot_push_a_failure_out_of_the_bounded_history(cluster: Members) -> None:
    observer, victim = cluster.nodes
    recorded = WebPage(observer)._history
    await cluster.crash(victim)
    await asyncio.sleep(10)
    for number in range(history.APPLICATION_EVENTS_MAX + 1):
        await observer.publish({f"key{key}": f"{number:<1000}" for key in range(history.KEYS_PER_EVENT_MAX + 2)})
        await observer.publish({"LOAD": str(number), "kvstore.roster": str(number)})
    events = recorded.list_events()
    changes = [event for event in events if event["event"] == "changed"]
    assert [event["endpoint"] for event in events if event["event"] == "dead"] == [victim.endpoint]
    assert [int(event["values"]["key0"][:3]) for event in changes] == [*range(history.APPLICATION_EVENTS_MAX, 0, -1)]
    assert (changes[0]["omitted"], len(changes[0]["values"]["key0"])) == (2, history.VALUE_CHARS_MAX + 1)

    for _ in range(history.CLUSTER_EVENTS_MAX):
        recorded.add({"event": "handoff"})
    assert len(recorded.list_events()) == history.CLUSTER_EVENTS_MAX + history.APPLICATION_EVENTS_MAX


def test_every_series_is_documented() -> None:
    names = {name.partition("{")[0] for name in TEXTS}
    with Gossiper(GossipConfig(cluster_name="web", listen="127.0.0.1:0", interval_seconds=0.1)) as member:
        families = list(member.metrics.collect())
    assert {sample.name for family in families for sample in family.samples} <= names
    assert all(family.documentation != family.name for family in families)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "mounted"])
def test_values_of_applications_are_shown_only_on_loopback(host: str) -> None:
    with Gossiper(GossipConfig.local()) as member:
        application = WebPage(member)
        member.publish({"database": "confidential", "DATABASE": "confidential", "LOAD": "confidential"})
        member.set_health(serving=False, reason="warming up")

        def mount(environ: Any, start_response: Any) -> Any:  # Another server sets only the standard keys.
            return application({key: environ[key] for key in environ if "peerkit" not in key}, start_response)

        address = "127.0.0.1:0" if host == "mounted" else f"{host}:0"
        with closing(WebListener(mount if host == "mounted" else application, address)) as listener:
            live = Browser(listener.address.replace("0.0.0.0", "127.0.0.1")).stream_events()
            parts: dict[str, Any] = {}
            while "warming up" not in parts.get("events", ""):
                name, data = next(live)
                parts[name] = json.dumps(data)
            live.close()  # type: ignore[attr-defined]
    assert "rack1" in parts["members"]
    shown = {name for name, text in parts.items() if "confidential" in text}
    assert shown == ({"members", "events"} if host == "127.0.0.1" else set())


@pytest.mark.parametrize(
    ("version", "headers", "is_direct"),
    [
        ("1.1", "Host: localhost:8080", True),
        ("1.1", "Host: [::1]", True),
        ("1.1", "Host: localhost\r\nForwarded: for=unknown", False),
        ("1.1", "Host: localhost\r\nX-Forwarded-For: 127.0.0.2", False),
        ("1.1", "Host: localhost\r\nX-Real-IP: 127.0.0.2", False),
        ("1.1", "Host: localhost\r\nVia: 1.1 proxy", False),
        ("1.1", "Host: 192.0.2.1", False),
        ("1.0", "Host: 127.0.0.1", False),
    ],
)
def test_request_through_a_proxy_gets_no_values(version: str, headers: str, *, is_direct: bool) -> None:
    with (
        Gossiper("web", listen="127.0.0.1:0", metadata={"database": "confidential"}) as member,
        closing(WebListener(WebPage(member), "127.0.0.1:0")) as listener,
        socket.create_connection(("127.0.0.1", int(listener.address.rpartition(":")[2])), TIMEOUT_SECONDS) as client,
        client.makefile("rb") as lines,
    ):
        client.sendall(f"GET /live HTTP/{version}\r\n{headers}\r\n\r\n".encode())
        members = next(line for line in lines if b"has_values" in line)
    assert (b"confidential" in members) == is_direct
