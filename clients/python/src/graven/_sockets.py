"""TCP and TLS, blocking or in an event loop. Each wait has a time limit, and then raises `TimeoutError`."""

import asyncio
import contextlib
import select
import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, cast

from ._addresses import Endpoint
from ._signals import is_from_handler

# The most bytes of one read or write.
PIECE_BYTES = 64 << 10
# An event loop stops reading a connection at this many unread pieces.
UNREAD_PIECES_MAX = 4
# The delay before the next address of a name is tried too (RFC 8305).
NEXT_ADDRESS_S = 0.25


class Socket(ABC):
    @abstractmethod
    async def connect(self, endpoint: Endpoint, timeout_s: float) -> None: ...

    @abstractmethod
    async def start_tls(self, context: ssl.SSLContext, host: str, timeout_s: float) -> None: ...

    @abstractmethod
    async def write(self, data: bytes, timeout_s: float) -> None:
        """The time limit begins again with each piece."""

    @abstractmethod
    async def read(self, timeout_s: float) -> bytes:
        """Returns no bytes at the end of the connection."""

    @abstractmethod
    def is_quiet(self) -> bool:
        """Whether the connection is open, and has nothing to read."""

    @abstractmethod
    def interrupt(self) -> None:
        """Ends the connection while another thread or task may be using it."""

    @abstractmethod
    def close(self) -> None: ...


class BlockingSocket(Socket):
    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._is_interrupted = False

    async def connect(self, endpoint: Endpoint, timeout_s: float) -> None:
        async def connect_to(ip: str) -> None:
            self._socket = socket.create_connection((ip, endpoint.port), timeout_s)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        resolved = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
        await _connect_in_turn(endpoint, resolved, connect_to)

    async def start_tls(self, context: ssl.SSLContext, host: str, timeout_s: float) -> None:
        self._socket = context.wrap_socket(self._within(timeout_s), server_hostname=host)

    async def write(self, data: bytes, timeout_s: float) -> None:
        connected = self._within(timeout_s)
        for start in range(0, len(data), PIECE_BYTES):
            connected.sendall(data[start : start + PIECE_BYTES])

    async def read(self, timeout_s: float) -> bytes:
        data = self._within(timeout_s).recv(PIECE_BYTES)
        if not data and self._is_interrupted:
            raise _interrupted()
        return data

    def is_quiet(self) -> bool:
        return self._socket is not None and not _is_readable(self._socket.fileno())

    def interrupt(self) -> None:
        self._is_interrupted = True
        # Closing would wake no thread. The `shutdown` of an `SSLSocket` would turn off its encryption.
        with contextlib.suppress(OSError):
            if self._socket:
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        if self._socket:
            self._socket.close()

    def _within(self, timeout_s: float) -> socket.socket:
        assert self._socket
        if self._is_interrupted:
            raise _interrupted()
        # Setting the limit is a system call.
        if self._socket.gettimeout() != timeout_s:
            self._socket.settimeout(timeout_s)
        return self._socket


