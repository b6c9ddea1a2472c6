"""The client for asyncio. `_blocking` has the same structure."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Sequence
from typing import Any, Concatenate, ParamSpec, Self

import httpx

from . import _calls
from ._feeds import Feed
from ._leases import HeldState, Lease, TaskState, Worker, claims, still_held
from ._requests import Attempts, Authority, Duration, Nodes, Request, T, duration_text
from ._results import Committed, Error, Json
from ._transactions import Transaction

P = ParamSpec("P")


class _Caller(_calls.Caller):
    _http: httpx.AsyncClient

    async def _send(self, request: Request[T]) -> T:
        attempts = Attempts(self._nodes, request)
        while True:
            try:
                response = await self._http.send(attempts.next(self._http))
            except httpx.RequestError as error:
                await asyncio.sleep(attempts.on_failure(error))
                continue
            if attempts.is_result(response):
                return request.parse(response)
            await asyncio.sleep(attempts.on_failure(response))

    async def _items(self, feed: Feed[T]) -> AsyncGenerator[T, None]:
        while not feed.is_complete:
            try:
                response = await self._http.send(feed.attempts.next(self._http), stream=True)
                async with contextlib.aclosing(response):
                    if response.is_success:
                        feed.on_response(response)
                        async for chunk in response.aiter_bytes():
                            for item in feed.receive(chunk):
                                yield item
                        pause = feed.on_end()
                    else:
                        await response.aread()
                        pause = feed.on_failure(response)
            except httpx.RequestError as error:
                pause = feed.on_failure(error)
            await asyncio.sleep(pause)

    async def _tasks(self, worker: Worker) -> AsyncGenerator["AsyncTask", None]:
        while lines := await self._take(worker):
            task = AsyncTask(self, worker, lines[0])
            task._renewer.start()
            try:
                yield task
            finally:
                task._renewer.stop()

    async def _take(self, worker: Worker) -> list[Json]:
        for take in worker.takes():
            if lines := await self._send(take):
                return lines
        return []

    async def _renew(self, lease: Lease) -> None:
        try:
            await self._send(lease.renewal())
        except Error as error:
            lease.on_failure(error)
            raise
        lease.on_renewed()


def _sends(
    call: Callable[Concatenate[_Caller, P], Request[T]],
) -> Callable[Concatenate[_Caller, P], Coroutine[Any, Any, T]]:
    @functools.wraps(call)
    async def method(self: _Caller, /, *args: P.args, **options: P.kwargs) -> T:
        return await self._send(call(self, *args, **options))

    return method


def _reads(
    call: Callable[Concatenate[_Caller, P], Feed[T]],
) -> Callable[Concatenate[_Caller, P], AsyncGenerator[T, None]]:
    @functools.wraps(call)
    def method(self: _Caller, /, *args: P.args, **options: P.kwargs) -> AsyncGenerator[T, None]:
        return self._items(call(self, *args, **options))

    return method


def _works(
    call: Callable[Concatenate[_Caller, P], Worker],
) -> Callable[Concatenate[_Caller, P], AsyncGenerator["AsyncTask", None]]:
    @functools.wraps(call)
    def method(self: _Caller, /, *args: P.args, **options: P.kwargs) -> AsyncGenerator["AsyncTask", None]:
        return self._tasks(call(self, *args, **options))

    return method


class AsyncClient(_Caller):
    """A client of one cluster, for use in one event loop.

    `nodes` are URLs. `ca` is the path of the cluster's ca.crt, or an SSL context, which may have a client certificate.
    A request is retried at one node after the other for `timeout`.
    """

    def __init__(
        self,
        nodes: str | Sequence[str],
        *,
        token: str | None = None,
        ca: Authority | None = None,
        timeout: Duration = 30,
    ) -> None:
        self._nodes = Nodes(nodes, token, ca, timeout)
        self._http = httpx.AsyncClient(**self._nodes.http_options)

    def stream(self, name: str) -> "AsyncStream":
        return AsyncStream(self, _calls.target("stream", name))

    def topic(self, name: str, partition: int | None = None) -> "AsyncStream":
        """All partitions of a topic, or one."""
        return AsyncStream(self, _calls.target("topic", name, partition))

    def prefix(self, prefix: str) -> "AsyncStream":
        """All streams whose names begin with `prefix`, for reading."""
        return AsyncStream(self, _calls.target("prefix", prefix))

    def log(self) -> "AsyncStream":
        """The whole log, for appending and reading."""
        return AsyncStream(self, {})

    transact = _sends(_calls.transact)
    get = _sends(_calls.get)
    put = _sends(_calls.put)
    delete = _sends(_calls.delete)
    keys = _sends(_calls.keys)
    watch = _reads(_calls.watch)

    @contextlib.asynccontextmanager
    async def lock(self, name: str, *, ttl: Duration = 10, wait: Duration | None = None) -> AsyncIterator["AsyncHeld"]:
        """Holds a lock during its block. Raises `conflict` after `wait`, and `session_expired` if it was lost."""
        held = await self._acquire(name, ttl, wait)
        renewer = _Renewer(self, held._lease)
        renewer.start()
        try:
            yield held
            if held.lost:
                raise held._loss()
        finally:
            renewer.stop()
            held._lease.has_ended = True
            # Best effort: the session also expires by itself.
            with contextlib.suppress(Error):
                await self._send(held._release)

    async def _acquire(self, name: str, ttl: Duration, wait: Duration | None) -> "AsyncHeld":
        for claim in claims(name, ttl, wait):
            failure = still_held(name)
            if answer := await self._send(claim):
                held = AsyncHeld(name, ttl, answer)
                # The answer may be old. Only a renewal shows how long the session lasts.
                try:
                    await self._renew(held._lease)
                except Error as error:
                    failure = error
                else:
                    return held
        raise failure

    async def close(self) -> None:
        await self._http.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncStream(_Caller):
    """A stream, a topic or one of its partitions, a prefix, or the whole log."""

    def __init__(self, client: AsyncClient, target: Json) -> None:
        self._nodes, self._http, self._target = client._nodes, client._http, target

    create = _sends(_calls.create)
    append = _sends(_calls.append)
    read = _reads(_calls.read)
    work = _works(_calls.work)


class AsyncTask(TaskState):
    """A record of a work queue. `async with task:` acknowledges it; an exception fails it, and propagates.

    The lease is extended during that block, and until the loop asks for the next task.
    """

    def __init__(self, caller: _Caller, worker: Worker, line: Json) -> None:
        super().__init__(worker, line)
        self._caller, self._renewer = caller, _Renewer(caller, self._lease)

    async def ack(self, transaction: Transaction | None = None) -> Committed | None:
        """Acknowledges the record, atomically with `transaction`. Raises `conflict` if another worker has it."""
        if transaction is None:
            await self._finish(self._report("ack"))
            return None
        return await self._finish(_calls.commit([*transaction._lines, self._ack_line]))

    async def fail(self, error: object = "") -> None:
        """Counts a failed attempt. The record is delivered again later, or becomes a dead letter."""
        await self._finish(self._failure(error))

    async def release(self, delay: Duration = 0) -> None:
        """Gives the record back without counting an attempt."""
        await self._finish(self._report("release", delay=duration_text(delay)))

    async def _finish(self, request: Request[T]) -> T:
        result = await self._caller._send(request)
        self._on_finished()
        return result

    async def __aenter__(self) -> Self:
        self._renewer.start()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        try:
            if not self._is_finished:
                await self._finish(self._report_of_block(error))
        except Error:
            # The block's own exception matters more, and the lease ends by itself.
            if error is None:
                raise
        finally:
            self._renewer.stop()


class AsyncHeld(HeldState):
    """A lock that is held. Pass it to `append(lock=..)` or `Transaction.held` to fence writes."""


class _Renewer:
    """Renews a lease in an asyncio task, until each `start` has had its `stop`."""

    def __init__(self, caller: _Caller, lease: Lease) -> None:
        self._caller, self._lease, self._users = caller, lease, 0
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._users += 1
        if self._users == 1:
            self._running = asyncio.create_task(self._run(), name="graven lease")

    def stop(self) -> None:
        self._users -= 1
        if self._users == 0 and self._running:
            self._running.cancel()

    async def _run(self) -> None:
        try:
            while True:
                await asyncio.sleep(self._lease.seconds_until_due())
                if self._lease.has_ended or not self._users:
                    return
                with contextlib.suppress(Error):
                    await self._caller._renew(self._lease)
        except RuntimeError:
            if not self._caller._http.is_closed:
                raise
