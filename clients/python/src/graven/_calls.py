"""The methods of clients and streams, as functions that describe their requests. Both clients wrap them."""

from datetime import UTC, datetime

import httpx

from ._feeds import Feed
from ._leases import Worker
from ._records import Data, Headers, Record, Records, encode_records
from ._requests import Duration, Nodes, Request, duration_text, parse_lines, segment, write_request
from ._results import Ack, Committed, Entry, Json, Listing
from ._transactions import HasFence, Transaction

# "start", "end", an offset, -N for the last N records, or a time.
Start = int | str | datetime


class Caller:
    """A client or a stream. `_target` has the parameters that name the stream."""

    _nodes: Nodes
    _target: Json


def target(kind: str, name: str, partition: int | None = None) -> Json:
    # Without the name, requests would go to the whole log.
    if not isinstance(name, str):
        raise TypeError(f"the name of the {kind} must be a string")
    return {kind: name, "partition": partition}


def append(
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
) -> Request[Ack]:
    """Appends one record or several, exactly once and atomically for each partition. Creates a missing stream.

    With `expect`, the first record must get that offset; with `lock`, it must still be held. With `at` or `delay` the
    records are durable now, and appended at that time.
    """
    query = {**self._target, "format": "json", "expect": expect, "lock": None if lock is None else lock.fence}
    query |= {"at": _position(at), "in": duration_text(delay)}
    request = write_request("/v1/log", query, encode_records(records, key, headers), Ack._parse)
    request.conditions = [] if expect is None else [{"expect": expect}]
    return request


def create(self: Caller, /, *, content_type: str | None = None) -> Request[None]:
    """Creates the stream with one partition, unless it exists with that type."""
    path = f"/v1/stream/{segment(self._target.get('stream') or self._target.get('topic', ''))}"
    headers = {} if content_type is None else {"content-type": content_type}
    return Request("PUT", path, {}, lambda _: None, headers=headers, writes=True)


def read(
    self: Caller, /, start: Start | None = None, *, follow: bool = False, after: str | None = None
) -> Feed[Record]:
    """Iterates over the records from `start` on, or over those after the record with the id `after`.

    With `follow` it waits for new records; in one stream or partition, until that is closed. It resumes at another node
    without a gap or a duplicate, and raises `trimmed` if it would skip records. In a topic or a prefix, a number is a
    `log_offset`.
    """
    query = {**self._target, "from": _position(start), "after": after, "live": "sse" if follow else None}
    return Feed(self._nodes, "/v1/log", query, Record)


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
) -> Worker:
    """Iterates over tasks. All workers with the same `cursor` share the records.

    With `ordered`, a partition gives out a record only when its earlier ones are finished. With `wait`, the iteration
    ends when no task has arrived for that long. `start` applies to a new cursor.
    """
    terms = {"ordered": ordered or None, "attempts": attempts, "retry": duration_text(retry), "from": _position(start)}
    return Worker(self._target, cursor, terms, lease, wait)


def transact(self: Caller, /, transaction: Transaction) -> Request[Committed]:
    """Commits a transaction, exactly once."""
    return commit(transaction._lines)


def put(self: Caller, /, key: str, value: Data, *, if_revision: int | None = None) -> Request[Committed]:
    """Sets a key, exactly once. With `if_revision` it must be at that revision; 0 if it must not exist."""
    return transact(self, Transaction().put(key, value, if_revision=if_revision))


def delete(self: Caller, /, key: str, *, if_revision: int | None = None) -> Request[Committed]:
    """Deletes a key if it exists. With `if_revision` it must be at that revision."""
    return transact(self, Transaction().delete(key, if_revision=if_revision))


def get(self: Caller, /, key: str) -> Request[Entry | None]:
    """Reads a key; None if it does not exist."""

    def parse(response: httpx.Response) -> Entry | None:
        return Entry(key, response.content, _revision(response)) if response.is_success else None

    return Request("GET", f"/v1/keys/{segment(key)}", {}, parse, tolerates="not_found")


def keys(self: Caller, /, prefix: str = "") -> Request[Listing]:
    """Lists the keys that begin with `prefix`."""

    def parse(response: httpx.Response) -> Listing:
        return Listing([Entry._parse(line) for line in parse_lines(response)], _revision(response))

    return Request("GET", "/v1/keys", {"prefix": prefix}, parse)


def watch(self: Caller, /, prefix: str, after: int) -> Feed[Entry]:
    """Iterates over the changes after the revision `after`, such as that of `keys`, of the keys with `prefix`."""
    return Feed(self._nodes, f"/v1/keys/{prefix and segment(prefix)}", {"watch": after}, Entry._parse)


def commit(lines: list[Json]) -> Request[Committed]:
    request = write_request("/v1/transactions", {}, lines, Committed._parse)
    request.conditions = list(lines)
    return request


def _revision(response: httpx.Response) -> int:
    return int(response.headers["graven-revision"])


def _position(start: Start | None) -> int | str | None:
    # A datetime without a time zone is local time.
    return f"@{start.astimezone(UTC).isoformat()}" if isinstance(start, datetime) else start
