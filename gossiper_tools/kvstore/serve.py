"""The process of one node: logging, signals, the ready file, exit statuses."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import resource
import signal
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.errors import StartError
from gossiper_tools.kvstore.node import KvStoreNode, process_info
from peerkit.files import replace_file
from peerkit.logs import get_logger

_log = get_logger(__name__)

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
#: macOS has no limit by its own words, and takes no greater one than this.
_FILES_MACOS: Final = 10_240
#: What a shell says of a process that a signal ended.
_SIGNAL_STATUS_BASE: Final = 128


def run_node(config: KvStoreConfig, *, ready_file: Path | None, stop_on_stdin_eof: bool) -> None:
    """Run a node until it is told to stop.

    Raises:
        KvStoreError, GossipError: it cannot start, or the cluster has removed it.
    """
    # Each connection takes a file, and the usual limit is low for reasons of old (select).
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (_FILES_MACOS if hard == resource.RLIM_INFINITY else hard, hard))
    asyncio.run(_serve(config, ready_file, stop_on_stdin_eof))


async def _serve(config: KvStoreConfig, ready_file: Path | None, stop_on_stdin_eof: bool) -> None:
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in _STOP_SIGNALS:
        loop.add_signal_handler(number, _on_signal, number, stopping)
    node = KvStoreNode(config)
    if stop_on_stdin_eof:
        _watch_stdin(loop, stopping, node.order)
    owned: list[Path] = []

    def on_locked() -> None:
        if ready_file is not None:
            # An old one would say that this process is ready. Before the lock it may be that of another process.
            _unlink(ready_file)
            owned.append(ready_file)

    starting = asyncio.create_task(node.start(on_locked=on_locked), name="kvstore-start")
    interrupted = asyncio.create_task(stopping.wait(), name="kvstore-stop-requested")
    try:
        await asyncio.wait({starting, interrupted}, return_when=asyncio.FIRST_COMPLETED)
        if not starting.done():
            _log.info("stopped before it was ready")
            starting.cancel()
            with suppress(asyncio.CancelledError):
                await starting
            return
        await starting
        _write_ready_file(ready_file, node)
        await _until_stopped(node, interrupted)
    finally:
        interrupted.cancel()
        await node.stop()
        for path in owned:
            _unlink(path)
    _log.info("stopped")


async def _until_stopped(node: KvStoreNode, interrupted: asyncio.Task[bool]) -> None:
    """Wait for a signal, or for the gossiper to give up by itself."""
    ended = asyncio.create_task(node.wait_ended(), name="kvstore-gossip-ended")
    try:
        await asyncio.wait({interrupted, ended}, return_when=asyncio.FIRST_COMPLETED)
        if ended.done():
            await ended
    finally:
        ended.cancel()


def _on_signal(number: int, stopping: asyncio.Event) -> None:
    name = signal.Signals(number).name
    if stopping.is_set():
        _log.warning("%s again: aborted without a goodbye", name)
        logging.shutdown()
        os._exit(_SIGNAL_STATUS_BASE + number)
    _log.info("%s: announcing the shutdown and leaving; once more aborts", name)
    stopping.set()


def _watch_stdin(loop: asyncio.AbstractEventLoop, stopping: asyncio.Event, on_order: Callable[[str], None]) -> None:
    """Stop at the end of stdin: the parent, which holds the other end of the pipe, has gone, however it went.

    Raises:
        StartError: stdin is no pipe; the end of a file says nothing of a parent.
    """
    descriptor = sys.stdin.fileno()
    mode = os.fstat(descriptor).st_mode
    if not (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)):
        raise StartError("--stop-on-stdin-eof: stdin is not a pipe; it is meant for a parent process that holds one")

    def on_readable() -> None:
        if order := os.read(descriptor, 4096):
            on_order(order.decode(errors="replace").strip())
            return
        loop.remove_reader(descriptor)
        if not stopping.is_set():
            _log.info("end of stdin: announcing the shutdown and leaving")
            stopping.set()

    loop.add_reader(descriptor, on_readable)


def _write_ready_file(path: Path | None, node: KvStoreNode) -> None:
    if path is None:
        return
    try:
        replace_file(path, json.dumps(process_info(node)).encode() + b"\n")
    except OSError as error:
        raise StartError(f"the ready file {path} cannot be written: {error.strerror or error}") from None


def _unlink(path: Path) -> None:
    with suppress(OSError):
        path.unlink(missing_ok=True)
