"""The membership protocol, which performs no I/O and does not depend on asyncio or protobuf.

The caller supplies the current time and the random number generator. Start reading in ``engine``.
"""
