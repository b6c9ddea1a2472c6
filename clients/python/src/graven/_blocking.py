"""The blocking client. `_asyncio` has the same structure."""

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Concatenate, ParamSpec, Self

import httpx

from . import _calls
from ._feeds import Feed
from ._leases import HeldState, Lease, TaskState, Worker, claims, still_held
from ._requests import Attempts, Authority, Duration, Nodes, Request, T, duration_text
from ._results import Committed, Error, Json
from ._transactions import Transaction

P = ParamSpec("P")


class _Caller(_calls.Caller):
    _http: httpx.Client

    def _send(self, request: Request[T]) -> T:
        attempts = Attempts(self._nodes, request)
        while True:
            try:
                response = self._http.send(attempts.next(self._http))
            except httpx.RequestError as error:
                time.sleep(attempts.on_failure(error))
                continue
            if attempts.is_result(response):
                return request.parse(response)
            time.sleep(attempts.on_failure(response))

    def _items(self, feed: Feed[T]) -> Generator[T, None, None]:
        while not feed.is_complete:
            try:
                with contextlib.closing(self._http.send(feed.attempts.next(self._http), stream=True)) as response:
                    if response.is_success:
                        feed.on_response(response)
                        for chunk in response.iter_bytes():
                            yield from feed.receive(chunk)
                        pause = feed.on_end()
                    else:
                        response.read()
                        pause = feed.on_failure(response)
            except httpx.RequestError as error:
                pause = feed.on_failure(error)
            time.sleep(pause)

    def _tasks(self, worker: Worker) -> Generator["Task", None, None]:
        while lines := next(filter(None, map(self._send, worker.takes())), None):
            task = Task(self, worker, lines[0])
            task._renewer.start()
            try:
                yield task
            finally:
                task._renewer.stop()

    def _renew(self, lease: Lease) -> None:
        try:
            self._send(lease.renewal())
        except Error as error:
            lease.on_failure(error)
            raise
        lease.on_renewed()


def _sends(call: Callable[Concatenate[_Caller, P], Request[T]]) -> Callable[Concatenate[_Caller, P], T]:
    @functools.wraps(call)
    def method(self: _Caller, /, *args: P.args, **options: P.kwargs) -> T:
        return self._send(call(self, *args, **options))

    return method


def _reads(
    call: Callable[Concatenate[_Caller, P], Feed[T]],
) -> Callable[Concatenate[_Caller, P], Generator[T, None, None]]:
    @functools.wraps(call)
    def method(self: _Caller, /, *args: P.args, **options: P.kwargs) -> Generator[T, None, None]:
        return self._items(call(self, *args, **options))

    return method


def _works(
    call: Callable[Concatenate[_Caller, P], Worker],
) -> Callable[Concatenate[_Caller, P], Generator["Task", None, None]]:
    @functools.wraps(call)
    def method(self: _Caller, /, *args: P.args, **options: P.kwargs) -> Generator["Task", None, None]:
        return self._tasks(call(self, *args, **options))

    return method


class Client(_Caller):
    """A client of one cluster, which threads may share.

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
        self._http = httpx.Client(**self._nodes.http_options)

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
    watch = _reads(_calls.watch)

    @contextlib.contextmanager
    def lock(self, name: str, *, ttl: Duration = 10, wait: Duration | None = None) -> Iterator["Held"]:
        """Holds a lock during its block. Raises `conflict` after `wait`, and `session_expired` if it was lost."""
        held = self._acquire(name, ttl, wait)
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
                self._send(held._release)

    def _acquire(self, name: str, ttl: Duration, wait: Duration | None) -> "Held":
        for claim in claims(name, ttl, wait):
            failure = still_held(name)
            if answer := self._send(claim):
                held = Held(name, ttl, answer)
                # The answer may be old. Only a renewal shows how long the session lasts.
                try:
                    self._renew(held._lease)
                except Error as error:
                    failure = error
                else:
                    return held
        raise failure

    def close(self) -> None:
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Stream(_Caller):
    """A stream, a topic or one of its partitions, a prefix, or the whole log."""

    def __init__(self, client: Client, target: Json) -> None:
        self._nodes, self._http, self._target = client._nodes, client._http, target

    create = _sends(_calls.create)
    append = _sends(_calls.append)
    read = _reads(_calls.read)
    work = _works(_calls.work)


class Task(TaskState):
    """A record of a work queue. `with task:` acknowledges it; an exception fails it, and propagates.

    The lease is extended during that block, and until the loop asks for the next task.
    """

    def __init__(self, caller: _Caller, worker: Worker, line: Json) -> None:
        super().__init__(worker, line)
        self._caller, self._renewer = caller, _Renewer(caller, self._lease)

    def ack(self, transaction: Transaction | None = None) -> Committed | None:
        """Acknowledges the record, atomically with `transaction`. Raises `conflict` if another worker has it."""
        if transaction is None:
            self._finish(self._report("ack"))
            return None
        return self._finish(_calls.commit([*transaction._lines, self._ack_line]))

    def fail(self, error: object = "") -> None:
        """Counts a failed attempt. The record is delivered again later, or becomes a dead letter."""
        self._finish(self._failure(error))

    def release(self, delay: Duration = 0) -> None:
        """Gives the record back without counting an attempt."""
        self._finish(self._report("release", delay=duration_text(delay)))

    def _finish(self, request: Request[T]) -> T:
        result = self._caller._send(request)
        self._on_finished()
        return result

    def __enter__(self) -> Self:
        self._renewer.start()
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        try:
            if not self._is_finished:
                self._finish(self._report_of_block(error))
        except Error:
            # The block's own exception matters more, and the lease ends by itself.
            if error is None:
                raise
        finally:
            self._renewer.stop()


class Held(HeldState):
    """A lock that is held. Pass it to `append(lock=..)` or `Transaction.held` to fence writes."""


class _Renewer:
    """Renews a lease in a thread, until each `start` has had its `stop`."""

    def __init__(self, caller: _Caller, lease: Lease) -> None:
        self._caller, self._lease = caller, lease
        self._mutex, self._users, self._stopped = threading.Lock(), 0, threading.Event()

    def start(self) -> None:
        with self._mutex:
            self._users += 1
            if self._users == 1:
                self._stopped = threading.Event()
                threading.Thread(target=self._run, args=(self._stopped,), name="graven lease", daemon=True).start()

    def stop(self) -> None:
        with self._mutex:
            self._users -= 1
            if self._users == 0:
                self._stopped.set()

    def _run(self, stopped: threading.Event) -> None:
        try:
            while not stopped.wait(self._lease.seconds_until_due()) and not self._lease.has_ended:
                with contextlib.suppress(Error):
                    self._caller._renew(self._lease)
        except RuntimeError:
            if not self._caller._http.is_closed:
                raise
