"""The methods of clients and streams. Both clients wrap them."""

from collections.abc import Callable
from datetime import datetime
from typing import Any, Literal, overload

from ._client import ClientCore
from ._consumers import Consumer, PullingReader
from ._cursors import Cursor
from ._feeds import Feed
from ._manual import ManualReader
from ._readers import Reader, warn
from ._records import APPEND_KEY, Data, Headers, Record, Records, encode_records
from ._requests import Duration, Request, Start, delay_text, duration_text, parse_lines, position, segment
from ._responses import Response
from ._results import Ack, Committed, Entry, Error, Json, Listing
from ._transactions import HasFence, Transaction
from ._work import Worker

# Whether a read goes on after a gap, or the function that it tells of each one.
SkipTrimmed = bool | Callable[[Error], object]


class Caller:
    """A client or a stream. `_target` has the parameters that name the stream."""

    _core: ClientCore
    _target: Json


def target(kind: str, name: str, partition: int | None = None) -> Json:
    # Without the name, requests would go to the whole log.
    if not isinstance(name, str):
        raise TypeError(f"the name of the {kind} must be a string")
    return {kind: name, "partition": partition}


async def append(
    self: Caller,
    /,
    records: Records,
    *,
    key: Data | None = None,
    headers: Headers | None = None,
    expect: int | None = None,
    lock: HasFence | None = None,
    at: datetime | None = None,
    delay: Duration | None = None,
    idempotency_key: str | None = None,
) -> Ack:
    """Appends one record or several, exactly once and atomically for each partition. Creates a missing stream.

    With `expect`, the first record must get that offset; with `lock`, it must still be held. With `at` or `delay` the
    records are durable now, and appended at that time. With `idempotency_key`, the same call from any process is
    stored once within five minutes.
    """
    options = {
        "expect": expect,
        "lock": None if lock is None else lock.fence,
        "at": position(at),
        "in": delay_text(delay),
    }
    lines = encode_records(records, key, headers, APPEND_KEY)
    return await self._core.writer().append(self._target, options, lines, idempotency_key)


async def create(
    self: Caller, /, *, content_type: str | None = None, partitions: int | None = None, compact: bool | None = None
) -> None:
    """Creates the stream or topic, unless it exists with these settings."""
    path = f"/v1/stream/{segment(self._target.get('stream') or self._target.get('topic', ''))}"
    headers = {} if content_type is None else {"content-type": content_type}
    if partitions is not None:
        headers["stream-partitions"] = str(partitions)
    if compact is not None:
        headers["stream-compact"] = str(compact).lower()

    return await self._core.send(Request("PUT", path, {}, lambda _: None, headers=headers, writes=True))


def read(
    self: Caller,
    /,
    start: Start | None = None,
    *,
    follow: bool = False,
    after: str | None = None,
    cursor: str | None = None,
    commit: Literal["next", "manual"] | None = None,
    strict: bool = False,
    skip_trimmed: SkipTrimmed = False,
) -> Reader[Record]:
    """Iterates over the records from `start` on, or over those after the record whose `position` is `after`.

    With `follow` it waits for new records; in one stream or partition, until that is closed. It resumes at another node
    without a gap or a duplicate, and raises `trimmed` if it would skip records. In a topic or a prefix, a number is a
    `log_offset`.

    With `cursor` it resumes at that cursor, and `start` applies to a new one. `commit` must then say when the cursor
    moves. With "manual", only the iterator's `commit` moves it. With "next", a record is done once the next one is
    pulled, so anything that pulls ahead, such as `list` or a thread pool's `map`, loses records in a crash. Most
    programs want `consume` instead.

    It raises `conflict` if compaction removes an unread tombstone during the read, or has removed one after the offset,
    position or cursor at which the read resumes. With `strict`, the same holds for a start at a time or at -N.

    With `skip_trimmed`, the read goes on after trimmed records and removed tombstones, and warns of each such gap. If
    `skip_trimmed` is a function, it is called with the error instead, before the next record is delivered.
    """
    feed = _feed(self, start, after, skip_trimmed, follow=follow, strict=strict)
    if cursor is None:
        if commit is not None:
            raise Error("usage", "`commit` needs a `cursor`")
        feed.trims.request_earlier_in(feed.query)
        return Reader(self._core, feed, _reporter(skip_trimmed))

    if after is not None:
        raise Error("usage", "`cursor` and `after` exclude each other")
    if commit not in ("next", "manual"):
        raise Error(
            "usage",
            "a read with `cursor` must say when a record is done: use `consume(cursor, handler)`, "
            'or add commit="manual" and call `commit(record)`, '
            'or add commit="next" if the loop finishes each record before it pulls the next',
        )
    reader = PullingReader if commit == "next" else ManualReader
    return reader(self._core, feed, _reporter(skip_trimmed), Cursor(self._target, cursor))


