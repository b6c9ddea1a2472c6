"""A cursor in the cluster, and the base of the readers that resume at one.

Each move names the offset at which it expects the cursor, so a second reader causes `conflict`.
"""

import asyncio
import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

from ._admission import IN_FLIGHT_MAX
from ._client import ClientCore
from ._feeds import Feed
from ._readers import Reader
from ._records import Record
from ._requests import PAUSE_S, Request, T, segment
from ._responses import Response
from ._results import Committed, Error, Json
from ._runtime import Action, Promise
from ._transactions import Transaction, partition_name
from ._transport import Transport
from ._writer import Writer

# The partitions that are stored at once. This leaves room for the client's other calls.
STORING_MAX = IN_FLIGHT_MAX // 2


class Progress(NamedTuple):
    """The offset of a partition's next record, and the id of the record before it, unless that was skipped."""

    offset: int
    record_id: str | None = None

    @staticmethod
    def after(passed: "Record | Progress") -> "Progress":
        return Progress(passed.offset + 1, passed.id) if isinstance(passed, Record) else passed


ProgressByPartition = dict[int, Progress]


class Cursor:
    def __init__(self, target: Json, name: str) -> None:
        if not isinstance(name, str):
            raise TypeError("the name of the cursor must be a string")
        if "stream" not in target and "topic" not in target:
            raise Error("usage", "a prefix or the log has no cursor; use `client.stream(..)` or `client.topic(..)`")

        self.path = f"/v1/cursors/{segment(name)}"
        # The time of the latest confirmed move.
        self.moved_at = 0.0
        # The result of the latest call of `in_turn`.
        self.last_turn: Promise[Any] | None = None
        self._name = name
        self._target = target
        self._stream_id: str | None = None
        # By partition: the moves without an answer so far, and the confirmed offsets. A partition that has no cursor
        # yet is not in `_stored`.
        self._sent: ProgressByPartition = {}
        self._stored: dict[int, int] = {}
        self._mutex = threading.Lock()

    async def open(self, transport: Transport, start: Json) -> list[int]:
        """Creates the cursor where it is missing, and returns its offsets."""

        def parse(response: Response) -> list[int | None]:
            # With the id, a later stream of this name refuses the moves.
            self._stream_id = response.headers.get("graven-stream-id")
            return list(response.json()["offsets"])

        found = await transport.send(Request("POST", self.path, {**self._target, **start}, parse, is_read=True))
        numbered = enumerate(found, self._target.get("partition") or 0)
        self._stored = {partition: offset for partition, offset in numbered if offset is not None}
        return [offset or 0 for offset in found]

    async def check_movable(self, transport: Transport) -> None:
        """Raises `forbidden` if workers use the cursor. Otherwise only its first move would tell."""
        if not await self._may_be_queue(transport):
            return

        # Workers may use only other partitions, so a move that changes nothing decides.
        for partition, offset in self._stored.items():
            try:
                await self._put(transport, partition, offset)
            except Error as error:
                if error.code == "forbidden" or error.is_temporary:
                    raise

    def has_passed(self, record: Record) -> bool:
        return self._stored.get(record.partition or 0, 0) > record.offset

    async def in_turn(self, transport: Transport, action: Action[T]) -> T:
        """Runs `action` after those of earlier calls. It runs in a job, so a cancelled caller does not interrupt it."""

        async def run() -> T:
            # The earlier action may belong to another event loop, so this one polls.
            while earlier and not earlier.is_done:
                await transport.runtime.sleep(PAUSE_S)
            try:
                return await action()
            except asyncio.CancelledError:
                raise Error("unavailable", "the client has stopped during the commit", "unknown") from None

        with self._mutex:
            earlier = self.last_turn
            job = transport.runtime.spawn(run)
            self.last_turn = job.promise

        await job.promise.wait()
        return job.promise.result()

    async def store(self, transport: Transport, targets: ProgressByPartition) -> None:
        """Moves the cursor forward to `targets`, with a request for each partition."""
        pending = self._behind(targets)

        async def store_pending() -> None:
            while True:
                try:
                    partition = pending.pop()
                except IndexError:
                    return

                try:
                    await self._store_partition(transport, partition, targets[partition])
                except Error:
                    # During exit the jobs may run in turn, and each would wait for its own timeout.
                    pending.clear()
                    raise

        jobs = [transport.runtime.spawn(store_pending) for _ in range(min(len(pending), STORING_MAX))]
        for job in jobs:
            await job.promise.wait()
        for job in jobs:
            job.promise.result()

    async def store_with(
        self, writer: Writer, targets: ProgressByPartition, last: Record, transaction: Transaction
    ) -> Committed:
        """Moves the cursor to `targets`, which end after the record `last`, atomically with `transaction`."""
        await self.store(writer.transport, self._sent.copy())
        if self.has_passed(last):
            raise Error("conflict", f"the record {last.id} is already committed, so its transaction is refused")
        await self._check_history(writer.transport, last)

        offsets = {partition: targets[partition].offset for partition in self._behind(targets)}
        moves = Transaction()
        for partition, offset in offsets.items():
            moves.advance(self._stream_name(partition), self._name, offset, expect=self._stored.get(partition, 0))

        committed = await writer.commit([*transaction._lines, *moves._lines])
        self._stored.update(offsets)
        return committed

    def _stream_name(self, partition: int) -> str:
        return partition_name(self._target.get("stream") or self._target["topic"], partition)

    def _behind(self, targets: ProgressByPartition) -> list[int]:
        return [number for number, progress in targets.items() if progress.offset > self._stored.get(number, 0)]

    async def _may_be_queue(self, transport: Transport) -> bool:
        """Asks about all partitions in one request. True also if the node refuses to tell."""
        path = f"/v1/groups/{segment(self._name)}"
        query = {"topic": self._stream_name(self._target.get("partition") or 0)}
        request = Request("GET", path, query, lambda group: bool(group.json()["kind"] == "queue"), is_read=True)
        try:
            return await transport.send(request)
        except Error as error:
            if error.is_temporary:
                raise
            return True

    async def _check_history(self, transport: Transport, last: Record) -> None:
        """Raises if a drop or a restore has lost the record. A transaction names its streams without their ids."""
        query = {**self._target, "after": last.position, "count": 0, "strict": False, "skip_trimmed": True}
        await transport.send(Request("GET", "/v1/log", query, lambda _: None, is_read=True))

    async def _store_partition(self, transport: Transport, partition: int, progress: Progress) -> None:
        if partition not in self._stored:
            await self._create(transport, partition)
        while self._stored[partition] < progress.offset:
            await self._advance(transport, partition, self._sent.setdefault(partition, progress))

    async def _create(self, transport: Transport, partition: int) -> None:
        """Creates the cursor in a partition that was added to the topic."""
        query = {**self._target, "stream_id": self._stream_id, "partition": partition, "from": 0}
        found = await transport.send(Request("POST", self.path, query, lambda response: response.json()["offsets"]))
        self._stored[partition] = found[0]

    async def _advance(self, transport: Transport, partition: int, progress: Progress) -> None:
        try:
            # With the id, the cursor does not pass other records if a restore has lost the handled ones.
            await self._put(transport, partition, progress.record_id or progress.offset)
        except Error as error:
            # Nodes of 0.1.8 take only an offset.
            if error.code != "usage" or not progress.record_id:
                raise
            await self._put(transport, partition, progress.offset)
        self._stored[partition] = self._sent.pop(partition).offset
        self.moved_at = time.monotonic()

    async def _put(self, transport: Transport, partition: int, offset_or_id: int | str) -> None:
        query = {**self._target, "stream_id": self._stream_id, "expect": self._stored[partition]}
        if "topic" in query:
            query["partition"] = partition
        await transport.send(Request("PUT", self.path, query, lambda _: None, str(offset_or_id).encode(), writes=True))


