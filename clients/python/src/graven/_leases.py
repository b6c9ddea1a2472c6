"""Tasks and locks: the requests that take, renew and end their leases. No I/O."""

import itertools
import math
import time
import uuid
from collections.abc import Iterator

import httpx

from ._records import Record
from ._requests import ATTEMPT_S, PAUSE_MAX_S, Duration, Request, duration_text, parse_lines, seconds, segment
from ._results import Error, Json

# The longest wait of one take. A node that hangs is noticed after it.
TAKE_WAIT_S = 10.0
# The longest wait of one request for a lock. The next request joins the end of the lock's queue.
LOCK_WAIT_S = 60.0


class Lease:
    """A hold or a session, as far as its owner knows."""

    def __init__(self, duration: Duration, method: str, path: str, query: Json, body: bytes = b"") -> None:
        self._duration_s = seconds(duration)
        # A node that hangs must leave enough of the lease for the other nodes.
        attempt_s = min(ATTEMPT_S, self._duration_s / 4)
        self._renewal = Request(method, path, query, lambda _: None, body, attempt_s=attempt_s)
        self._renewal.timeout_s = self._duration_s
        self._renewed = self._sent = time.monotonic()
        self._due = self._renewed + self._duration_s / 3
        self.has_ended = False

    @property
    def is_lost(self) -> bool:
        return self.has_ended or time.monotonic() > self._renewed + self._duration_s

    def seconds_until_due(self) -> float:
        return max(self._due - time.monotonic(), 0)

    def renewal(self) -> Request[None]:
        """The request that renews the lease. Report its result to `on_renewed` or `on_failure`."""
        self._sent = time.monotonic()
        return self._renewal

    def on_renewed(self) -> None:
        self._renewed, self._due = self._sent, self._sent + self._duration_s / 3

    def on_failure(self, error: Error) -> None:
        self.has_ended |= error.code in ("conflict", "session_expired", "not_found")
        self._due = time.monotonic() + min(PAUSE_MAX_S, self._duration_s / 10)


class Worker:
    """The takes of one worker. Each has a number, so that a repeated one returns the same record."""

    def __init__(self, target: Json, cursor: str, terms: Json, lease: Duration, wait: Duration | None) -> None:
        self.target, self.cursor, self.lease = target, cursor, lease
        self.path = f"/v1/work/{segment(cursor)}"
        self._terms = {**target, **terms, "lease": duration_text(lease), "worker": uuid.uuid4().hex}
        self._wait, self._numbers = wait, itertools.count(1)

    def takes(self) -> Iterator[Request[list[Json]]]:
        """Yields the takes that wait for one record."""
        for wait_s in _waits(self._wait, TAKE_WAIT_S):
            query = {**self._terms, "take": next(self._numbers)}
            yield Request("POST", self.path, query, parse_lines, writes=True, wait_s=wait_s)


class TaskState(Record):
    """A record that a worker holds."""

    def __init__(self, worker: Worker, line: Json) -> None:
        super().__init__(line)
        # Counts from 1.
        self.attempt: int = line["attempt"]
        self._path, self._offsets = worker.path, f"[{self.offset}]".encode()
        self._query = {**worker.target, "partition": self.partition, "hold": line["hold"]}
        name = worker.target.get("stream") or worker.target["topic"]
        stream = f"{name}/{self.partition}" if self.partition else name
        self._ack_line = {"cursor": worker.cursor, "stream": stream, "hold": line["hold"], "ack": [self.offset]}
        query = {**self._query, "lease": duration_text(worker.lease)}
        self._lease = Lease(worker.lease, "POST", f"{self._path}/extend", query, self._offsets)
        self._is_finished = False

    @property
    def lost(self) -> bool:
        """Whether the lease has ended, so that another worker may have the record."""
        return not self._is_finished and self._lease.is_lost

    def _report(self, action: str, **query: str | None) -> Request[None]:
        path = f"{self._path}/{action}"
        return Request("POST", path, {**self._query, **query}, lambda _: None, self._offsets, writes=True)

    def _failure(self, error: object) -> Request[None]:
        text = f"{type(error).__name__}: {error}" if isinstance(error, BaseException) else str(error)
        # The cluster keeps 200 bytes.
        return self._report("fail", error=text[:200].encode(errors="replace").decode())

    def _report_of_block(self, error: BaseException | None) -> Request[None]:
        """An interrupt or a cancellation is not the record's fault, so it counts no attempt."""
        if error is None:
            return self._report("ack")
        return self._failure(error) if isinstance(error, Exception) else self._report("release")

    def _on_finished(self) -> None:
        self._is_finished = self._lease.has_ended = True


class HeldState:
    """A lock that is held."""

    def __init__(self, name: str, ttl: Duration, answer: Json) -> None:
        self.name = name
        # A fencing token: it rises with each hold.
        self.fence: int = answer["fence"]
        path = f"/v1/sessions/{answer['session']}"
        self._lease = Lease(ttl, "PUT", path, {})
        self._release = Request("DELETE", path, {}, lambda _: None, timeout_s=seconds(ttl))

    @property
    def lost(self) -> bool:
        """Whether the session may have ended, so that another caller may have the lock."""
        return self._lease.is_lost

    def _loss(self) -> Error:
        return Error("session_expired", f"the lock {self.name!r} was lost before its block ended", "unknown")


def claims(name: str, ttl: Duration, wait: Duration | None) -> Iterator[Request[Json | None]]:
    """Yields the requests that wait for a lock. The result of one is None if the lock stayed held."""

    def parse(response: httpx.Response) -> Json | None:
        return response.json() if response.is_success else None

    for wait_s in _waits(wait, LOCK_WAIT_S):
        query = {"ttl": duration_text(ttl)}
        yield Request("POST", f"/v1/locks/{segment(name)}", query, parse, tolerates="conflict", wait_s=wait_s)


def still_held(name: str) -> Error:
    return Error("conflict", f"the lock {name!r} is held by another caller")


def _waits(total: Duration | None, most_s: float) -> Iterator[float]:
    """Divides a wait into at least one part. None stands for no limit."""
    end = time.monotonic() + (math.inf if total is None else seconds(total))
    while True:
        yield max(min(end - time.monotonic(), most_s), 0)
        if time.monotonic() >= end:
            return
