"""The exceptions raised by this library. A call that raises one of them leaves the node's state unchanged."""

import copyreg
from typing import Any, Final


class GossipError(Exception):
    """The base class of all exceptions that this library raises."""

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, a copy is created by passing the message to the constructor, which may expect other arguments.
        return copyreg.__newobj__, (type(self),), {**vars(self), "args": self.args}  # type: ignore[attr-defined]


class ConfigError(GossipError):
    """The configuration is invalid.

    Args:
        problems: A description of each problem. The list is available as the ``problems`` attribute.
    """

    def __init__(self, problems: list[str]) -> None:
        self.problems = list(problems)
        super().__init__("; ".join(problems))


class ConfigTypeError(ConfigError, TypeError):
    """A setting has the wrong type or is unknown. Users know it only as a ``ConfigError``."""

    __qualname__ = "ConfigError"

    def __reduce__(self) -> tuple[Any, ...]:
        return _create_config_type_error, (self.problems,), vars(self)  # That name leads pickle to the base class.


def _create_config_type_error(problems: list[str]) -> ConfigTypeError:
    return ConfigTypeError(problems)


class LocalStateError(GossipError):
    """This node cannot use its files or ports, for example because of a corrupt file, a full disk or a busy port."""


class PublishError(GossipError):
    """A value or user event cannot be published, because it is invalid or exceeds a limit."""


class DeliveryError(GossipError):
    """Gossip has stopped, but no peer acknowledged some broadcasts or published values.

    Unlike the other errors, it does not undo the call: the node has stopped or left as requested.
    """


class LifecycleError(GossipError):
    """The operation is not allowed in the node's current state."""


class JoinError(GossipError):
    """This node cannot join, for example because the members have another secret, or none of them replies."""


class NotRunningError(GossipError):
    """The gossiper has not been started, or has stopped."""


class CallError(GossipError):
    """A direct call has failed. Each cause has its own subclass.

    Args:
        endpoint: The ``host:port`` that was called, or an empty string if no member matched.
        message: A human-readable description of the failure.

    Attributes:
        may_have_run: False if the handler has certainly not run, so that the call can safely be repeated.
    """

    may_have_run = True

    def __init__(self, endpoint: str, message: str) -> None:
        self.endpoint = endpoint
        super().__init__(message)


class RemoteError(CallError):
    """The handler raised an exception, or returned a value that cannot be sent. Its member logs the traceback.

    Args:
        endpoint: The ``host:port`` that was called.
        type_name: The name of the exception's class, such as ``KeyError``.
        detail: The message of the exception.
    """

    def __init__(self, endpoint: str, type_name: str, detail: str) -> None:
        self.type_name = type_name
        self.detail = detail
        super().__init__(
            endpoint, f"the handler on {endpoint} raised {type_name}: {detail} (its log has the traceback)"
        )


class UnknownHandlerError(CallError):
    """The member has no handler of that name."""

    may_have_run = False


class OverloadedError(CallError):
    """The member has rejected the call, because it is handling too many others."""

    may_have_run = False


class CallTimeoutError(CallError, TimeoutError):
    """The member did not reply before the deadline. The handler may have run, and may still be running."""


class UnreachableError(CallError):
    """The member could not be reached, or the connection was lost before its reply.

    Args:
        endpoint: The ``host:port`` that was called, or an empty string if no member matched.
        message: A human-readable description of the failure.
        may_have_run: Whether the request may have been delivered.
    """

    def __init__(self, endpoint: str, message: str, *, may_have_run: bool) -> None:
        self.may_have_run = may_have_run
        super().__init__(endpoint, message)


# A traceback shows the classes above under the package from which users import them. Those below are internal.
for _public_error in (GossipError, ConfigTypeError, *GossipError.__subclasses__(), *CallError.__subclasses__()):
    _public_error.__module__ = "gossiper"


class SeedError(GossipError):
    """A seed file or DNS name did not yield a usable list of seeds."""


#: The ``TransportError.reason`` of a direct call that was not sent, because no connection could be established.
NOT_CONNECTED: Final = "not_connected"
#: The ``TransportError.reason`` used when the peer's host is reachable but nothing is listening on the port.
CONNECTION_REFUSED: Final = "connection_refused"
#: The ``TransportError.reason`` used when the secrets or certificates of the two sides do not match.
UNTRUSTED: Final = "untrusted"


class TransportError(GossipError):
    """A message could not be delivered or got no reply.

    Args:
        message: A human-readable description of the failure.
        reason: A short reason code, such as ``connection_refused``.
        retriable: Whether sending the message again may succeed.
    """

    def __init__(self, message: str, *, reason: str, retriable: bool = True) -> None:
        self.reason = reason
        self.retriable = retriable
        super().__init__(message)


class PeerProtocolError(GossipError):
    """A message from a peer was rejected, and none of it was applied.

    Args:
        reason: The reason code, which is also used as a metric label. It is one of ``malformed``, ``too_large``,
            ``cluster_mismatch``, ``failure_detection``, ``protocol_version``, ``own_endpoint``, ``wrong_receiver``,
            ``invalid_field``, ``invalid_generation``, ``invalid_heartbeat``, ``not_allowed``, ``not_running``,
            ``wrong_dictionary`` and ``came_back``.
        detail: A human-readable description of the problem.
    """

    def __init__(self, reason: str, detail: str) -> None:
        self.reason = reason
        self.detail = detail
        super().__init__(f"{reason}: {detail}")