@overload
async def consume(
    self: Caller,
    /,
    cursor: str,
    handler: Callable[[Record], object],
    *,
    batch: None = None,
    start: Start | None = None,
    skip_trimmed: SkipTrimmed = False,
    follow: bool = True,
) -> None: ...


@overload
async def consume(
    self: Caller,
    /,
    cursor: str,
    handler: Callable[[list[Record]], object],
    *,
    batch: int,
    start: Start | None = None,
    skip_trimmed: SkipTrimmed = False,
    follow: bool = True,
) -> None: ...


async def consume(
    self: Caller,
    /,
    cursor: str,
    handler: Callable[[Any], object],
    *,
    batch: int | None = None,
    start: Start | None = None,
    skip_trimmed: SkipTrimmed = False,
    follow: bool = True,
) -> None:
    """Calls `handler` for each record after `cursor`, at least once. `AsyncClient` awaits the handler's result.

    The cursor moves past a record after its handler has returned, at most four times a second and at the end. An
    exception of the handler, an interrupt or a cancellation ends the call, and the unfinished record comes again.
    Outages are waited out, once the call has reached the cluster within the client's timeout.

    With `batch`, the handler gets lists of up to that many records. `start` applies to a new cursor, and `skip_trimmed`
    is as for `read`. The call returns when the stream is closed; without `follow`, after the existing records.
    """
    if not callable(handler):
        raise TypeError("the handler of `consume` must be a function")
    if batch is not None and (type(batch) is not int or batch < 1):
        raise Error("usage", f"batch is {batch!r}, it must be a positive integer")

    feed = _feed(self, start, None, skip_trimmed, follow=follow, strict=False)
    await Consumer(self._core, feed, _reporter(skip_trimmed), Cursor(self._target, cursor)).run(handler, batch)


def work(
    self: Caller,
    /,
    cursor: str,
    *,
    ordered: bool = False,
    lease: Duration = 60,
    attempts: int | None = None,
    retry: Duration | None = None,
    start: Start | None = None,
    wait: Duration | None = None,
    batch: int = 1,
) -> Worker:
    """Iterates over tasks. All workers with the same `cursor` share the records.

    With `ordered`, a partition gives out a record only when its earlier ones are finished. With `wait`, the iteration
    ends when no task has arrived for that long. `start` applies to a new cursor. A task has up to `batch` records.
    """
    terms = {"ordered": ordered or None, "attempts": attempts, "retry": duration_text(retry), "from": position(start)}
    return Worker(self._core, self._target, cursor, {**terms, "max": batch}, lease, wait)


async def transact(self: Caller, /, transaction: Transaction, *, idempotency_key: str | None = None) -> Committed:
    """Commits a transaction, exactly once."""
    return await self._core.writer().commit(transaction._lines, idempotency_key)


async def put(self: Caller, /, key: str, value: Data, *, if_revision: int | None = None) -> Committed:
    """Sets a key, exactly once. With `if_revision` it must be at that revision; 0 if it must not exist."""
    return await transact(self, Transaction().put(key, value, if_revision=if_revision))


async def delete(self: Caller, /, key: str, *, if_revision: int | None = None) -> Committed:
    """Deletes a key if it exists. With `if_revision` it must be at that revision."""
    return await transact(self, Transaction().delete(key, if_revision=if_revision))


async def get(self: Caller, /, key: str) -> Entry | None:
    """Reads a key; None if it does not exist."""

    def parse(response: Response) -> Entry | None:
        return Entry(key, response.content, _revision(response)) if response.is_success else None

    return await self._core.send(Request("GET", f"/v1/keys/{segment(key)}", {}, parse, tolerates="not_found"))


async def keys(self: Caller, /, prefix: str = "") -> Listing:
    """Lists the keys that begin with `prefix`."""

    def parse(response: Response) -> Listing:
        return Listing([Entry._parse(line) for line in parse_lines(response)], _revision(response))

    return await self._core.send(Request("GET", "/v1/keys", {"prefix": prefix}, parse, is_read=True))


def watch(self: Caller, /, prefix: str, after: int) -> Reader[Entry]:
    """Iterates over the changes after the revision `after`, such as that of `keys`, of the keys with `prefix`."""
    return Reader(
        self._core, Feed(self._core.nodes, f"/v1/keys/{prefix and segment(prefix)}", {"watch": after}, Entry._parse)
    )


def _feed(
    stream: Caller, start: Start | None, after: str | None, skip_trimmed: SkipTrimmed, *, follow: bool, strict: bool
) -> Feed[Record]:
    query = {**stream._target, "from": position(start), "after": after, "live": "sse" if follow else None}
    if skip_trimmed:
        query["skip_trimmed"] = "true"
    return Feed(stream._core.nodes, "/v1/log", query, Record, strict=strict)


def _reporter(skip_trimmed: SkipTrimmed) -> Callable[[Error], object]:
    return skip_trimmed if callable(skip_trimmed) else warn


def _revision(response: Response) -> int:
    return int(response.headers["graven-revision"])
