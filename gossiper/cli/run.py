"""``gossiper run``: a member in the foreground, with a line for each event."""

from __future__ import annotations

import asyncio
import io
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

from gossiper.admin import GossipAdmin
from gossiper.config import GossipConfig
from gossiper.core.endpoints import is_port, parse_endpoint
from gossiper.errors import LifecycleError, LocalStateError, NotRunningError
from gossiper.member.gossiper import AsyncGossiper
from gossiper.member.reports import event_fields
from peerkit.cli import json_line
from peerkit.logs import get_logger, rfc3339
from peerkit.rpc.channels import ListenError, is_loopback, listen, new_server, stop_server
from peerkit.rpc.health import answer_tools
from peerkit.tls.credentials import OPERATOR

#: Calls of nodetool at a time.
ADMIN_CALLS_MAX: Final = 16
#: How long a member that has stopped waits until its last events are read.
OUTPUT_GRACE_SECONDS: Final = 3.0

logger = get_logger(__name__)


def run_member(config: GossipConfig, *, admin: str | None, web: str | None, as_json: bool) -> None:
    """Run a member until a signal ends it.

    Raises:
        GossipError: it cannot start, or the cluster has removed it.
        BrokenPipeError: nobody reads the events any more.
    """
    asyncio.run(_run(AsyncGossiper(config), admin, web, Output(as_json=as_json)))


async def _run(member: AsyncGossiper, admin: str | None, web: str | None, output: Output) -> None:
    stops: list[asyncio.Task[None]] = []

    def on_signal(number: int) -> None:
        if stops:
            os._exit(128 + number)  # as a shell reports a process that a signal has ended
        stops.append(asyncio.create_task(member.stop()))

    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
    async with _administration(member, admin) as admin_endpoint:
        page = _serve_page(member, web)
        if stops:
            return
        try:
            await member.start()
        except NotRunningError:  # a signal came meanwhile
            return
        printing = asyncio.create_task(_print_events(member, {"admin": admin_endpoint, "web": page}, output))
        stopped = asyncio.create_task(member.wait_stopped())
        await asyncio.wait({printing, stopped}, return_when=asyncio.FIRST_COMPLETED)
        await member.stop()
        await stopped
        try:
            async with asyncio.timeout(OUTPUT_GRACE_SECONDS):
                await printing
        except TimeoutError:
            # The reader hangs. Python would wait for the thread that writes.
            os._exit(0 if member.failure is None else 1)
    if member.failure is not None:
        raise LifecycleError(member.failure)


@asynccontextmanager
async def _administration(member: AsyncGossiper, endpoint: str | None) -> AsyncIterator[str | None]:
    """Serve nodetool, and give the address with the port that was taken."""
    if endpoint is None:
        yield None
        return
    tls = member.config.credentials()
    if tls is None and not is_port(endpoint) and not is_loopback(parse_endpoint(endpoint)[0]):
        logger.warning(
            "--admin %s can be reached from other machines: anybody there can remove nodes without a password; "
            "set tls, or give a port alone",
            endpoint,
        )
    server = new_server(calls_max=ADMIN_CALLS_MAX, tls=tls, roles=(OPERATOR,))
    GossipAdmin(member).register(server)
    answer_tools(server, member.why_not_ready, "gossiper.v1.GossipAdminService")
    try:
        bound = await listen(server, endpoint, tls)
    except ListenError as error:
        raise LocalStateError(str(error)) from None
    await server.start()
    try:
        yield bound
    finally:
        await stop_server(server, 0.0)


def _serve_page(member: AsyncGossiper, address: str | None) -> str | None:
    """Serve the page until the process ends, and give its address."""
    if address is None:
        return None
    from gossiper.web import WebPage  # noqa: PLC0415 - only who wants it pays for the memory
    from peerkit.http import WebListener  # noqa: PLC0415 - as above

    try:
        return f"http://{WebListener(WebPage(member), address).address}/"
    except ListenError as error:
        raise LocalStateError(str(error)) from None


# -- lines ------------------------------------------------------------------------------------------------------------


async def _print_events(member: AsyncGossiper, listeners: Mapping[str, str | None], output: Output) -> None:
    events = member.events()
    started = {"event": "started", "endpoint": member.endpoint, "cluster_name": member.cluster_name}
    identity = {"generation": member.generation, "host_id": member.host_id}
    await output.line({**started, **identity, **listeners})
    async for event in events:
        await output.line(event_fields(event))
    if member.failure is None:  # else the last event said so
        await output.line({"event": "stopped", "endpoint": member.endpoint})


class Output:
    """Writes lines to standard output, as text or JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self._form = json_line if as_json else text_line
        self._is_failing = False
        if isinstance(sys.stdout, io.TextIOWrapper):
            # Other members may publish characters that the encoding of the output does not have.
            sys.stdout.reconfigure(errors="backslashreplace")

    async def line(self, fields: Mapping[str, Any]) -> None:
        """Write a line in a thread, so that a slow reader does not delay gossip. A full disk costs lines only.

        Raises:
            BrokenPipeError: nobody reads any more.
        """
        await asyncio.to_thread(self._write, self._form({"time": rfc3339(time.time()), **fields}))

    def _write(self, line: str) -> None:
        try:
            sys.stdout.write(line + "\n")
            sys.stdout.flush()
        except BrokenPipeError:
            raise
        except OSError as error:
            if not self._is_failing:
                logger.warning("events are lost, standard output fails: %s", error.strerror or error)
            self._is_failing = True


def text_line(fields: Mapping[str, Any]) -> str:
    """``time event endpoint key=value ...``, with escapes for what is not printable."""
    words = [fields["time"], fields["event"], fields["endpoint"] or ""]
    for key, value in fields.items():
        if key == "values":
            words += [f"{name} deleted" if text is None else f"{name}={text}" for name, text in value.items()]
        elif key not in {"time", "event", "endpoint"} and value is not None:
            words.append(f"{key}={value}")
    return "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in " ".join(filter(None, words)))
