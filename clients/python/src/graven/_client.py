"""The state of a client. Each process and each event loop gets its own connections and sessions."""

import asyncio
import atexit
import contextlib
import weakref
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from ._forks import process_id
from ._requests import Nodes, Request, T
from ._runtime import EventLoop, Threads, run_blocking
from ._transport import Transport, closed
from ._writer import Writer


class ClientCore(ABC):
    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self._is_closed = False

    def writer(self) -> Writer:
        if self._is_closed:
            raise closed()
        return self._local_writer()

    def transport(self) -> Transport:
        return self.writer().transport

    async def send(self, request: Request[T]) -> T:
        return await self.transport().send(request)

    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            await self._local_writer().transport.close()

    @abstractmethod
    def _local_writer(self) -> Writer: ...


class BlockingCore(ClientCore):
    def __init__(self, nodes: Nodes) -> None:
        super().__init__(nodes)
        self._by_process: dict[int, Writer] = {}

    def _local_writer(self) -> Writer:
        pid = process_id()
        if pid not in self._by_process:
            transport = Transport(self.nodes, Threads())
            _blocking_transports.add(transport)
            self._by_process.setdefault(pid, Writer(transport))
        return self._by_process[pid]


@dataclass
class _LoopState:
    writer: Writer
    # The loop closes this generator when it ends; asyncio has no other such hook.
    closer: AsyncGenerator[None, None]


class AsyncCore(ClientCore):
    def __init__(self, nodes: Nodes) -> None:
        super().__init__(nodes)
        self._by_loop: dict[tuple[int, asyncio.AbstractEventLoop], _LoopState] = {}

    def _local_writer(self) -> Writer:
        owner = (process_id(), asyncio.get_running_loop())
        if state := self._by_loop.get(owner):
            return state.writer

        for pid, loop in list(self._by_loop):
            if loop.is_closed():
                self._by_loop.pop((pid, loop), None)

        transport = Transport(self.nodes, EventLoop())
        state = self._by_loop[owner] = _LoopState(Writer(transport), _close_at_end(transport))
        with contextlib.suppress(StopIteration):
            state.closer.asend(None).send(None)
        return state.writer


async def _close_at_end(transport: Transport) -> AsyncGenerator[None, None]:
    try:
        yield
    finally:
        if transport.runtime.pid == process_id():
            await transport.close()


_blocking_transports: weakref.WeakSet[Transport] = weakref.WeakSet()


@atexit.register
def _finish_cleanups() -> None:
    for transport in list(_blocking_transports):
        if transport.runtime.pid == process_id():
            run_blocking(transport.finish(transport.cleanups))
