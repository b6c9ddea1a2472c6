"""Iteration over records or changes of keys. An interrupted wait loses neither an item nor the connection."""

import contextlib
import threading
import time
import warnings
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Generic

from ._client import ClientCore
from ._connections import Connection
from ._feeds import Feed
from ._forks import process_id
from ._requests import T, error_of
from ._results import Error
from ._runtime import Action, Job
from ._transport import Transport, is_transport_error, malformed

# A loop over buffered items lets background jobs run after this time. Its body may never await, which would starve the
# renewal of leases, and cancellations.
BUSY_MAX_S = 0.05


class Source(ABC, Generic[T]):
    """The items of an iterator. Unlike a generator, it does not end when an exception passes through it."""

    # The transport of the latest wait.
    _transport: Transport | None = None

    @abstractmethod
    async def next(self) -> T | None:
        """The next item; None at the end."""

    def leave_loop(self) -> None:
        """Handles the end of a `for` loop, after which the iteration may still go on."""

    @abstractmethod
    async def close(self) -> None: ...

    def on_dropped(self) -> None:
        """Handles the loss of the iterator's last reference."""
        self._finalize(self.close)

    def _finalize(self, action: Action[None]) -> None:
        if self._transport:
            self._transport.runtime.finalize(action)

    def _is_inherited(self) -> bool:
        return self._transport is not None and self._transport.runtime.pid != process_id()

    def _check_process(self) -> None:
        if self._is_inherited():
            raise Error("usage", "this iteration began before a fork; begin a new one")


def warn(skipped: Error) -> None:
    # Even if warnings are errors, a read with `skip_trimmed` goes on.
    with contextlib.suppress(UserWarning):
        warnings.warn(f"graven: {skipped.message}: {skipped.details}", stacklevel=1)


class Reader(Source[T]):
    def __init__(self, core: ClientCore, feed: Feed[T], report: Callable[[Error], object] = warn) -> None:
        self._core = core
        self._feed = feed
        self._report = report
        # An error stands for a gap that the read skips.
        self._items: deque[T | Error] = deque()
        # The connection with the open response, while no job reads it.
        self._body: Connection | None = None
        self._job: Job[None] | None = None
        # Lets concurrent callers share one job. A second job would receive the same items again.
        self._mutex = threading.Lock()
        # The error that follows the buffered items, and one that ends the read before them.
        self._error: Error | None = None
        self._failure: Error | None = None
        self._is_closed = False
        self._busy_since = 0.0

    async def next(self) -> T | None:
        if self._items and self._transport and time.monotonic() - self._busy_since > BUSY_MAX_S:
            await self._transport.runtime.let_jobs_run()
            self._busy_since = time.monotonic()

        while not self._is_closed:
            if self._failure:
                raise self._failure

            # A job adds its items before it sets these two, perhaps in another thread.
            error = self._error
            is_complete = self._feed.is_complete
            try:
                item = self._items.popleft()
            except IndexError:
                pass
            else:
                if not isinstance(item, Error):
                    return item
                self._on_skipped(item)
                continue

            if error:
                raise error
            if is_complete:
                break
            await self._wait()
        return None

    async def close(self) -> None:
        self._is_closed = True
        if self._is_inherited():
            return

        if self._job:
            self._job.cancel()
        if (body := self._body) and self._transport:
            self._body = None
            runtime = self._transport.runtime

            async def discard() -> None:
                runtime.pool.discard(body)

            # Only the event loop that has opened a connection may close it.
            runtime.spawn(discard)

    def _on_skipped(self, skipped: Error) -> None:
        self._report(skipped)

    def _fail(self, error: Error) -> None:
        """Ends the read at once, also if its caller waits for an item."""
        self._failure = error
        if job := self._job:
            job.cancel()
            job.promise.resolve(error)

    async def _wait(self, timeout_s: float | None = None) -> None:
        self._check_process()
        transport = self._core.transport()
        with self._mutex:
            if self._items or self._error or self._feed.is_complete:
                return
            job = self._shared_job(transport)

        if not self._failure:
            await job.promise.wait(timeout_s)
        self._busy_since = time.monotonic()
        if self._failure or not job.promise.is_done:
            return

        with self._mutex:
            if self._job is job:
                self._job = None
        if not self._is_closed:
            job.promise.result()

    def _shared_job(self, transport: Transport) -> Job[None]:
        if transport is not self._transport:
            if self._job:
                self._job.cancel()
            self._transport = transport
            self._job = self._body = None

        if not self._job:
            self._spawn(transport)
        assert self._job
        return self._job

    def _spawn(self, transport: Transport) -> None:
        try:
            self._job = transport.runtime.spawn(lambda: self._fetch(transport))
        except BaseException:
            # A signal has come while a thread started. A second job would read the same response.
            self._error = Error("usage", "this iteration was interrupted; begin a new one")
            raise

    async def _fetch(self, transport: Transport) -> None:
        """Receives at least one item, or the end."""
        self._feed.attempts.restart()
        try:
            while (pause := await self._attempt(transport)) is not None:
                await transport.runtime.sleep(pause)
        except Error as error:
            if error.is_temporary:
                raise
            # The items before the error are delivered first.
            self._error = error

    async def _attempt(self, transport: Transport) -> float | None:
        """Reads from one response. Returns the pause before the next one, if that is needed."""
        feed = self._feed
        body = self._body
        self._body = None
        attempt, ticket = (None, None) if body else await transport.admit(feed.attempts)
        try:
            if attempt and ticket:
                body, response = await transport.open(attempt, ticket)
                if not response.is_success:
                    response.content = await body.read_body(attempt.timeout_s)
                    raise error_of(response)
                # The body may last for any time.
                ticket.release()
                if skipped := feed.on_response(response):
                    self._items.append(skipped)
                    if not self._is_closed:
                        self._body = body
                        return None

            assert body
            while (chunk := await body.next_chunk(feed.silence_s)) is not None:
                if self._receive(chunk) and not self._is_closed:
                    self._body = body
                    return None
                # A cancelled thread ends here.
                await transport.runtime.sleep(0)
        except Exception as error:
            return feed.on_failure(error if is_transport_error(error) else malformed(writes=False))
        finally:
            if body and not self._body:
                transport.runtime.pool.release(body)
            if ticket:
                ticket.release()

        pause = feed.on_end()
        return None if feed.is_complete else pause

    def _receive(self, chunk: bytes) -> bool:
        has_items = False
        for item in self._feed.receive(chunk):
            self._items.append(item)
            has_items = True
        return has_items
