"""The blocking client: the public face of the coroutines that both clients share."""

import contextlib
import functools
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from . import _calls, _manual
from ._calls import Caller, SkipTrimmed
from ._client import BlockingCore
from ._locks import Claim, HeldState
from ._readers import Source
from ._records import Record
from ._requests import Authority, Duration, Nodes, Start, T
from ._results import Committed, Json
from ._runtime import run_blocking
from ._transactions import Transaction
from ._work import TaskState

P = ParamSpec("P")
Item = TypeVar("Item")


class _Items(Generator[T, None, None]):
    """An iterator that can be used again after an exception. Each loop gets a copy, whose end reveals a `break`."""

    def __init__(self, source: Source[Any], wrap: Callable[[Any], T], original: Self | None = None) -> None:
        self._source = source
        self._wrap = wrap
        self._original = original

    def __iter__(self) -> Self:
        return self if self._original else type(self)(self._source, self._wrap, self)

    def __next__(self) -> T:
        item = run_blocking(self._source.next())
        if item is None:
            raise StopIteration
        return self._wrap(item)

    def send(self, _: None, /) -> T:
        return next(self)

    def throw(self, error: Any, value: Any = None, _: Any = None, /) -> T:
        run_blocking(self._source.close())
        raise value or error

    def __del__(self) -> None:
        if self._original:
            self._source.leave_loop()
        else:
            self._source.on_dropped()


class Reading(_Items[Record]):
    """The records of `read`."""

    def commit(self, record: Record, transaction: Transaction | None = None) -> Committed | None:
        """Moves the cursor past `record` and all that were delivered before it. The read must have commit="manual".

        With `transaction`, both happen or neither. If that is refused, the read and the commits of later records fail
        until `record` is committed again, with another transaction or without one. An unknown outcome ends the read.
        """
        return run_blocking(_manual.commit(self._source, record, transaction))


def _reads(call: Callable[Concatenate[Caller, P], Source[Record]]) -> Callable[Concatenate[Caller, P], Reading]:
    @functools.wraps(call)
    def method(self: Caller, /, *args: P.args, **options: P.kwargs) -> Reading:
        return Reading(call(self, *args, **options), lambda record: record)

    return method


def _sends(call: Callable[Concatenate[Caller, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Caller, P], T]:
    @functools.wraps(call)
    def method(self: Caller, /, *args: P.args, **options: P.kwargs) -> T:
        return run_blocking(call(self, *args, **options))

    return method


def _iterates(
    call: Callable[Concatenate[Caller, P], Source[Item]], wrap: Callable[[Item], T]
) -> Callable[Concatenate[Caller, P], Generator[T, None, None]]:
    @functools.wraps(call)
    def method(self: Caller, /, *args: P.args, **options: P.kwargs) -> Generator[T, None, None]:
        return _Items(call(self, *args, **options), wrap)

    return method


class Task(TaskState):
    """Records of a work queue. `with task:` acknowledges them; an exception fails them, and propagates.

    The lease is extended during that block, and until the loop asks for the next task.
    """

    def ack(self, transaction: Transaction | None = None) -> Committed | None:
        """Acknowledges the records, atomically with `transaction`. Raises `conflict` if another worker has them."""
        return run_blocking(self._hold.ack(transaction))

    def fail(self, error: object = "") -> None:
        """Counts a failed attempt. The records are delivered again later, or become dead letters."""
        run_blocking(self._hold.fail(error))

    def release(self, delay: Duration = 0) -> None:
        """Gives the records back without counting an attempt."""
        run_blocking(self._hold.release(delay))

    def __enter__(self) -> Self:
        self._hold.enter()
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        run_blocking(self._hold.exit(error))


class Client(Caller):
    """A client of one cluster, which threads and forked processes may share.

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
        self._core = BlockingCore(Nodes(nodes, token, ca, timeout))

    def stream(self, name: str) -> "Stream":
        return Stream(self, _calls.target("stream", name))

    def topic(self, name: str, partition: int | None = None) -> "Stream":
        """All partitions of a topic, or one."""
        return Stream(self, _calls.target("topic", name, partition))

    def prefix(self, prefix: str) -> "Stream":
        """All streams whose names begin with `prefix`, for reading."""
        return Stream(self, _calls.target("prefix", prefix))

    def log(self) -> "Stream":
        """The whole log, for appending and reading."""
        return Stream(self, {})

    transact = _sends(_calls.transact)
    get = _sends(_calls.get)
    put = _sends(_calls.put)
    delete = _sends(_calls.delete)
    keys = _sends(_calls.keys)
    watch = _iterates(_calls.watch, lambda entry: entry)

    @contextlib.contextmanager
    def lock(self, name: str, *, ttl: Duration = 10, wait: Duration | None = None) -> Iterator["Held"]:
        """Holds a lock during its block. Raises `conflict` after `wait`, and `session_expired` if it was lost."""
        session = run_blocking(Claim(self._core.transport(), name, ttl, wait).acquire())
        try:
            held = Held(name, session)
            yield held
            held._check()
        finally:
            run_blocking(session.end())

    def close(self) -> None:
        run_blocking(self._core.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Stream(Caller):
    """A stream, a topic or one of its partitions, a prefix, or the whole log."""

    def __init__(self, client: Client, target: Json) -> None:
        self._core = client._core
        self._target = target

    create = _sends(_calls.create)
    append = _sends(_calls.append)
    read = _reads(_calls.read)
    work = _iterates(_calls.work, Task)

    @overload
    def consume(
        self,
        cursor: str,
        handler: Callable[[Record], object],
        *,
        batch: None = None,
        start: Start | None = None,
        skip_trimmed: SkipTrimmed = False,
        follow: bool = True,
    ) -> None: ...

    @overload
    def consume(
        self,
        cursor: str,
        handler: Callable[[list[Record]], object],
        *,
        batch: int,
        start: Start | None = None,
        skip_trimmed: SkipTrimmed = False,
        follow: bool = True,
    ) -> None: ...

    def consume(
        self,
        cursor: str,
        handler: Callable[[Any], object],
        *,
        batch: int | None = None,
        start: Start | None = None,
        skip_trimmed: SkipTrimmed = False,
        follow: bool = True,
    ) -> None:
        run_blocking(
            _calls.consume(self, cursor, handler, batch=batch, start=start, skip_trimmed=skip_trimmed, follow=follow)
        )

    consume.__doc__ = _calls.consume.__doc__


class Held(HeldState):
    """A lock that is held. Pass it to `append(lock=..)` or `Transaction.held` to fence writes."""
