"""The client for asyncio: the public face of the coroutines that both clients share."""

import contextlib
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from . import _calls, _manual
from ._calls import Caller
from ._client import AsyncCore
from ._locks import Claim, HeldState
from ._readers import Source
from ._records import Record
from ._requests import Authority, Duration, Nodes, T
from ._results import Committed, Json
from ._transactions import Transaction
from ._work import TaskState

P = ParamSpec("P")
Item = TypeVar("Item")


class _Items(AsyncGenerator[T, None]):
    """An iterator that can be used again after an exception. Each loop gets a copy, whose end reveals a `break`."""

    def __init__(self, source: Source[Any], wrap: Callable[[Any], T], original: Self | None = None) -> None:
        self._source = source
        self._wrap = wrap
        self._original = original

    def __aiter__(self) -> Self:
        return self if self._original else type(self)(self._source, self._wrap, self)

    async def __anext__(self) -> T:
        item = await self._source.next()
        if item is None:
            raise StopAsyncIteration
        return self._wrap(item)

    async def asend(self, _: None, /) -> T:
        return await anext(self)

    async def athrow(self, error: Any, value: Any = None, _: Any = None, /) -> T:
        await self._source.close()
        raise value or error

    def __del__(self) -> None:
        if self._original:
            self._source.leave_loop()
        else:
            self._source.on_dropped()


class AsyncReading(_Items[Record]):
    """The records of `read`."""

    async def commit(self, record: Record, transaction: Transaction | None = None) -> Committed | None:
        """Moves the cursor past `record` and all that were delivered before it. The read must have commit="manual".

        With `transaction`, both happen or neither. If that is refused, the read and the commits of later records fail
        until `record` is committed again, with another transaction or without one. An unknown outcome ends the read.
        """
        return await _manual.commit(self._source, record, transaction)


def _reads(call: Callable[Concatenate[Caller, P], Source[Record]]) -> Callable[Concatenate[Caller, P], AsyncReading]:
    @functools.wraps(call)
    def method(self: Caller, /, *args: P.args, **options: P.kwargs) -> AsyncReading:
        return AsyncReading(call(self, *args, **options), lambda record: record)

    return method


def _iterates(
    call: Callable[Concatenate[Caller, P], Source[Item]], wrap: Callable[[Item], T]
) -> Callable[Concatenate[Caller, P], AsyncGenerator[T, None]]:
    @functools.wraps(call)
    def method(self: Caller, /, *args: P.args, **options: P.kwargs) -> AsyncGenerator[T, None]:
        return _Items(call(self, *args, **options), wrap)

    return method


class AsyncTask(TaskState):
    """Records of a work queue. `async with task:` acknowledges them; an exception fails them, and propagates.

    The lease is extended during that block, and until the loop asks for the next task.
    """

    async def ack(self, transaction: Transaction | None = None) -> Committed | None:
        """Acknowledges the records, atomically with `transaction`. Raises `conflict` if another worker has them."""
        return await self._hold.ack(transaction)

    async def fail(self, error: object = "") -> None:
        """Counts a failed attempt. The records are delivered again later, or become dead letters."""
        await self._hold.fail(error)

    async def release(self, delay: Duration = 0) -> None:
        """Gives the records back without counting an attempt."""
        await self._hold.release(delay)

    async def __aenter__(self) -> Self:
        self._hold.enter()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        await self._hold.exit(error)


class AsyncClient(Caller):
    """A client of one cluster, which event loops and forked processes may share.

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
        self._core = AsyncCore(Nodes(nodes, token, ca, timeout))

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

    transact = _calls.transact
    get = _calls.get
    put = _calls.put
    delete = _calls.delete
    keys = _calls.keys
    watch = _iterates(_calls.watch, lambda entry: entry)

    @contextlib.asynccontextmanager
    async def lock(self, name: str, *, ttl: Duration = 10, wait: Duration | None = None) -> AsyncIterator["AsyncHeld"]:
        """Holds a lock during its block. Raises `conflict` after `wait`, and `session_expired` if it was lost."""
        session = await Claim(self._core.transport(), name, ttl, wait).acquire()
        try:
            held = AsyncHeld(name, session)
            yield held
            held._check()
        finally:
            await session.end()

    async def close(self) -> None:
        await self._core.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncStream(Caller):
    """A stream, a topic or one of its partitions, a prefix, or the whole log."""

    def __init__(self, client: AsyncClient, target: Json) -> None:
        self._core = client._core
        self._target = target

    create = _calls.create
    append = _calls.append
    read = _reads(_calls.read)
    consume = _calls.consume
    work = _iterates(_calls.work, AsyncTask)


class AsyncHeld(HeldState):
    """A lock that is held. Pass it to `append(lock=..)` or `Transaction.held` to fence writes."""
