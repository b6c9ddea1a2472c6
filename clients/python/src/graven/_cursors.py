"""A reader that resumes at a cursor, and advances it. Each record is delivered at least once."""

import functools
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from ._admission import IN_FLIGHT_MAX
from ._client import ClientCore
from ._feeds import Feed
from ._readers import BUSY_MAX_S, Reader
from ._records import Record
from ._requests import PAUSE_S, Request, segment
from ._responses import Response
from ._results import Error, Json
from ._transport import Cleanup, Transport

# Progress is stored after this delay, so that many records share one request.
COMMIT_S = 1.0
# The partitions that are stored at once. This leaves room for the client's other calls.
STORING_MAX = IN_FLIGHT_MAX // 2


class Progress(NamedTuple):
    """The offset of a partition's next record, and the id of the record before it, unless that was skipped."""

    offset: int
    record_id: str | None = None


class CursorReader(Reader[Record]):
    def __init__(
        self, core: ClientCore, feed: Feed[Record], report: Callable[[Error], object], target: Json, cursor: str
    ) -> None:
        super().__init__(core, feed, report)
        self._target = target
        self._path = f"/v1/cursors/{segment(cursor)}"
        self._is_open = False
        self._delivered: Record | None = None
        self._delivered_at = 0.0
        # Progress by partition: handled by the caller, sent without an answer so far, and confirmed. A partition that
        # has no cursor yet is not in `_stored`.
        self._handled: dict[int, Progress] = {}
        self._sent: dict[int, Progress] = {}
        self._stored: dict[int, int] = {}
        self._stored_at = 0.0
        self._committing = threading.Lock()
        self._cleanup: Cleanup | None = None
        # The transport with a commit that is scheduled and has not begun.
        self._scheduled_on: Transport | None = None

    async def next(self) -> Record | None:
        if self._is_closed:
            return None

        self._check_process()
        if self._delivered:
            self._on_handled(self._delivered)
            self._delivered = None
            # If each record blocks the event loop for long, a commit in the background would take many seconds.
            is_slow = time.monotonic() - self._delivered_at > BUSY_MAX_S
            if is_slow and self._cleanup and self._cleanup.is_overdue:
                await self._cleanup.finish()

        self._delivered = await super().next()
        self._delivered_at = time.monotonic()
        if not self._delivered:
            await self._commit_shielded(self._core.transport())
        return self._delivered

    def leave_loop(self) -> None:
        if self._cleanup:
            self._finalize(self._cleanup.finish)

    async def close(self) -> None:
        await super().close()
        if self._cleanup and not self._is_inherited():
            await self._cleanup.finish()

    async def _fetch(self, transport: Transport) -> None:
        if not self._is_open:
            await self._open(transport)
        await super()._fetch(transport)

    async def _open(self, transport: Transport) -> None:
        # An earlier loop of this client may not have stored its progress yet.
        await transport.finish(cleanup for cleanup in list(transport.cleanups) if cleanup.subject == self._path)

        query = {**self._target, "from": self._feed.query["from"]}
        try:
            found = await self._create_at(transport, query)
        except Error as error:
            if error.code != "trimmed" or not self._feed.skips_trimmed:
                raise
            found = await self._create_at(transport, {**query, "skip_trimmed": "true"})
            self._report(error)

        offsets = [offset or 0 for offset in found]
        if "topic" in query and query["partition"] is None:
            self._feed.query.update({"from": None, "offsets": ",".join(map(str, offsets))})
            self._feed.tombstones.leave_start_to_node()
        else:
            self._feed.query["from"] = offsets[0]
        numbered = enumerate(found, query["partition"] or 0)
        self._stored = {partition: offset for partition, offset in numbered if offset is not None}
        self._is_open = True

    async def _create_at(self, transport: Transport, query: Json) -> list[int | None]:
        return await transport.send(Request("POST", self._path, query, self._on_opened, is_read=True))

    def _on_opened(self, response: Response) -> list[int | None]:
        # With the id, a later stream of this name refuses the progress.
        self._target = {**self._target, "stream_id": response.headers.get("graven-stream-id")}
        return list(response.json()["offsets"])

    def _on_handled(self, record: Record) -> None:
        self._handled[record.partition or 0] = Progress(record.offset + 1, record.id)
        self._schedule_commit(self._core.transport())

    def _on_skipped(self, skipped: Error) -> None:
        super()._on_skipped(skipped)
        if skipped.code == "trimmed":
            partition: int = skipped.details.get("partition") or self._target["partition"] or 0
            self._handled[partition] = Progress(skipped.details["to"])
            self._schedule_commit(self._core.transport())

    def _schedule_commit(self, transport: Transport) -> None:
        if self._scheduled_on is not transport:
            commit = functools.partial(self._commit, transport)
            self._cleanup = Cleanup(transport, commit, self._path, lambda: self._stored_at)
            self._scheduled_on = transport
            self._cleanup.start_after(COMMIT_S)

    async def _commit_shielded(self, transport: Transport) -> None:
        """Commits in a job. A cancelled caller must not unlock `_committing` while requests are in flight."""
        job = transport.runtime.spawn(functools.partial(self._commit, transport))
        await job.promise.wait()
        job.promise.result()

    async def _commit(self, transport: Transport) -> None:
        while not self._committing.acquire(blocking=False):
            await transport.runtime.sleep(PAUSE_S)

        try:
            self._scheduled_on = None
            await self._store_all(transport)
        except Error as error:
            if not error.is_temporary:
                self._error = error
            elif not self._is_closed:
                self._schedule_commit(transport)
            raise
        finally:
            self._committing.release()

    async def _store_all(self, transport: Transport) -> None:
        handled = self._handled.copy()
        pending = [number for number, progress in handled.items() if progress.offset > self._stored.get(number, 0)]

        async def store_pending() -> None:
            while True:
                try:
                    partition = pending.pop()
                except IndexError:
                    return

                try:
                    await self._store(transport, partition, handled[partition])
                except Error:
                    # During exit the jobs may run in turn, and each would wait for its own timeout.
                    pending.clear()
                    raise

        jobs = [transport.runtime.spawn(store_pending) for _ in range(min(len(pending), STORING_MAX))]
        for job in jobs:
            await job.promise.wait()
        for job in jobs:
            job.promise.result()

    async def _store(self, transport: Transport, partition: int, progress: Progress) -> None:
        if partition not in self._stored:
            await self._create(transport, partition)
        while self._stored[partition] < progress.offset:
            await self._advance(transport, partition, self._sent.setdefault(partition, progress))

    async def _create(self, transport: Transport, partition: int) -> None:
        """Creates the cursor in a partition that was added to the topic."""
        query = {**self._target, "partition": partition, "from": 0}
        found = await transport.send(Request("POST", self._path, query, lambda response: response.json()["offsets"]))
        self._stored[partition] = found[0]

    async def _advance(self, transport: Transport, partition: int, progress: Progress) -> None:
        query = {**self._target, "expect": self._stored[partition]}
        if "topic" in query:
            query["partition"] = partition

        async def put(body: object) -> None:
            await transport.send(Request("PUT", self._path, query, lambda _: None, str(body).encode(), writes=True))

        try:
            # With the id, the cursor does not pass other records if a restore has lost the handled ones.
            await put(progress.record_id or progress.offset)
        except Error as error:
            # Nodes of 0.1.8 take only an offset.
            if error.code != "usage" or not progress.record_id:
                raise
            await put(progress.offset)
        self._stored[partition] = self._sent.pop(partition).offset
        self._stored_at = time.monotonic()
