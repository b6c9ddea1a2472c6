"""The I/O of a client: connections, waiting and background jobs, with threads or in an event loop.

All other code is written once, as coroutines that await only a `Runtime`. The methods of `Threads` block instead of
suspending, so `run_blocking` can run those coroutines without an event loop.
"""

import asyncio
import contextlib
import functools
import queue
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Generic, cast

from ._connections import Pool
from ._forks import process_id
from ._requests import T
from ._results import Error
from ._sockets import BlockingSocket, LoopSocket

Action = Callable[[], Coroutine[Any, Any, T]]
# A thread waits this long for another job. Starting one costs as much processor time as a request.
THREAD_IDLE_S = 0.5
# The pause that lets an event loop run its jobs. A pause of 0 is one iteration, and a request takes many.
TURN_S = 0.001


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
    # Whether the coroutines may await the program's own awaitables.
    can_suspend: bool

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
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
    async def let_jobs_run(self) -> None:
        """Gives background jobs a turn, if they share the caller's thread."""

    async def close(self) -> None:
        self.pool.close()
        # An event loop closes the sockets in its next turn.
        await self.sleep(0)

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
    can_suspend = False

    def __init__(self) -> None:
        super().__init__(Pool(BlockingSocket))
        self._current = _CurrentThread()
        # The inboxes of the threads that wait for a job.
        self._idle: list[queue.SimpleQueue[Callable[[], None]]] = []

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
                self._hand_over(run)
                return job

        if not is_timer:
            run_blocking(job.run())
        self._on_end(job)
        return job

    def finalize(self, action: Action[None]) -> None:
        if not sys.is_finalizing() and self.pid == process_id():
            run_blocking(action())

    async def sleep(self, seconds: float) -> None:
        cancelled = self._current.cancelled
        if cancelled.wait(seconds) if seconds else cancelled.is_set():
            raise asyncio.CancelledError

    async def let_jobs_run(self) -> None:
        """Each job has its own thread."""

    def _hand_over(self, run: Callable[[], None]) -> None:
        try:
            inbox = self._idle.pop()
        except IndexError:
            inbox = queue.SimpleQueue()
            inbox.put(run)
            threading.Thread(target=self._serve, args=(inbox,), name="graven", daemon=True).start()
        else:
            inbox.put(run)

    def _serve(self, inbox: queue.SimpleQueue[Callable[[], None]]) -> None:
        while True:
            try:
                run = inbox.get(timeout=THREAD_IDLE_S)
            except queue.Empty:
                # The removal fails if a caller has just taken the inbox, and is about to fill it.
                with contextlib.suppress(ValueError):
                    self._idle.remove(inbox)
                    return
                continue

            run()
            # The job may hold the last reference to an iterator, whose destructor stores its progress.
            del run
            self._idle.append(inbox)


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
    can_suspend = True

    def __init__(self) -> None:
        super().__init__(Pool(LoopSocket))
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
        self._call_soon(lambda: self.pool.is_closed or self.spawn(action))

    def _call_soon(self, callback: Callable[[], object]) -> None:
        # The call fails if the loop is closed.
        with contextlib.suppress(RuntimeError):
            if not sys.is_finalizing() and self.pid == process_id():
                self._loop.call_soon_threadsafe(callback)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def let_jobs_run(self) -> None:
        await asyncio.sleep(TURN_S)
