"""The I/O of a client: HTTP, waiting and background jobs, with threads or in an event loop.

All other code is written once, as coroutines that await only a `Runtime`. The methods of `Threads` block instead of
suspending, so `run_blocking` can run those coroutines without an event loop.
"""

import asyncio
import contextlib
import functools
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Generic, cast

import httpx

from ._forks import process_id
from ._requests import Nodes, T
from ._results import Error

Action = Callable[[], Coroutine[Any, Any, T]]
# Returns the next piece of a response's body; None at its end.
NextChunk = Callable[[], Awaitable[bytes | None]]


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("a blocking call was suspended")


class Promise(ABC, Generic[T]):
    """The result of background work. Interrupting a wait for it does not affect the work."""

    is_done = False
    _outcome: T | Exception

    def resolve(self, outcome: T | Exception) -> None:
        if not self.is_done:
            self._outcome = outcome
            self.is_done = True
            self._wake()

    def result(self) -> T:
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome

    @abstractmethod
    async def wait(self, timeout_s: float | None = None) -> None:
        """Returns when the result is there, or the time is over."""

    @abstractmethod
    def _wake(self) -> None: ...


class Job(Generic[T]):
    """An action that runs in the background."""

    def __init__(self, promise: Promise[T], action: Action[T]) -> None:
        self.promise = promise
        self._action = action
        # Raises `CancelledError` in the action. A thread gets it at its next use of the runtime.
        self.cancel: Callable[[], object] = lambda: None

    async def run(self) -> None:
        try:
            self.promise.resolve(await self._action())
        except Exception as error:
            self.promise.resolve(error)


class Runtime(ABC):
    http: httpx.Client | httpx.AsyncClient

    def __init__(self) -> None:
        self.pid = process_id()
        self.jobs: set[Job[Any]] = set()

    @abstractmethod
    def promise(self) -> Promise[Any]: ...

    @abstractmethod
    def spawn(self, action: Action[T], *, is_timer: bool = False) -> Job[T]:
        """Starts a job. If no thread can be started, as during exit, it runs at once; a timer is dropped."""

    @abstractmethod
    def finalize(self, action: Action[None]) -> None:
        """Runs `action` for a destructor, which may be called in any thread, after a fork, or during exit."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def send(self, request: httpx.Request, *, stream: bool = False) -> httpx.Response:
        """With `stream`, the body of a successful response stays unread."""

    @abstractmethod
    def chunks(self, response: httpx.Response) -> NextChunk: ...

    @abstractmethod
    async def close_response(self, response: httpx.Response) -> None: ...

    @abstractmethod
    async def close(self) -> None: ...

    def _on_end(self, job: Job[Any], *_: object) -> None:
        self.jobs.discard(job)
        if not job.promise.is_done:
            job.promise.resolve(Error("unavailable", "the client has stopped"))


class _ThreadPromise(Promise[T]):
    def __init__(self) -> None:
        self._event = threading.Event()

    async def wait(self, timeout_s: float | None = None) -> None:
        self._event.wait(None if timeout_s is None else min(timeout_s, threading.TIMEOUT_MAX))

    def _wake(self) -> None:
        self._event.set()


class _CurrentThread(threading.local):
    def __init__(self) -> None:
        self.cancelled = threading.Event()


class Threads(Runtime):
    http: httpx.Client

    def __init__(self, nodes: Nodes) -> None:
        super().__init__()
        self.http = httpx.Client(**nodes.http_options)
        self._current = _CurrentThread()

    def promise(self) -> Promise[Any]:
        return _ThreadPromise()

    def spawn(self, action: Action[T], *, is_timer: bool = False) -> Job[T]:
        cancelled = threading.Event()
        job = Job(self.promise(), action)
        job.cancel = cancelled.set

        def run() -> None:
            self._current.cancelled = cancelled
            with contextlib.suppress(asyncio.CancelledError):
                run_blocking(job.run())
            self._on_end(job)

        self.jobs.add(job)
        with contextlib.suppress(RuntimeError):
            if not sys.is_finalizing():
                threading.Thread(target=run, name="graven", daemon=True).start()
                return job

        if not is_timer:
            run_blocking(job.run())
        self._on_end(job)
        return job

    def finalize(self, action: Action[None]) -> None:
        if not sys.is_finalizing() and self.pid == process_id():
            run_blocking(action())

    async def sleep(self, seconds: float) -> None:
        if self._current.cancelled.wait(seconds):
            raise asyncio.CancelledError

    async def send(self, request: httpx.Request, *, stream: bool = False) -> httpx.Response:
        response = self.http.send(request, stream=stream)
        if not response.is_success:
            response.read()
        return response

    def chunks(self, response: httpx.Response) -> NextChunk:
        pieces = response.iter_bytes()

        async def next_chunk() -> bytes | None:
            await self.sleep(0)
            return next(pieces, None)

        return next_chunk

    async def close_response(self, response: httpx.Response) -> None:
        response.close()

    async def close(self) -> None:
        self.http.close()


class _LoopPromise(Promise[T]):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiters: list[asyncio.Future[None]] = []

    async def wait(self, timeout_s: float | None = None) -> None:
        if self.is_done:
            return

        waiter = self._loop.create_future()
        self._waiters.append(waiter)
        try:
            await (waiter if timeout_s is None else asyncio.wait([waiter], timeout=timeout_s))
        finally:
            self._waiters.remove(waiter)

    def _wake(self) -> None:
        for waiter in self._waiters:
            if not waiter.done() and not self._loop.is_closed():
                waiter.set_result(None)


class EventLoop(Runtime):
    http: httpx.AsyncClient

    def __init__(self, nodes: Nodes) -> None:
        super().__init__()
        self.http = httpx.AsyncClient(**nodes.http_options)
        self._loop = asyncio.get_running_loop()

    def promise(self) -> Promise[Any]:
        return _LoopPromise(self._loop)

    def spawn(self, action: Action[T], *, is_timer: bool = False) -> Job[T]:
        job = Job(self.promise(), action)
        if self._loop.is_closed():
            self._on_end(job)
            return job

        task = self._loop.create_task(job.run(), name="graven")
        task.add_done_callback(functools.partial(self._on_end, job))
        job.cancel = functools.partial(self._call_soon, task.cancel)
        self.jobs.add(job)
        return job

    def finalize(self, action: Action[None]) -> None:
        self._call_soon(lambda: self.http.is_closed or self.spawn(action))

    def _call_soon(self, callback: Callable[[], object]) -> None:
        # The call fails if the loop is closed.
        with contextlib.suppress(RuntimeError):
            if not sys.is_finalizing() and self.pid == process_id():
                self._loop.call_soon_threadsafe(callback)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def send(self, request: httpx.Request, *, stream: bool = False) -> httpx.Response:
        task = asyncio.current_task()
        cancellations = task.cancelling() if task else 0
        response = await self.http.send(request, stream=stream)
        # anyio, below httpx, swallows a cancellation that coincides with the end of connecting.
        if task and task.cancelling() > cancellations:
            await response.aclose()
            raise asyncio.CancelledError

        if not response.is_success:
            await response.aread()
        return response

    def chunks(self, response: httpx.Response) -> NextChunk:
        pieces = response.aiter_bytes()
        return lambda: anext(pieces, None)

    async def close_response(self, response: httpx.Response) -> None:
        await response.aclose()

    async def close(self) -> None:
        await self.http.aclose()
