"""A small HTTP listener for people and for tools that watch a node: any WSGI application, in threads of its own.

It is not for a crowd and not for the internet. Pages of other sites cannot read it, not even through a name of theirs
that leads here (DNS rebinding): it answers only who calls it by its address or by the name of this machine.
"""

from __future__ import annotations

import io
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from functools import cache
from socketserver import ThreadingMixIn
from typing import Any, Final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from peerkit.logs import get_logger
from peerkit.rpc.channels import is_loopback, listen_error

logger = get_logger(__name__)

#: Requests at once; a live page is one for as long as it is open. More are closed at once.
REQUESTS_MAX: Final = 32
#: For each read from and write to a client.
CLIENT_SECONDS_MAX: Final = 10.0


def _is_foreign(environ: WSGIEnvironment, host: str) -> bool:
    """Whether a page of another site asks, or might; ``host``: where this listens."""
    if environ.get("HTTP_SEC_FETCH_SITE", "none") not in {"none", "same-origin"}:
        return environ.get("HTTP_SEC_FETCH_MODE") != "navigate"  # a link may lead here
    named = str(environ.get("HTTP_HOST", "")).lower()
    named = named if named.endswith("]") else named.rpartition(":")[0] or named
    if is_loopback(host) or is_loopback(named):
        return not is_loopback(named)
    # Nobody can buy a name without a dot.
    return "." in named.strip("0123456789.") and named not in {host.lower(), _own_name()}


@cache
def _own_name() -> str:
    return socket.getfqdn().lower()


def answer(start_response: StartResponse, status: str, kind: str, body: bytes | str) -> Iterable[bytes]:
    """Answer with a whole text, which no browser keeps, frames or takes for something else."""
    data = body.encode() if isinstance(body, str) else body
    headers = [("Content-Type", kind), ("Content-Length", str(len(data)))]
    start_response(status, [*headers, *SAFE_HEADERS])
    return [data]


SAFE_HEADERS: Final = (
    ("Cache-Control", "no-store"),
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "DENY"),
    # A page is one file, and may load nothing.
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'; img-src data:",
    ),
)


class WebListener:
    """Serves ``application`` from now until ``close``.

    Args:
        application: called in many threads.
        address: ``host:port``, or a port of this machine alone; port 0 takes a free one.

    Raises:
        ListenError: the port is in use, or the address is not of this machine.
    """

    def __init__(self, application: WSGIApplication, address: str) -> None:
        host, _, port = address.rpartition(":")
        host = host or "127.0.0.1"
        try:
            self._server = _HttpServer((host.strip("[]"), int(port)), _Handler)
        except OSError as error:
            raise listen_error(address, error.errno) from error
        if not is_loopback(host):
            logger.warning("the page at %s can be read from other machines, without a password", address)
        self._server.set_app(_guarded(application, host))
        self.address: Final = f"{host}:{self._server.server_port}"
        """With the real port."""
        threading.Thread(target=self._server.serve_forever, name="web", daemon=True).start()

    def close(self) -> None:
        """Take no more requests. Those under way end by themselves, or with the process."""
        self._server.shutdown()
        self._server.server_close()


def _guarded(application: WSGIApplication, host: str) -> WSGIApplication:
    def serve(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if _is_foreign(environ, host):
            names = "127.0.0.1 or localhost" if is_loopback(host) else f"its address or {_own_name()}"
            return answer(start_response, "403 Forbidden", "text/plain", f"open this page as {names}\n")
        try:
            return application(environ, start_response)
        except Exception:
            logger.exception("the page %s failed", environ.get("PATH_INFO"))
            return answer(start_response, "500 Internal Server Error", "text/plain", "see the log of the node\n")

    return serve


class _HttpServer(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, address: tuple[str, int], handler: Callable[..., WSGIRequestHandler]) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._places = threading.Semaphore(REQUESTS_MAX)
        super().__init__(address, handler)

    def server_bind(self) -> None:
        """Without the question for the full name of this host, which can take seconds."""
        if self.allow_reuse_address:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._places.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._places.release()

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ARG002 - named by the base class
        logger.debug("a request of %s broke off: %r", client_address, sys.exception())


class _Handler(WSGIRequestHandler):
    timeout = CLIENT_SECONDS_MAX

    def get_stderr(self) -> Any:
        return _ErrorLog()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - named by the base class
        logger.debug(format, *args)


class _ErrorLog(io.StringIO):
    """Takes the tracebacks of answers that broke off, mostly as the client has gone."""

    def write(self, text: str) -> int:
        logger.debug("%s", text.rstrip())
        return len(text)
