"""The page of a local cluster: that of its nodes, with buttons that kill, pause, cut off and start them.

It shows what one of the running nodes sees, and goes on with another when that one is gone. Only this page can press
the buttons: a request has to bring the token that stands in it, which no other site can read.
"""

from __future__ import annotations

import http.client
import json
import secrets
import signal
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import Final
from wsgiref.types import StartResponse, WSGIEnvironment

from gossiper.web import page
from gossiper_tools.kvstore.devcluster.children import ChildError
from gossiper_tools.kvstore.devcluster.processes import LocalNode
from peerkit.http import SAFE_HEADERS, answer

#: A node that lives says something every 2 s.
_SILENCE_SECONDS_MAX: Final = 5.0
_RETRY_SECONDS: Final = 0.3
_REQUEST_BYTES_MAX: Final = 1_000


class ClusterPage:
    """A WSGI application, and the same actions for the terminal."""

    def __init__(self, nodes: Sequence[LocalNode]) -> None:
        self._nodes = {node.name: node for node in nodes}
        self._paused: set[str] = set()
        self._cut_off: set[str] = set()
        self._token = secrets.token_urlsafe()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Answer a request."""
        path = environ.get("PATH_INFO") or "/"
        if path == "/do" and environ["REQUEST_METHOD"] == "POST":
            return self._do(environ, start_response)
        if path == "/live":
            start_response("200 OK", [("Content-Type", "text/event-stream"), *SAFE_HEADERS])
            return self._live()
        if path == "/":
            return answer(start_response, "200 OK", "text/html; charset=utf-8", page({"token": self._token}))
        return self._ask_node(f"{path}?{environ.get('QUERY_STRING', '')}", start_response)

    # -- buttons -----------------------------------------------------------------------------------------------------

    def actions(self, name: str) -> list[str]:
        """What can be done to a node now. The last one that runs is not killed, as the cluster would end."""
        node = self._nodes[name]
        if not node.is_running:
            return ["start"]
        others = any(other.is_running for other in self._nodes.values() if other is not node)
        if name in self._paused:
            return ["resume", *(["kill"] if others else [])]
        return [*(["kill"] if others else []), "pause", "heal" if name in self._cut_off else "cut off"]

    def act(self, name: str, action: str) -> None:
        """Do it.

        Raises:
            ValueError: no such node, or it cannot be done now; says what can.
            ChildError, OSError: the node does not start.
        """
        if name not in self._nodes:
            raise ValueError(f"there is no {name!r}: say what to do to which node, such as: kill {min(self._nodes)}")
        if action not in self.actions(name):
            raise ValueError(f"that cannot be done to {name} now; you can {' or '.join(self.actions(name))} it")
        node = self._nodes[name]
        if action == "start":
            node.start(wait=False)
        elif action == "kill":
            node.kill()
            self._paused.discard(name)
            self._cut_off.discard(name)
        elif action == "pause":
            node.signal(signal.SIGSTOP)
            self._paused.add(name)
        elif action == "resume":
            node.signal(signal.SIGCONT)
            self._paused.discard(name)
        else:
            node.tell(action)
            self._cut_off ^= {name}

    def _do(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        try:
            length = min(int(environ.get("CONTENT_LENGTH") or 0), _REQUEST_BYTES_MAX)
            order = json.loads(environ["wsgi.input"].read(length))
            if not secrets.compare_digest(str(order["token"]).encode(), self._token.encode()):
                return answer(start_response, "403 Forbidden", "text/plain", "reload the page\n")
            self.act(str(order["node"]), str(order["action"]))
        except (ValueError, TypeError, KeyError, ChildError, OSError) as error:
            return answer(start_response, "400 Bad Request", "text/plain; charset=utf-8", f"{error}\n")
        return answer(start_response, "200 OK", "application/json", self._states())

    def _states(self) -> str:
        """Name and buttons of each node, by endpoint."""
        return json.dumps(
            {node.peers: {"name": name, "actions": self.actions(name)} for name, node in self._nodes.items()}
        )

    # -- what a node says ----------------------------------------------------------------------------------------------

    def _observers(self) -> Iterator[str]:
        """Pages of the nodes that can answer; of those that are cut off only if there is no other."""
        for name, node in sorted(self._nodes.items(), key=lambda item: item[0] in self._cut_off):
            try:
                if name not in self._paused and node.is_ready():
                    yield str(node.ready["web"])
            except ChildError:
                continue

    def _ask_node(self, path: str, start_response: StartResponse) -> Iterable[bytes]:
        for address in self._observers():
            try:
                with closing(http.client.HTTPConnection(address, timeout=_SILENCE_SECONDS_MAX)) as connection:
                    connection.request("GET", path)
                    response = connection.getresponse()
                    kind = response.getheader("Content-Type", "text/plain")
                    return answer(start_response, f"{response.status} {response.reason}", kind, response.read())
            except (OSError, http.client.HTTPException):
                continue
        return answer(start_response, "503 Service Unavailable", "text/plain", "no node answers\n")

    def _live(self) -> Iterator[bytes]:
        """The messages of one node after the other, with the state of the processes between them."""
        while True:
            yield self._message()
            for address in self._observers():
                try:
                    yield from self._follow(address)
                except (OSError, http.client.HTTPException):
                    continue
                break
            time.sleep(_RETRY_SECONDS)

    def _message(self) -> bytes:
        return f"event: nodes\ndata: {self._states()}\n\n".encode()

    def _follow(self, address: str) -> Iterator[bytes]:
        sent = b""
        with closing(http.client.HTTPConnection(address, timeout=_SILENCE_SECONDS_MAX)) as connection:
            connection.request("GET", "/live")
            response = connection.getresponse()
            lines = []
            while response.status == http.client.OK and (line := response.readline()):
                lines.append(line)
                if line != b"\n":
                    continue
                yield b"".join(lines)
                lines = []
                if (message := self._message()) != sent:
                    sent = message
                    yield message
