"""Translates the errors of request handlers into gRPC statuses, and logs them."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import grpc

from antientropy.errors import PeerMessageError, PlacementError, StoreClosedError, StoreError, StoreFullError
from antientropy.repair.rpc import codec
from antientropy.repair.rpc.transport import CallError
from peerkit.logs import LogLimiter, get_logger

logger = get_logger(__name__)


def make_session_lost_error() -> CallError:
    """Return the error for a request whose session is not open."""
    return CallError(
        grpc.StatusCode.ABORTED,
        "unknown repair session: it was closed, its lease expired, or this node was restarted",
    )


def make_late_request_error() -> CallError:
    """Return the error for a request that arrives after a newer request of the same session."""
    return CallError(grpc.StatusCode.ABORTED, "late request: the repair session has already handled a newer one")


def make_shutdown_error() -> CallError:
    """Return the error for a request that arrives while the node is shutting down."""
    return CallError(grpc.StatusCode.UNAVAILABLE, "this node is shutting down")


def check_served(keyspace: str, served: Collection[str]) -> str:
    """Return the keyspace that a request names, or raise ``CallError`` unless it is one of ``served``."""
    if codec.check_keyspace(keyspace) not in served:
        raise CallError(grpc.StatusCode.NOT_FOUND, f"keyspace {keyspace!r} is not served by this node")
    return keyspace


class ErrorTranslator:
    """The error handling of one service.

    Args:
        kind: The word for the service's calls in the log, such as ``repair``.
        is_stopped: A function that returns True once the service must reject all calls.
    """

    def __init__(self, kind: str, is_stopped: Callable[[], bool]) -> None:
        self._kind = kind
        self._is_stopped = is_stopped
        self._log_limiter = LogLimiter()

    @contextmanager
    def translate(self, caller: str) -> Iterator[None]:
        """Log the errors of a handler and translate them into gRPC statuses. Reject all calls after shutdown."""
        try:
            if self._is_stopped():
                raise make_shutdown_error()
            yield
        except CallError as error:
            self._log_rejection(caller, error)
            raise
        except PeerMessageError as error:
            raise self._log_rejection(caller, CallError(grpc.StatusCode.INVALID_ARGUMENT, str(error))) from error
        except StoreClosedError as error:
            raise self._log_rejection(caller, make_session_lost_error()) from error
        except StoreFullError as error:
            raise self._log_rejection(caller, CallError(grpc.StatusCode.RESOURCE_EXHAUSTED, str(error))) from error
        except (StoreError, PlacementError) as error:
            raise self._log_rejection(caller, CallError(grpc.StatusCode.FAILED_PRECONDITION, str(error))) from error

    def _log_rejection(self, caller: str, error: CallError) -> CallError:
        if error.code is grpc.StatusCode.UNAVAILABLE:
            return error  # This node is starting or stopping, which is no fault.
        # A faulty peer repeats its error with varying names and numbers, so rate-limit by status and not by message.
        suppressed_count = self._log_limiter.acquire((caller.rpartition(":")[0] or caller, error.code))
        if suppressed_count is not None:
            logger.warning(
                "rejected a %s call from %s: %s: %s (suppressed=%d)",
                self._kind,
                caller,
                error.code.name,
                error.detail,
                suppressed_count,
            )
        return error