class LoopSocket(Socket, asyncio.BufferedProtocol):
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._buffer = memoryview(bytearray(PIECE_BYTES))
        self._unread: list[bytes] = []
        self._may_write = True
        self._has_ended = False
        self._error: Exception | None = None
        # Gets True at an event of the connection, and False at the time limit.
        self._waiter: asyncio.Future[bool] | None = None

    async def connect(self, endpoint: Endpoint, timeout_s: float) -> None:
        async def connect_to(host: str, **options: Any) -> None:
            async with asyncio.timeout(timeout_s):
                await self._loop.create_connection(lambda: self, host, endpoint.port, **options)

        if isinstance(self._loop, asyncio.BaseEventLoop):
            await connect_to(endpoint.host, happy_eyeballs_delay=NEXT_ADDRESS_S)
            return

        # uvloop cannot try several addresses at once.
        async with asyncio.timeout(timeout_s):
            resolved = await self._loop.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
        await _connect_in_turn(endpoint, resolved, connect_to)

    async def start_tls(self, context: ssl.SSLContext, host: str, timeout_s: float) -> None:
        async with asyncio.timeout(timeout_s):
            self._transport = await self._loop.start_tls(self._open(), self, context, server_hostname=host)

    async def write(self, data: bytes, timeout_s: float) -> None:
        for start in range(0, len(data), PIECE_BYTES):
            while not self._may_write and not self._has_ended:
                await self._wait(timeout_s)
            self._open().write(data[start : start + PIECE_BYTES])
            if start:
                # Lets the loop read an early refusal. A failed write would close the transport without that.
                await asyncio.sleep(0)

    async def read(self, timeout_s: float) -> bytes:
        while not self._unread and not self._has_ended:
            await self._wait(timeout_s)
        if not self._unread and self._error:
            raise self._error

        if len(self._unread) >= UNREAD_PIECES_MAX and self._transport and not self._has_ended:
            self._transport.resume_reading()
        data = b"".join(self._unread)
        self._unread.clear()
        return data

    def is_quiet(self) -> bool:
        if self._unread or self._has_ended or not self._transport or self._transport.is_closing():
            return False
        # The loop may not have run since the other side closed the connection.
        connected = self._transport.get_extra_info("socket")
        return connected is not None and not _is_readable(connected.fileno())

    def interrupt(self) -> None:
        self.close()

    def close(self) -> None:
        if self._transport:
            self._transport.abort()
            self._transport = None
        self.connection_lost(_interrupted())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._unread.append(bytes(self._buffer[:nbytes]))
        if len(self._unread) == UNREAD_PIECES_MAX and self._transport:
            self._transport.pause_reading()
        self._wake(True)

    def pause_writing(self) -> None:
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        self._wake(True)

    def eof_received(self) -> None:
        self.connection_lost(None)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._error = exc
            self._wake(True)

    def _open(self) -> asyncio.Transport:
        if self._has_ended or not self._transport or self._transport.is_closing():
            raise BrokenPipeError("the connection is closed")
        return self._transport

    async def _wait(self, timeout_s: float) -> None:
        self._waiter = self._loop.create_future()
        timer = self._loop.call_later(timeout_s, self._wake, False)
        try:
            if not await self._waiter:
                raise TimeoutError("timed out")
        finally:
            timer.cancel()

    def _wake(self, is_event: bool) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(is_event)


class NestedTlsSocket(Socket):
    """TLS with a node inside the TLS with a proxy. An `SSLSocket` cannot be wrapped a second time."""

    _tls: ssl.SSLObject

    def __init__(self, outer: Socket) -> None:
        self._outer = outer
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()

    async def connect(self, endpoint: Endpoint, timeout_s: float) -> None:
        await self._outer.connect(endpoint, timeout_s)

    async def start_tls(self, context: ssl.SSLContext, host: str, timeout_s: float) -> None:
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                await self._receive(timeout_s)
        await self._flush(timeout_s)

    async def write(self, data: bytes, timeout_s: float) -> None:
        unwritten = memoryview(data)
        while unwritten:
            unwritten = unwritten[self._tls.write(unwritten) :]
        await self._flush(timeout_s)

    async def read(self, timeout_s: float) -> bytes:
        while True:
            try:
                return self._tls.read(PIECE_BYTES)
            except ssl.SSLWantReadError:
                await self._receive(timeout_s)
            except ssl.SSLEOFError:
                # The parser decides whether the response is complete.
                return b""

    def is_quiet(self) -> bool:
        return not self._incoming.pending and not self._tls.pending() and self._outer.is_quiet()

    def interrupt(self) -> None:
        self._outer.interrupt()

    def close(self) -> None:
        self._outer.close()

    async def _flush(self, timeout_s: float) -> None:
        if self._outgoing.pending:
            await self._outer.write(self._outgoing.read(), timeout_s)

    async def _receive(self, timeout_s: float) -> None:
        await self._flush(timeout_s)
        if data := await self._outer.read(timeout_s):
            self._incoming.write(data)
        else:
            self._incoming.write_eof()


async def _connect_in_turn(
    endpoint: Endpoint, resolved: Sequence[Any], connect_to: Callable[[str], Awaitable[None]]
) -> None:
    """Tries the results of `getaddrinfo` until one connects. Addresses that have failed come last."""
    # This text keeps the scope of an IPv6 address.
    ips = [socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for *_, address in resolved]
    failed_at = endpoint.failed_at
    for withdrawn in failed_at.copy().keys() - ips:
        failed_at.pop(withdrawn, None)

    ips.sort(key=lambda ip: failed_at.get(ip, 0))
    for number, ip in enumerate(ips, 1):
        try:
            await connect_to(ip)
        except OSError as error:
            if is_from_handler(error):
                raise
            failed_at[ip] = time.monotonic()
            if number == len(ips):
                raise
        else:
            failed_at.pop(ip, None)
            return
    raise OSError(f"{endpoint.host} has no address")


def _is_readable(descriptor: int) -> bool:
    # Windows lacks `poll`. Elsewhere `select` fails for high descriptors.
    if not hasattr(select, "poll"):
        return bool(select.select([descriptor], [], [], 0)[0])

    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


def _interrupted() -> OSError:
    return ConnectionAbortedError("the client has closed the connection")
