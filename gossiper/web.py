"""What a browser and Prometheus see of a member: one WSGI application, to be mounted or served by a listener.

    page = WebPage(g)
    listener = WebListener(page, "127.0.0.1:7300")     # from peerkit.http; or mount it in your web framework

It changes nothing. Who reaches it sees all that members publish: keep it on loopback, or behind your own login.

=============  =====================================================================================================
``/``          the live page
``/live``      its data, as server-sent events; takes a thread for as long as somebody looks
``/why``       ``?endpoint=HOST:PORT``: as ``nodetool why``
``/metrics``   for Prometheus
``/healthz``   200 while the member works; 503 when it has stopped by itself, and the process should be restarted
``/readyz``    200 while it takes part and its application serves; else 503, and why
=============  =====================================================================================================
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from functools import cached_property
from importlib import resources
from typing import Any, Final
from urllib.parse import parse_qs
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from gossiper.core.application_states import GONE_STATUSES
from gossiper.core.events import EndpointView
from gossiper.core.messages import Liveness
from gossiper.errors import GossipError, NotRunningError
from gossiper.explain.text import explanation_text
from gossiper.member.gossiper import AsyncGossiper, Gossiper
from gossiper.member.reports import event_fields
from peerkit.http import SAFE_HEADERS, answer

#: After a change the page waits for more of them, as they come in crowds.
_GATHER_SECONDS: Final = 0.2
#: A page that nobody reads any more is noticed when something is written to it.
_SIGN_OF_LIFE_SECONDS: Final = 1.0
#: Who sees whom is asked so often per member: an answer costs 1 ms of CPU, so that is half a percent of a core.
_VIEWS_SECONDS_PER_MEMBER: Final = 0.2
_VIEWS_SECONDS_MIN: Final = 1.0
#: Whoever has not answered until then "does not say".
_VIEWS_TIMEOUT_SECONDS: Final = 2.0
#: After an event it is asked again after this part of the time.
_HURRY: Final = 0.25
#: How often the application is asked how its repairs are.
_REPAIRS_SECONDS: Final = 3.0
#: Fits half of a screen.
_WHY_COLUMNS: Final = 76


class WebPage:
    """See the module. It can be made before the member starts.

    Args:
        member: Whom it shows.
        repairs: The ranges of the application's data, see ``antientropy.admin.repair_overview``; may block.
    """

    def __init__(self, member: AsyncGossiper | Gossiper, *, repairs: Callable[[], object] = lambda: None) -> None:
        self._node = member
        self._member = member if isinstance(member, AsyncGossiper) else member._member  # noqa: SLF001 - the same member
        self._views = _Slow(self._ask_views)
        self._repairs = _Slow(repairs)
        self._paths: dict[str, Callable[[WSGIEnvironment, StartResponse], Iterable[bytes]]] = {
            "/": self._page,
            "/live": self._live,
            "/why": self._why,
            "/metrics": self._metrics,
            "/healthz": self._healthz,
            "/readyz": self._readyz,
        }

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Answer a request."""
        serve = self._paths.get(environ.get("PATH_INFO") or "/")
        if serve is None:
            return answer(start_response, "404 Not Found", "text/plain", "there is " + ", ".join(self._paths) + "\n")
        if environ["REQUEST_METHOD"] not in {"GET", "HEAD"}:
            return answer(start_response, "405 Method Not Allowed", "text/plain", "this page changes nothing\n")
        return serve(environ, start_response)

    # -- for tools ---------------------------------------------------------------------------------------------------

    def _metrics(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        return self._exposition(environ, start_response)

    @cached_property
    def _exposition(self) -> WSGIApplication:
        from prometheus_client import CollectorRegistry, ProcessCollector, make_wsgi_app  # noqa: PLC0415 - 2 MB

        registry = CollectorRegistry()
        registry.register(self._node.metrics)
        ProcessCollector(registry=registry)
        return make_wsgi_app(registry)

    def _healthz(self, _: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        return _verdict(start_response, self._node.failure or "")

    def _readyz(self, _: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        return _verdict(start_response, self._node.why_not_ready())

    # -- for people --------------------------------------------------------------------------------------------------

    def _page(self, _: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        return answer(start_response, "200 OK", "text/html; charset=utf-8", page())

    def _why(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        endpoint = parse_qs(environ.get("QUERY_STRING", "")).get("endpoint", [""])[0]
        try:
            explanation = self._wait(self._member.explain(endpoint))
        except (GossipError, ValueError) as error:
            return answer(start_response, "400 Bad Request", "text/plain; charset=utf-8", f"{error}\n")
        text = explanation_text(explanation, _WHY_COLUMNS)
        return answer(start_response, "200 OK", "text/plain; charset=utf-8", text)

    def _live(self, _: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        try:
            events = self._node.events()
        except NotRunningError:
            return answer(start_response, "503 Service Unavailable", "text/plain", "the node is starting\n")
        events.skip()
        start_response("200 OK", [("Content-Type", "text/event-stream"), *SAFE_HEADERS])
        return self._follow(events.batch)

    def _follow(self, news: Callable[[float], list[Any] | None]) -> Iterator[bytes]:
        """Everything once, then what has changed, until the member stops."""
        sent: dict[str, str] = {}
        events: list[Any] | None = []
        while events is not None:
            members = [view for view in self._node.members() if view.status not in GONE_STATUSES]
            parts = {
                "members": json.dumps(self._members(members)),
                "views": self._views.text(
                    max(_VIEWS_SECONDS_MIN, _VIEWS_SECONDS_PER_MEMBER * len(members)), changed=bool(events)
                ),
                "repairs": self._repairs.text(_REPAIRS_SECONDS),
            }
            changed = {name: text for name, text in parts.items() if sent.get(name) != text}
            sent |= changed
            now = time.time()
            lines = [json.dumps({"time": now, **event_fields(event)}) for event in events]
            messages = [*changed.items(), *(("event", line) for line in lines)]
            yield "".join(f"event: {name}\ndata: {text}\n\n" for name, text in messages).encode() or b":\n\n"
            events = news(_SIGN_OF_LIFE_SECONDS)
            if events:
                time.sleep(_GATHER_SECONDS)
                events += news(0) or []
        yield b"event: stopped\ndata: null\n\n"

    def _members(self, members: Iterable[EndpointView]) -> dict[str, object]:
        node = self._node
        return {
            "cluster": node.cluster_name,
            "observer": node.endpoint,
            "members": [
                {
                    "endpoint": view.endpoint,
                    "liveness": view.liveness if view.confirmed else Liveness.UNKNOWN,
                    "status": view.status,
                    "serving": view.serving,
                    "reason": view.health_reason,
                    "generation": view.generation,
                    "values": {key: value.value for key, value in sorted(view.states.items())},
                }
                for view in members
            ],
        }

    def _ask_views(self) -> object:
        """By observer, what it does not see as alive; None: it did not answer."""
        return {
            view.peer: None if view.not_alive is None else {"not_alive": view.not_alive, "left_out": view.left_out}
            for view in self._wait(self._member.peer_views(timeout_seconds=_VIEWS_TIMEOUT_SECONDS))
        }

    def _wait(self, call: Coroutine[Any, Any, Any]) -> Any:
        async def run() -> Any:
            return await call

        return self._member._loop.wait(run)  # noqa: SLF001 - the same member


class _Slow:
    """A value that takes a while to get. It is got in a thread, and only while somebody looks."""

    def __init__(self, get: Callable[[], object]) -> None:
        self._get = get
        self._text = "null"
        self._lock = threading.Lock()
        self._busy = self._stale = False
        self._got_at = float("-inf")

    def text(self, seconds: float, *, changed: bool = False) -> str:
        """The last value as JSON; a new one is got when that is older than ``seconds``, or soon when it has changed."""
        with self._lock:
            self._stale |= changed
            if not self._busy and time.monotonic() >= self._got_at + seconds * (_HURRY if self._stale else 1):
                self._busy, self._stale = True, False
                threading.Thread(target=self._refresh, name="web page", daemon=True).start()
            return self._text

    def _refresh(self) -> None:
        try:
            self._text = json.dumps(self._get())
        except Exception:  # noqa: BLE001 - the node stops, or the data are closed
            self._text = "null"
        finally:
            self._got_at = time.monotonic()
            self._busy = False


def page(control: object = None) -> str:
    """The page; ``control`` is what it gets to know of the buttons for a local cluster."""
    text = resources.files("gossiper").joinpath("page.html").read_text("utf-8")
    return text.replace("/*control*/ null", json.dumps(control).replace("<", "\\u003c"))


def _verdict(start_response: StartResponse, fault: str) -> Iterable[bytes]:
    status = "503 Service Unavailable" if fault else "200 OK"
    return answer(start_response, status, "text/plain; charset=utf-8", (fault or "ok") + "\n")
