"""Lets a node log that a peer cannot connect to it because their credentials do not match.

gRPC does not report a failed handshake to the server (https://github.com/grpc/grpc/issues/38665). The caller therefore
sends a *notice*, which is one fixed UDP datagram to the port that it called. Anyone can forge a notice, so it has no
effect other than a log line, and is never answered. A notice that a firewall drops only costs that line.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import suppress
from typing import Final

from peerkit.forks import drop_in_children
from peerkit.logs import LogLimiter, get_logger

NOTICE: Final = b"gossiper: credentials do not match"
#: The time for which a socket is ignored after a datagram, so that a flood costs neither CPU time nor log space.
_PAUSE_SECONDS: Final = 0.2
#: The size of the receive buffer. The system rounds it up to a few datagrams, and drops the rest.
_BUFFER_BYTES: Final = 4096

logger = get_logger(__name__)


class Notices:
    """The UDP sockets beside one listener. Create and use them in one running event loop.

    Args:
        addresses: The IP addresses of the listener.
        port: Its TCP port. If another program has the same UDP port, there are no notices.
    """

    def __init__(self, addresses: list[str], port: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._log_limiter = LogLimiter()
        self._sockets: list[socket.socket] = []
        for address in addresses:
            with suppress(OSError):
                self._sockets.append(_bind(address, port))
                self._resume(self._sockets[-1])

    def send(self, address: str, port: int) -> None:
        """Notify the node at an IP address and port. The sender is this node's own port, which names it in the log."""
        for udp_socket in self._sockets:
            with suppress(OSError):  # The socket may be of the other address family.
                udp_socket.sendto(NOTICE, (address, port))
                return

    def close(self) -> None:
        """Close the sockets. This is idempotent."""
        while self._sockets:
            udp_socket = self._sockets.pop()
            self._loop.remove_reader(udp_socket)
            udp_socket.close()

    def _resume(self, udp_socket: socket.socket) -> None:
        if udp_socket in self._sockets:
            self._loop.add_reader(udp_socket, self._receive, udp_socket)

    def _receive(self, udp_socket: socket.socket) -> None:
        self._loop.remove_reader(udp_socket)
        self._loop.call_later(_PAUSE_SECONDS, self._resume, udp_socket)
        try:
            data, (host, port, *_) = udp_socket.recvfrom(len(NOTICE) + 1)
        except OSError:
            return
        if data == NOTICE:
            peer = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            message = "%s cannot connect to this node, because it has another secret or certificate; see its log"
            self._log_limiter.log(logger, logging.WARNING, host, message, peer)


def _bind(address: str, port: int) -> socket.socket:
    udp_socket = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        drop_in_children(udp_socket)
        udp_socket.setblocking(False)
        udp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        udp_socket.bind((address, port))
    except OSError:
        udp_socket.close()
        raise
    return udp_socket
