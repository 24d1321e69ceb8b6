"""The error of this package. It has its own module, so that settings can be validated without importing gRPC."""


class TlsError(Exception):
    """A secret or a certificate cannot be used. The message states the cause and how to fix it."""
