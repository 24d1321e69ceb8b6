"""Posts the notifications of ``tablediff watch`` to a webhook.

The URL of a webhook is a credential. Messages contain only its scheme and host, and nothing that the server sent,
because a reply may repeat the request.
"""

from __future__ import annotations

import asyncio
import re
import socket
import threading
from base64 import b64encode
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import Any, Final, NoReturn
from urllib.error import URLError
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import AbstractHTTPHandler, OpenerDirector, ProxyHandler, Request

import click

from peerkit.cli import format_json_line

#: The time limit for a whole request, however slowly the reply arrives.
TIMEOUT_SECONDS: Final = 10.0
_URL: Final = re.compile(r"https?://(?:[^/?#]*@)?(?:[\w.-]+|\[[\w:.]+\])(?::\d+)?(?:[/?#].*)?", re.ASCII)


class Webhook:
    """Delivers notifications in the background, so that a slow server does not delay the comparisons.

    Args:
        url: An HTTP or HTTPS URL. A user name and password in it are sent with basic authentication.

    Raises:
        click.BadParameter: ``url`` is malformed or ambiguous.
    """

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            # In https://user:12/34@host, the user name and the start of the password look like a host and a port.
            is_ambiguous = (parts.port is not None or "@" in parts.netloc) and url.count("@") > parts.netloc.count("@")
        except ValueError:
            is_ambiguous = True
        if is_ambiguous or not _URL.fullmatch(url) or not re.fullmatch(r"[!-~]+", url):
            raise click.BadParameter("expected an http:// or https:// URL with its special characters percent-encoded")
        self._name = f"{parts.scheme}://{parts.hostname}"
        self._url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
        self._headers = {"Content-Type": "application/json"}
        if parts.username is not None:
            credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            self._headers["Authorization"] = f"Basic {b64encode(credentials).decode()}"
        self._pending: dict[str, bytes] = {}
        self._has_pending = asyncio.Event()

    def notify(self, subject: str, content: Mapping[str, Any]) -> None:
        """Queue a notification. It replaces one about the same ``subject`` that is still waiting."""
        self._pending[subject] = format_json_line(content).encode()
        self._has_pending.set()

    async def deliver(self, warn: Callable[[str], None]) -> NoReturn:
        """Post the queued notifications until cancelled, and call ``warn`` for each one that fails."""
        while True:
            await self._has_pending.wait()
            body = self._pending.pop(next(iter(self._pending)))
            if not self._pending:
                self._has_pending.clear()
            if failure := await self._post(body):
                warn(f"webhook request to {self._name} failed: {failure}")

    async def _post(self, body: bytes) -> str | None:
        request = Request(self._url, body, self._headers)  # noqa: S310 - The constructor has checked the scheme.
        handler = _AbortableHandler()
        outcome: Future[str | None] = Future()
        outcome.set_running_or_notify_cancel()
        # A daemon thread, because a name lookup cannot be aborted and must not delay the exit.
        threading.Thread(target=lambda: outcome.set_result(_send(request, handler)), daemon=True).start()
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                return await asyncio.wrap_future(outcome)
        except TimeoutError:
            return "timed out"
        finally:
            handler.abort()


class _AbortableHandler(AbstractHTTPHandler):
    """Opens one HTTP or HTTPS connection, which another thread can abort."""

    http_request = https_request = AbstractHTTPHandler.do_request_
    _connection: HTTPConnection | None = None

    def http_open(self, request: Request) -> HTTPResponse:
        def connect(host: str, *_: Any, **options: Any) -> HTTPConnection:
            self._connection = (HTTPSConnection if request.type == "https" else HTTPConnection)(host, **options)
            return self._connection

        return self.do_open(connect, request)

    https_open = http_open

    def abort(self) -> None:
        if self._connection is not None and (connected := self._connection.sock) is not None:
            with suppress(OSError):
                connected.shutdown(socket.SHUT_RDWR)


def _send(request: Request, handler: _AbortableHandler) -> str | None:
    """Send ``request``, and return the reason if it fails. A redirect is a failure: following it drops the body."""
    opener = OpenerDirector()
    opener.add_handler(ProxyHandler())
    opener.add_handler(handler)
    try:
        with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
            status = response.status
    except OSError as error:
        cause = error.reason if isinstance(error, URLError) else error
        return "timed out" if isinstance(cause, TimeoutError) else getattr(cause, "strerror", None) or "no reply"
    except HTTPException:
        return "the reply is not valid HTTP"
    except ValueError:
        return "invalid host name or proxy"
    return None if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES else f"HTTP status {status}"
