"""The queue of writes. Background jobs send them, and merge appends that wait for the same target.

Callers take no lock and own no session, so a signal or a cancellation may interrupt them anywhere.
"""

import copy
import itertools
import re
import threading
import time
from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass

from ._records import encode_line
from ._requests import Request
from ._responses import Response
from ._results import Ack, Committed, Error, Json, Offsets
from ._runtime import Promise
from ._sessions import SESSION_BYTES_MAX, Sessions, Stored, too_late
from ._setup import fails_every_request
from ._transport import Transport

# The requests in flight, and so the sessions, of one client.
REQUESTS_MAX = 16
# The client remembers the partition counts of at most this many topics.
TOPICS_MAX = 4096
# A merged request stays small, because its time limit grows with its size.
MERGED_BYTES_MAX = SESSION_BYTES_MAX // 2


@dataclass(eq=False, slots=True)
class _Write:
    path: str
    query: Json
    body: bytes
    line_count: int
    idempotency_key: str | None
    deadline: float
    result: Promise[Ack | Committed]
    # Writes of one lane are merged, and have one request in flight.
    lane: Hashable
    conditions: Sequence[bytes] = ()
    is_wanted: bool = True


class Writer:
    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._sessions = Sessions(transport)
        self._inbox: deque[_Write] = deque()
        self._mutex = threading.Lock()
        self._waiting: dict[Hashable, deque[_Write]] = {}
        self._busy: set[Hashable] = set()
        self._partition_counts: dict[str, int] = {}

    async def append(self, target: Json, options: Json, lines: list[bytes], idempotency_key: str | None) -> Ack:
        options = {name: value for name, value in options.items() if value is not None}
        write = self._prepare("/v1/log", {**target, **options, "format": "json"}, lines, idempotency_key)
        if "expect" in options:
            write.conditions = [encode_line(options)]

        if lines and not options and idempotency_key is None:
            write.lane = tuple(target.items())

        ack = await self._submit(write)
        assert isinstance(ack, Ack)
        return ack

    async def commit(self, lines: list[bytes], idempotency_key: str | None = None) -> Committed:
        write = self._prepare("/v1/transactions", {}, lines, idempotency_key)
        write.conditions = list(lines)

        committed = await self._submit(write)
        assert isinstance(committed, Committed)
        return committed

    def _prepare(self, path: str, query: Json, lines: list[bytes], key: str | None) -> _Write:
        if key is not None and not re.fullmatch(r"[!-~]([ -~]{0,126}[!-~])?", key):
            raise Error("usage", "an idempotency key has 1 to 128 printable ASCII characters, and no space at an end")

        body = b"\n".join(lines)
        deadline = time.monotonic() + self.transport.nodes.timeout_s
        return _Write(path, query, body, len(lines), key, deadline, self.transport.runtime.promise(), object())

    async def _submit(self, write: _Write) -> Ack | Committed:
        try:
            self._inbox.append(write)
            # A job looks at the inbox after it has freed its lane.
            if write.lane not in self._busy and len(self._busy) < REQUESTS_MAX:
                self.transport.runtime.spawn(self._drain)
            await write.result.wait()
        finally:
            write.is_wanted = False
        return write.result.result()

    async def _drain(self) -> None:
        while batch := self._next_batch():
            try:
                for part in self._parts_of(batch):
                    await self._store(part)
                # Lets the callers queue their next appends.
                await self.transport.runtime.sleep(0)
            except BaseException as cause:
                _fail(batch, Error("unavailable", f"the client has stopped during the write: {cause!r}", "unknown"))
                self._fail_waiting()
                raise
            finally:
                self._busy.discard(batch[0].lane)

    def _next_batch(self) -> list[_Write]:
        """Takes the writes of the lane that has waited longest, and marks that lane as busy."""
        with self._mutex:
            self._sort_inbox()
            lane = next((lane for lane in self._waiting if lane not in self._busy), None)
            if lane is None or len(self._busy) >= REQUESTS_MAX:
                return []

            queue = self._waiting.pop(lane)
            batch = [queue.popleft()]
            size = len(batch[0].body)
            while queue and (size := size + 1 + len(queue[0].body)) <= MERGED_BYTES_MAX:
                batch.append(queue.popleft())

            if queue:
                self._waiting[lane] = queue
            self._busy.add(lane)
            return batch

    def _parts_of(self, batch: list[_Write]) -> list[list[_Write]]:
        """The first append to a topic goes alone, to learn the partition count.

        Without that count, the answer to a retry could not be divided among merged appends.
        """
        topic = _whole_topic(batch[0].query)
        return [batch] if topic is None or topic in self._partition_counts else [batch[:1], batch[1:]]

    def _sort_inbox(self) -> None:
        while self._inbox:
            write = self._inbox.popleft()
            if write.lane not in self._waiting:
                self._waiting[write.lane] = deque()
            self._waiting[write.lane].append(write)

    def _fail_waiting(self) -> None:
        with self._mutex:
            self._sort_inbox()
            while self._waiting:
                _fail(self._waiting.popitem()[1], Error("unavailable", "the client has stopped before the write"))

    async def _store(self, batch: list[_Write]) -> None:
        now = time.monotonic()
        _fail([write for write in batch if write.deadline <= now], too_late())
        batch = [write for write in batch if write.is_wanted and not write.result.is_done]
        if not batch:
            return

        try:
            results = await self._send(batch)
        except Error as error:
            if len(batch) == 1 or error.outcome == "unknown" or error.is_temporary or fails_every_request(error):
                _fail(batch, error)
                return
            # One caller's bad record must not fail the others.
            await self._store(batch[: len(batch) // 2])
            await self._store(batch[len(batch) // 2 :])
        else:
            for write, result in zip(batch, results, strict=True):
                write.result.resolve(result)

    async def _send(self, batch: list[_Write]) -> Sequence[Ack | Committed]:
        last = batch[-1]
        request = Request(
            "POST",
            last.path,
            last.query,
            _parse_answer,
            body=b"\n".join(write.body for write in batch),
            headers={"content-type": "application/x-ndjson"},
            writes=True,
            conditions=last.conditions,
            is_wanted=lambda: any(write.is_wanted for write in batch),
        )
        topic = _whole_topic(last.query)
        count_before = self._partition_counts.get(topic or "")

        stored = None if last.idempotency_key else await self._sessions.send(request, last.deadline)
        if not stored:
            if topic is not None and len(batch) > 1:
                raise Error("usage", "without a session, appends to a topic must be sent one by one")
            stored = Stored(await self._sessions.send_with_key(request, last.deadline, last.idempotency_key), True)

        answer = stored.answer
        if topic is not None and "partition_count" in answer:
            if len(self._partition_counts) >= TOPICS_MAX:
                self._partition_counts.clear()
            self._partition_counts[topic] = answer["partition_count"]

        if len(batch) == 1:
            return [Ack._parse(answer) if last.path == "/v1/log" else Committed._parse(answer)]
        if "repeated" in answer or (stored.may_be_repeated and answer.get("partition_count") != count_before):
            # The records are stored, but the answer does not tell whose are where.
            return [Ack._parse({}) for _ in batch]
        return _split(answer, [write.line_count for write in batch])


def _split(answer: Json, counts: list[int]) -> list[Ack]:
    """Divides the answer to a merged append among calls with `counts` records."""
    if "partitions" not in answer:
        bounds = itertools.accumulate(counts, initial=answer["first"])
        return [Ack(first, end - 1, {}, 0) for first, end in itertools.pairwise(bounds)]

    offsets = {part["partition"]: itertools.count(part["first"]) for part in answer["partitions"]}
    placements = iter(answer.get("placements") or itertools.repeat(answer["partition"]))
    acks = []
    for count in counts:
        ranges: dict[int, Offsets] = {}
        for partition in itertools.islice(placements, count):
            offset = next(offsets[partition])
            ranges[partition] = Offsets(ranges[partition].first if partition in ranges else offset, offset)
        first, last = ranges[partition] if len(ranges) == 1 else (None, None)
        acks.append(Ack(first, last, ranges, 0))
    return acks


def _parse_answer(response: Response) -> Json:
    answer = dict(response.json())
    if answer.keys().isdisjoint(["first", "partitions", "scheduled", "streams", "repeated"]):
        raise ValueError("the answer confirms no write")
    return answer


def _whole_topic(target: Json) -> str | None:
    return target.get("topic") if target.get("partition") is None else None


def _fail(writes: Sequence[_Write], error: Error) -> None:
    for write in writes:
        write.result.resolve(copy.copy(error))
