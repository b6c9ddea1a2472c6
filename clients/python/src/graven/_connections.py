"""Connections of HTTP/1.1 that are kept alive, each with one request at a time.

The pool takes no lock, because a signal handler or a destructor may use it in the middle of a call. Each operation on
its containers is atomic.
"""

import contextlib
import ssl
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from ._addresses import Address
from ._responses import Parser, ProtocolError, Response
from ._signals import is_from_handler
from ._sockets import PIECE_BYTES, NestedTlsSocket, Socket

# The idle connections to one node. Busy ones have no limit, or waiting workers would block the renewal of leases.
IDLE_MAX = 64
# An idle connection is not used after this time, because the node or a proxy may be about to close it.
IDLE_S = 5.0


@dataclass(slots=True)
class Attempt:
    """An encoded request for one node."""

    address: Address
    data: bytes
    # The time limits of connecting, and of each later wait for the node.
    connect_s: float
    timeout_s: float
    # Whether the node may hold back its answer until a task or a lock is free.
    is_long_poll: bool


class ConnectError(OSError):
    """A failure before the request was sent. It has the reason as its cause."""


class ProxyError(ConnectError):
    """A failure to connect to the proxy, or to get a tunnel from it."""


class TunnelRefusedError(ProtocolError):
    def __init__(self, status: int) -> None:
        super().__init__(f"the proxy has refused a tunnel with HTTP {status}")
        self.status = status


class Connection:
    def __init__(self, address: Address, socket: Socket) -> None:
        self.address = address
        self.socket = socket
        self.idle_since = 0.0
        self._parser = Parser(address)
        self._is_request_read = False

    @property
    def is_reusable(self) -> bool:
        return self._parser.keeps_alive and self._is_request_read

    async def connect(self, timeout_s: float) -> None:
        address = self.address
        failure = ConnectError if address.first_hop is address.node else ProxyError
        try:
            await self.socket.connect(address.first_hop, timeout_s)
            if address.proxy_tls:
                await self.socket.start_tls(address.proxy_tls, address.first_hop.host, timeout_s)
            if address.tunnel_request:
                await self._open_tunnel(address.tunnel_request, timeout_s)

            failure = ConnectError
            if address.tls:
                await self.socket.start_tls(address.tls, address.node.host, timeout_s)
        except OSError as cause:
            if is_from_handler(cause):
                raise
            raise failure(str(cause) or type(cause).__name__) from cause

    async def send(self, data: bytes, timeout_s: float) -> Response:
        """Sends a request, and returns the head of its response."""
        self._parser.begin()
        is_sent = True
        try:
            await self.socket.write(data, timeout_s)
        except (ConnectionError, ssl.SSLError) as error:
            if is_from_handler(error):
                raise
            # The node may have refused the request without reading all of it.
            is_sent = False

        while not (response := self._parser.response):
            self._parser.receive(await self.socket.read(timeout_s))
        self._is_request_read = is_sent and (response.is_success or len(data) <= PIECE_BYTES)
        return response

    async def next_chunk(self, timeout_s: float) -> bytes | None:
        """The next piece of the response's body; None at its end."""
        while not (chunk := self._parser.take_body()):
            if self._parser.is_complete:
                return None
            self._parser.receive(await self.socket.read(timeout_s))
        return chunk

    async def read_body(self, timeout_s: float) -> bytes:
        while not self._parser.is_complete:
            self._parser.receive(await self.socket.read(timeout_s))
        return self._parser.take_body()

    async def _open_tunnel(self, request: bytes, timeout_s: float) -> None:
        response = await self.send(request, timeout_s)
        if not response.is_success:
            raise TunnelRefusedError(response.status)

        self._parser = Parser(self.address)
        if self.address.proxy_tls:
            self.socket = NestedTlsSocket(self.socket)


class Pool:
    def __init__(self, new_socket: Callable[[], Socket]) -> None:
        self.is_closed = False
        self._new_socket = new_socket
        # The most recently used connections come last.
        self._idle: dict[Address, deque[Connection]] = {}
        self._busy: set[Connection] = set()

    async def acquire(self, attempt: Attempt) -> Connection:
        """A connection for the attempt, which the caller must release."""
        if connection := self._take_idle(attempt.address):
            self._busy.add(connection)
            return connection

        connection = Connection(attempt.address, self._new_socket())
        try:
            await connection.connect(attempt.connect_s)
            self._busy.add(connection)
            if self.is_closed:
                raise ConnectError("the client is closed")
        except BaseException:
            self.discard(connection)
            raise
        return connection

    def release(self, connection: Connection) -> None:
        self._busy.discard(connection)
        idle = self._idle.setdefault(connection.address, deque())
        if self.is_closed or not connection.is_reusable or len(idle) >= IDLE_MAX:
            connection.socket.close()
            return

        connection.idle_since = time.monotonic()
        idle.append(connection)

    def discard(self, connection: Connection) -> None:
        """Closes a connection instead of releasing it. Unlike `release`, this may be repeated."""
        self._busy.discard(connection)
        connection.socket.close()

    def close(self) -> None:
        self.is_closed = True
        for connection in self._busy.copy():
            connection.socket.interrupt()

        for idle in self._idle.copy().values():
            with contextlib.suppress(IndexError):
                while True:
                    idle.pop().socket.close()

    def _take_idle(self, address: Address) -> Connection | None:
        idle = self._idle.get(address)
        oldest_use = time.monotonic() - IDLE_S
        try:
            while idle and idle[0].idle_since < oldest_use:
                idle.popleft().socket.close()

            while idle:
                connection = idle.pop()
                if connection.socket.is_quiet():
                    return connection
                connection.socket.close()
        except IndexError:
            # Another thread has taken the last one.
            pass
        return None
