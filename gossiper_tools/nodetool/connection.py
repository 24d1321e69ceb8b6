"""One connection to a node, and the one place where its errors become lines for people and exit statuses.

Imported by :func:`gossiper_tools.nodetool.options.connect` when a command runs: gRPC takes longer to import than a help page to read.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NoReturn, Protocol, Self

import grpc

from antientropy.v1 import admin_pb2 as repair_pb2
from antientropy.v1.admin_pb2_grpc import RepairAdminServiceStub
from gossiper.v1 import admin_pb2 as gossip_pb2
from gossiper.v1.admin_pb2_grpc import GossipAdminServiceStub
from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError, NotOfferedError, UnreachableError
from gossiper_tools.nodetool.render import one_line
from peerkit.rpc.channels import connection_fault
from peerkit.rpc.unix_socket import is_served, socket_path
from peerkit.tls.credentials import Tls, TlsError

#: A view of 100,000 endpoints with ten short values each is about 40 MB; gRPC's own limit is 4 MiB.
ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024
#: How gRPC tells that there is no connection.
_NOT_REACHED: Final = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")
#: How far the clocks of operators and nodes may differ.
CLOCK_SECONDS_MAX: Final = 60
#: How gRPC tells that a node was killed, or cut off, while it answered.
_CUT_OFF: Final = ("Socket closed", "Connection reset", "Stream removed")


class UpdateStream(Protocol):
    """A repair under way: its updates, and the way to end it."""

    def __iter__(self) -> Iterator[repair_pb2.RepairUpdate]:
        """Updates as they arrive; raises ``grpc.RpcError`` when the call fails."""
        ...

    def cancel(self) -> bool:
        """End the repair."""
        ...


class Node:
    """A node's administration listener; every call has the deadline of ``--timeout``.

    Raises:
        UnreachableError: from a call, when nothing listens there, or the node is not ready or silent.
        NotOfferedError: from a call, when the node does not have that service.
        NodetoolError: from a call, when the node reports a failure.
    """

    def __init__(self, host: str, port: int, timeout_seconds: float, tls: Path | None = None) -> None:
        path = socket_path(port)
        is_local = not host and is_served(path)
        self._tls = tls
        self.address = f"[{host}]:{port}" if ":" in host else f"{host or '127.0.0.1'}:{port}"
        self.timeout_seconds = timeout_seconds
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", ANSWER_BYTES_MAX)]
        if is_local or tls is None:
            self._channel = grpc.insecure_channel(f"unix:{path}" if is_local else self.address, options=options)
        else:
            try:
                self._channel = grpc.secure_channel(self.address, Tls(tls).credentials(), options=options)
            except TlsError as error:
                raise NodetoolError(str(error), ExitStatus.USAGE) from None
        self._gossip = GossipAdminServiceStub(self._channel)
        self._repair = RepairAdminServiceStub(self._channel)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._channel.close()

    def ask(self, method: str, **fields: Any) -> Any:
        """Call a method of ``GossipAdminService`` that reads: ``node.ask("GetNodeInfo")``."""
        return self._call("gossip", method, 0.0, fields)

    def order(self, method: str, wait_seconds: float = 0.0, **fields: Any) -> Any:
        """Call a method of ``GossipAdminService`` that does something: ``node.order("Remove", host_id=...)``.

        The node may refuse. The answer may take ``wait_seconds`` longer than ``--timeout``.
        """
        return self._call("gossip operations", method, wait_seconds, fields)

    def signed(self, order: str) -> str:
        """``order`` with the proof that other nodes want of an operator; "" without a certificate.

        Raises:
            NodetoolError: the certificate cannot be used.
        """
        if self._tls is None:
            return ""
        try:
            from peerkit.tls.signatures import sign_order  # noqa: PLC0415 - needs an extra

            return sign_order(Tls(self._tls), order, int(time.time()) + CLOCK_SECONDS_MAX)
        except (TlsError, ModuleNotFoundError) as error:
            raise NodetoolError(str(error), ExitStatus.USAGE) from None

    def ask_repair(self, method: str, *, service: str = "repair", **fields: Any) -> Any:
        """Call a method of ``RepairAdminService``; ``service`` is what the node lacks if it has no such method."""
        return self._call(service, method, 0.0, fields)

    def _call(self, service: str, method: str, wait_seconds: float, fields: dict[str, Any]) -> Any:
        stub, messages = (self._gossip, gossip_pb2) if "gossip" in service else (self._repair, repair_pb2)
        request = getattr(messages, f"{method}Request")(**fields)
        try:
            return getattr(stub, method)(request, timeout=self.timeout_seconds + wait_seconds)
        except grpc.RpcError as error:
            self.raise_for(error, service)

    def replica_if_any(self, keyspace: str = "") -> tuple[Any, str]:
        """The node's replica of a keyspace ("": the only one), or (None, reason)."""
        try:
            return self.ask_repair("DescribeReplica", keyspace=keyspace), ""
        except NodetoolError as error:
            return None, error.message

    def replicas_if_any(self) -> list[Any]:
        """The node's replicas of all keyspaces."""
        only, _reason = self.replica_if_any()
        if only is not None:
            return [only]
        # With several keyspaces, only the summaries name them.
        summaries = self.summaries_if_any()
        names = set() if summaries is None else {summary.keyspace for summary in summaries.ranges}
        replicas = [self.replica_if_any(name)[0] for name in sorted(names)]
        return [replica for replica in replicas if replica is not None]

    def summaries_if_any(self) -> Any:
        """How long ago each range was repaired; None if the node cannot say."""
        try:
            return self.ask_repair("SummarizeRepairs")
        except NodetoolError:
            return None

    def start_repair(
        self, timeout_seconds: float, *, mode: str, token_range: tuple[int, int] | None, **asked: Any
    ) -> UpdateStream:
        """Begin a repair that this node coordinates; it ends with the stream, or when the stream is cancelled.

        Args:
            timeout_seconds: For all of it.
            mode: repair, preview or pull.
            token_range: First and last token, inclusive; None: all that the node holds.
            asked: The other fields of ``RepairRequest``.
        """
        request = repair_pb2.RepairRequest(mode=repair_pb2.RepairMode.Value(f"REPAIR_MODE_{mode.upper()}"), **asked)
        if token_range is not None:
            request.token_ranges.add(first=token_range[0], last=token_range[1])
        return self._repair.Repair(request, timeout=timeout_seconds)

    def find_repair(self, repair_id: str, timeout_seconds: float) -> repair_pb2.RepairInfo | None:
        """A repair by its whole id; None if the node does not know it or does not answer in time."""
        try:
            active = self._repair.ListRepairs(repair_pb2.ListRepairsRequest(), timeout=timeout_seconds)
            ended = self._repair.ListHistory(repair_pb2.ListHistoryRequest(), timeout=timeout_seconds)
        except grpc.RpcError:
            return None
        return {repair.repair_id: repair for repair in (*ended.repairs, *active.repairs)}.get(repair_id)

    def is_answering(self) -> bool:
        """True if the node answers anything at all within the timeout."""
        try:
            self.ask("GetNodeInfo")
        except UnreachableError:
            return False
        except NodetoolError:
            pass
        return True

    def _offers_gossip(self) -> bool:
        """False if this is not the administration port: all nodes offer gossip there."""
        try:
            self.ask("GetNodeInfo")
        except NotOfferedError:
            return False
        except NodetoolError:
            pass
        return True

    def raise_for_repair(self, error: Exception) -> NoReturn:
        """Translate what ended a stream of updates; what is no failure of the call is raised as it is.

        Raises:
            NodetoolError: the call failed.
        """
        if not isinstance(error, grpc.RpcError):
            raise error
        if isinstance(error, grpc.Call) and error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            raise NodetoolError("the repair did not end within --session-timeout and was cancelled") from None
        self.raise_for(error, "repair")

    def raise_for(self, error: grpc.RpcError, service: str) -> NoReturn:
        """Translate a failed call.

        Raises:
            NodetoolError: always.
        """
        code, details = grpc.StatusCode.UNKNOWN, "no reason given"
        if isinstance(error, grpc.Call):
            code, details = error.code(), one_line(error.details() or details)
        node = self.address
        if code is grpc.StatusCode.UNIMPLEMENTED:
            is_another = service == "gossip" or (service == "repair" and not self._offers_gossip())
            way_out = "; give its administration port with -p" if is_another else ""
            raise NotOfferedError(f"the node at {node} does not offer {service}{way_out}") from None
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            raise UnreachableError(f"no answer from {node} within {self.timeout_seconds:g} s (see --timeout)") from None
        if code is grpc.StatusCode.UNAVAILABLE and any(words in details for words in _NOT_REACHED):
            raise UnreachableError(f"cannot reach {node}: {connection_fault(details)}") from None
        if code is grpc.StatusCode.UNAVAILABLE and any(words in details for words in _CUT_OFF):
            raise UnreachableError(f"the connection to the node at {node} broke off: {details}") from None
        if code is grpc.StatusCode.UNAVAILABLE or (
            code is grpc.StatusCode.FAILED_PRECONDITION and service != "gossip operations"
        ):
            raise UnreachableError(f"the node at {node} is not ready: {details}") from None
        if code in {grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND}:
            # What was asked for cannot be: the same again will not do better.
            raise NodetoolError(f"refused by {node}: {details}", ExitStatus.USAGE) from None
        if code in {grpc.StatusCode.ABORTED, grpc.StatusCode.FAILED_PRECONDITION}:
            raise NodetoolError(f"refused by {node}: {details}") from None
        raise NodetoolError(f"{node} answered {code.name}: {details}") from None
