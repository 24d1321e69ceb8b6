"""Provides a small threaded HTTP server that runs a WSGI application, for status pages and monitoring tools.

The server is not meant for heavy load or for the public internet. It rejects cross-site requests. To prevent DNS
rebinding, it also requires the ``Host`` header to be an IP address or a name of this machine.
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

from peerkit.forks import register_listener, unregister_listeners
from peerkit.logs import get_logger
from peerkit.rpc.channels import is_loopback, make_listen_error

logger = get_logger(__name__)

#: The maximum number of concurrent requests, including open live pages. Further connections are closed immediately.
CONCURRENT_REQUESTS_MAX: Final = 32
#: The timeout for each read from or write to a client.
CLIENT_TIMEOUT_SECONDS: Final = 10.0


def _is_cross_site(environ: WSGIEnvironment, host: str) -> bool:
    """Return True if the request may be a cross-site request. ``host`` is the server's listen address."""
    if environ.get("HTTP_SEC_FETCH_SITE", "none") not in {"none", "same-origin"}:
        return environ.get("HTTP_SEC_FETCH_MODE") != "navigate"  # Following a link to this server is allowed.
    requested_host = str(environ.get("HTTP_HOST", "")).lower()
    requested_host = (
        requested_host if requested_host.endswith("]") else requested_host.rpartition(":")[0] or requested_host
    )
    if is_loopback(host) or is_loopback(requested_host):
        return not is_loopback(requested_host)
    # An attacker cannot register a domain name that has no dot.
    return "." in requested_host.strip("0123456789.") and requested_host not in {host.lower(), _get_local_fqdn()}


@cache
def _get_local_fqdn() -> str:
    return socket.getfqdn().lower()


def respond(start_response: StartResponse, status: str, content_type: str, body: bytes | str) -> Iterable[bytes]:
    """Start a response with headers that forbid caching, framing and MIME sniffing, and return its body."""
    data = body.encode() if isinstance(body, str) else body
    headers = [("Content-Type", content_type), ("Content-Length", str(len(data)))]
    start_response(status, [*headers, *SECURITY_HEADERS])
    return [data]


SECURITY_HEADERS: Final = (
    ("Cache-Control", "no-store"),
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "DENY"),
    # Each page is a single self-contained file, so it may not load other resources.
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'; img-src data:",
    ),
)


class WebListener:
    """An HTTP server for a WSGI application. It starts on construction and runs until :meth:`close` is called.

    Args:
        application: The WSGI application. It is called from several threads.
        address: The ``host:port`` to listen on. A bare port listens on 127.0.0.1, and port 0 picks a free port.

    Raises:
        ListenError: If the port is in use or the address does not belong to this machine.
    """

    def __init__(self, application: WSGIApplication, address: str) -> None:
        host, _, port = address.rpartition(":")
        host = host or "127.0.0.1"
        try:
            self._server = _HttpServer((host.strip("[]"), int(port)), _Handler)
        except OSError as error:
            raise make_listen_error(address, error.errno) from error
        register_listener(self, self._server.socket.getsockname()[:2])
        if not is_loopback(host):
            logger.warning("the status page at %s is reachable from other machines without a password", address)
        self._server.set_app(_add_request_guard(application, host))
        self.address: Final = f"{host}:{self._server.server_port}"
        """The ``host:port`` that the server is bound to."""
        threading.Thread(target=self._server.serve_forever, name="web", daemon=True).start()

    def close(self) -> None:
        """Stop accepting requests. Requests in progress run until they finish or the process exits."""
        self._server.shutdown()
        self._server.server_close()
        unregister_listeners(self)


def _add_request_guard(application: WSGIApplication, host: str) -> WSGIApplication:
    """Wrap ``application`` so that it rejects cross-site requests and logs unhandled exceptions."""

    def serve(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if _is_cross_site(environ, host):
            names = "127.0.0.1 or localhost" if is_loopback(host) else f"the node's IP address or {_get_local_fqdn()}"
            message = f"cross-site request or unknown host name; open this page at {names}\n"
            return respond(start_response, "403 Forbidden", "text/plain", message)
        try:
            return application(environ, start_response)
        except Exception:
            logger.exception("failed to serve the page %s", environ.get("PATH_INFO"))
            message = "internal error; see the node's log for details\n"
            return respond(start_response, "500 Internal Server Error", "text/plain", message)

    return serve


class _HttpServer(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, address: tuple[str, int], handler: Callable[..., WSGIRequestHandler]) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._request_slots = threading.Semaphore(CONCURRENT_REQUESTS_MAX)
        super().__init__(address, handler)

    def server_bind(self) -> None:
        """Bind the socket, but skip the base class's lookup of the fully qualified name, which can take seconds."""
        if self.allow_reuse_address:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._request_slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._request_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ARG002 - named by the base class
        logger.debug("the request from %s was aborted: %r", client_address, sys.exception())


class _Handler(WSGIRequestHandler):
    timeout = CLIENT_TIMEOUT_SECONDS

    def get_stderr(self) -> Any:
        return _ErrorLog()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - named by the base class
        logger.debug(format, *args)


class _ErrorLog(io.StringIO):
    """A stream that logs tracebacks at debug level, since they are usually caused by a client disconnecting."""

    def write(self, text: str) -> int:
        logger.debug("%s", text.rstrip())
        return len(text)