class CursorReader(Reader[Record]):
    """A reader that begins at a cursor. Its subclasses decide when the cursor moves."""

    def __init__(self, core: ClientCore, feed: Feed[Record], report: Callable[[Error], object], cursor: Cursor) -> None:
        super().__init__(core, feed, report)
        self._cursor = cursor
        self._is_open = False

    @abstractmethod
    def _on_passed(self, partition: int, passed: Record | Progress) -> None:
        """Notes that the read has passed a record, or the trimmed records before an offset."""

    def _on_skipped(self, skipped: Error) -> None:
        super()._on_skipped(skipped)
        if skipped.code == "trimmed":
            partition = skipped.details.get("partition") or self._feed.query.get("partition") or 0
            self._on_passed(partition, Progress(skipped.details["to"]))

    async def _fetch(self, transport: Transport) -> None:
        if not self._is_open:
            await self._open(transport)
        await super()._fetch(transport)

    async def _open(self, transport: Transport) -> None:
        # An earlier loop of this client may not have stored its progress yet.
        earlier = [cleanup for cleanup in list(transport.cleanups) if cleanup.subject == self._cursor.path]
        await transport.run_cleanups(earlier)

        query = self._feed.query
        try:
            offsets = await self._cursor.open(transport, {"from": query["from"]})
        except Error as error:
            if error.code != "trimmed" or not self._feed.skips_trimmed:
                raise
            offsets = await self._cursor.open(transport, {"from": query["from"], "skip_trimmed": True})
            self._report(error)
        await self._cursor.check_movable(transport)

        if "topic" in query and query["partition"] is None:
            query.update({"from": None, "offsets": ",".join(map(str, offsets))})
            self._feed.tombstones.leave_start_to_node()
        else:
            query["from"] = offsets[0]
        self._is_open = True
