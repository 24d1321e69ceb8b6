"""The error of this package. It has its own module, so that settings can be validated without importing gRPC."""

from typing import Final

#: The report of a server that has accepted a TCP connection. Its host is therefore running, and small packets pass.
HANDSHAKE_TIMED_OUT: Final = (
    "the connection was accepted, but its handshake timed out; the peer may be stalled or overloaded, or the network "
    "may drop large packets (check the MTU)"
)


class TlsError(Exception):
    """A secret or a certificate cannot be used. The message states the cause and how to fix it."""
