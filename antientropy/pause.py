"""The operator's pause of automatic repairs, which is one last-writer-wins value for the whole cluster.

These rules hold:

1. Every member with a repair service keeps the latest command that it has seen, gossips it, and saves it if it has a
   data directory. The value therefore outlasts the member that received the command, and a restart of all members.
2. A command gets a later time than every command that its node knows. The clocks decide only between commands whose
   nodes could not reach each other.
3. A resume is kept like a pause, because it must override the file of a member that was down.
4. The key is published from a member's first message on, so that the application's metadata cannot take its room.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from antientropy.errors import RepairError
from antientropy.gossip import GONE_STATUSES, publish_changes
from antientropy.stores.threads import run_blocking
from antientropy.v1 import admin_pb2 as pb
from gossiper import AsyncGossiper, GossipError, Status
from peerkit.files import create_directory, read_file, replace_file
from peerkit.logs import get_logger
from peerkit.tasks import cancel_all

logger = get_logger(__name__)

PAUSE_KEY: Final = "antientropy.pause"  # `nodetool status` reads this key too.
PAUSE_FILE_NAME: Final = "repair_pause"
_COMMAND_PATTERN: Final = re.compile(r"([0-9]{1,18}),([01])")


class _Command(NamedTuple):
    """A pause or a resume, with its time in milliseconds since the epoch. The later one compares higher."""

    issued_at: int = 0
    is_paused: bool = False

    def encode(self) -> str:
        # With a fixed length, the application's metadata cannot take the room of a later value.
        return f"{self.issued_at:013d},{self.is_paused:d}"


def _decode(text: str) -> _Command | None:
    match = _COMMAND_PATTERN.fullmatch(text)
    return None if match is None else _Command(int(match[1]), match[2] == "1")


#: The metadata that a member needs before its start, by rule 4.
INITIAL_PAUSE: Final = {PAUSE_KEY: _Command().encode()}


class RepairPause:
    """Keeps the latest command for one service. Without :meth:`follow`, it applies only to this node.

    Args:
        data_dir: The directory of the file. If None, that of the followed member is used, if it has one.
        clock: A function that returns the current time in seconds since the epoch.
    """

    def __init__(self, data_dir: Path | None, clock: Callable[[], float]) -> None:
        self._data_dir, self._clock = data_dir, clock
        self._member: AsyncGossiper | None = None
        self._command = _Command()
        self._saved_command: _Command | None = None
        self._save_lock = asyncio.Lock()

    @property
    def is_paused(self) -> bool:
        """True if no automatic repair may start."""
        return self._command.is_paused

    @property
    def is_shared(self) -> bool:
        """True if gossip carries the commands to the other nodes."""
        return self._member is not None

    @property
    def _path(self) -> Path | None:
        directory = self._data_dir or (None if self._member is None else self._member.config.data_dir)
        return None if directory is None else directory / PAUSE_FILE_NAME

    async def load(self) -> None:
        """Apply the saved command. A file that cannot be read is logged, and does not prevent the start."""
        if (path := self._path) is None:
            return
        try:
            content = await run_blocking(read_file, path)
        except FileNotFoundError:
            return
        except OSError as error:
            logger.warning("cannot read %s: %s; check 'nodetool repair_admin schedule'", path, error)
            return
        self._saved_command = _decode(content.decode(errors="replace").strip())
        if self._saved_command is None:
            logger.warning("ignoring the damaged file %s; check 'nodetool repair_admin schedule'", path)
        else:
            self._merge(self._saved_command)

    @asynccontextmanager
    async def follow(self, member: AsyncGossiper) -> AsyncIterator[None]:
        """Load the saved command, and exchange commands with the cluster of ``member`` for the length of the block."""
        self._member = member
        self._save_lock = asyncio.Lock()  # A gossiper that is started again has another event loop.
        await self.load()
        for view in member.members():  # The first repair must not precede the first update of the watch.
            self._merge(_decode(view.metadata.get(PAUSE_KEY, "")))
        await self._pass_on()
        task = asyncio.create_task(self._watch(member), name="antientropy pause")
        try:
            yield
        finally:
            await cancel_all(task)

    async def _watch(self, member: AsyncGossiper) -> None:
        async with aclosing(member.watch(PAUSE_KEY)) as updates:
            async for update in updates:
                if update.key == PAUSE_KEY and self._merge(_decode(update.value or "")):
                    await self._pass_on()

    async def set_paused(self, *, is_paused: bool) -> None:
        """Apply an operator's command.

        Raises:
            RepairError: The member no longer gossips. Nothing was changed.
        """
        command = _Command(max(int(self._clock() * 1000), self._command.issued_at + 1), is_paused)
        if self._member is not None:
            try:
                await self._member.publish({PAUSE_KEY: command.encode()})
            except GossipError as error:
                raise RepairError(f"cannot send the command to the cluster: {error}; use another node") from None
        self._merge(command)
        await self._pass_on()

    def _merge(self, command: _Command | None) -> bool:
        """Apply ``command`` and return True if it is later than the current one."""
        if command is None or command <= self._command:
            return False
        if command.is_paused != self.is_paused:
            logger.info("an operator has %s the automatic repairs", "paused" if command.is_paused else "resumed")
        self._command = command
        return True

    async def _pass_on(self) -> None:
        if self._member is not None:
            with suppress(GossipError):  # An operator may have drained the node.
                await publish_changes(self._member, {PAUSE_KEY: self._command.encode()})
        await self._save()

    async def _save(self) -> None:
        async with self._save_lock:
            path, command = self._path, self._command
            if path is None or command in {self._saved_command, _Command()}:
                return
            try:
                await run_blocking(_write_command, path, command)
            except OSError as error:  # A full disk is one reason to pause.
                logger.warning("cannot save %s: %s; this node forgets the command when it restarts", path, error)
            else:
                self._saved_command = command

    def describe(self) -> pb.Schedule.Pause:
        """Return the time of the latest command, and how far it reaches."""
        description = pb.Schedule.Pause(
            issued_at=self._command.issued_at / 1000 or None,
            is_paused=self.is_paused,
            is_shared=self.is_shared,
            is_saved=self._saved_command == self._command,
        )
        views = () if self._member is None else self._member.members()
        for view in views:
            if view.status == Status.SHUTDOWN or view.status in GONE_STATUSES:
                continue
            command = _decode(view.metadata.get(PAUSE_KEY, ""))
            if command is not None and view.liveness == "down" and command < self._command:
                description.unreached_members.append(view.endpoint)
        return description


def _write_command(path: Path, command: _Command) -> None:
    create_directory(path.parent)
    replace_file(path, f"{command.encode()}\n".encode())
