"""Readers that store their cursor in the background: `read` with `commit="next"`, and `consume`.

A record is delivered, then done, then stored. Only the step from delivered to done differs between the two.
"""

import contextlib
import functools
import time
from collections.abc import Callable
from typing import Any

from . import _handlers
from ._client import ClientCore
from ._cursors import Cursor, CursorReader, Progress
from ._feeds import Feed
from ._readers import BUSY_MAX_S
from ._records import Record
from ._requests import T
from ._results import Error
from ._runtime import Action
from ._transport import Cleanup, Transport

# Progress is stored after this delay, so that many records share one request.
COMMIT_S = 0.25
# The pause between two timeouts of an outage, or two refusals of a full disk.
OUTAGE_PAUSE_S = 0.25
# A batch waits this long for more records. That fills it from a backlog, and hardly delays a live record.
BATCH_WAIT_S = 0.02
# A pending commit gets this share of the time that a slow record has taken.
COMMIT_SHARE = 0.1


class StoringReader(CursorReader):
    def __init__(self, core: ClientCore, feed: Feed[Record], report: Callable[[Error], object], cursor: Cursor) -> None:
        super().__init__(core, feed, report, cursor)
        # By partition. A record is converted only when it is stored, which most never are.
        self._done: dict[int, Record | Progress] = {}
        self._cleanup: Cleanup | None = None
        # The transport with a commit that is scheduled and has not begun.
        self._scheduled_on: Transport | None = None
        # The error of the latest commit, if no node has answered it within the timeout.
        self._outage: Error | None = None

    def leave_loop(self) -> None:
        if self._cleanup:
            self._finalize(self._cleanup.finish)

    async def close(self) -> None:
        await super().close()
        if self._cleanup and not self._is_inherited():
            await self._cleanup.finish()

    def _on_passed(self, partition: int, passed: Record | Progress) -> None:
        self._done[partition] = passed
        if self._scheduled_on is not self._transport:
            self._check_process()
            self._schedule_commit(self._core.transport())

    async def _let_commit_run(self, record_s: float) -> None:
        """Waits briefly for a pending commit, after a record that may have blocked the event loop for `record_s`.

        A commit needs many iterations of the loop, and would otherwise get only a few between two records.
        """
        if not (self._cleanup and self._transport and self._transport.runtime.can_suspend):
            return

        pending = self._cleanup.start().promise if self._cleanup.is_overdue else self._cursor.last_turn
        if pending:
            await pending.wait(COMMIT_SHARE * record_s)

    def _schedule_commit(self, transport: Transport) -> None:
        if self._scheduled_on is not transport:
            commit = functools.partial(self._commit, transport)
            self._cleanup = Cleanup(transport, commit, self._cursor.path, lambda: self._cursor.moved_at)
            self._scheduled_on = transport
            self._cleanup.start_after(COMMIT_S)

    async def _commit(self, transport: Transport) -> None:
        await self._cursor.in_turn(transport, functools.partial(self._store_done, transport))

    async def _store_done(self, transport: Transport) -> None:
        self._scheduled_on = None
        targets = {partition: Progress.after(passed) for partition, passed in self._done.copy().items()}
        try:
            await self._cursor.store(transport, targets)
        except Error as error:
            self._outage = error if error.is_temporary else None
            if not (error.is_temporary or _is_outage(error)):
                self._fail(error)
            elif not self._is_closed:
                self._schedule_commit(transport)
            raise
        self._outage = None


class PullingReader(StoringReader):
    """A record is done when the next one is pulled."""

    _delivered: Record | None = None
    _delivered_at = 0.0

    async def next(self) -> Record | None:
        if self._is_closed:
            return None

        self._check_process()
        if self._delivered:
            self._on_passed(self._delivered.partition or 0, self._delivered)
            self._delivered = None
            if (record_s := time.monotonic() - self._delivered_at) > BUSY_MAX_S:
                await self._let_commit_run(record_s)
        if self._outage:
            await self._check_outage()

        self._delivered = await super().next()
        self._delivered_at = time.monotonic()
        if not self._delivered:
            await self._commit(self._core.transport())
        return self._delivered

    async def _check_outage(self) -> None:
        """Raises unless another commit succeeds. The last one may have timed out because the event loop was blocked."""
        if self._cleanup:
            await self._cleanup.finish()
        if outage := self._outage:
            raise Error("unavailable", f"the cursor cannot be stored: {outage.message}")


class Consumer(StoringReader):
    """A record is done when the handler has returned. Once the cursor is open, outages are waited out."""

    async def run(self, handler: Callable[[Any], Any], batch: int | None) -> None:
        can_suspend = self._core.transport().runtime.can_suspend
        try:
            while record := await self.next():
                records = None if batch is None else await self._fill_batch(record, batch)
                began = time.monotonic()
                result = handler(records.copy() if records else record)
                if result is not None:
                    await _handlers.finish(result, can_suspend)

                for done in records or (record,):
                    self._on_passed(done.partition or 0, done)
                if (record_s := time.monotonic() - began) > BUSY_MAX_S:
                    await self._let_commit_run(record_s)

            transport = self._core.transport()
            await _outlast_outages(transport, functools.partial(self._commit, transport))
        finally:
            await self.close()

    async def _fetch(self, transport: Transport) -> None:
        # Wrong addresses look like an outage, so the start gives up after the timeout.
        if not self._is_open:
            await self._open(transport)
        await _outlast_outages(transport, functools.partial(super()._fetch, transport))

    async def _fill_batch(self, first: Record, size: int) -> list[Record]:
        """Adds the records that arrive in time. A batch ends before a gap or an error, which `next` then meets."""
        records = [first]
        deadline = time.monotonic() + BATCH_WAIT_S
        with contextlib.suppress(Error):
            while len(records) < size:
                try:
                    item = self._items.popleft()
                except IndexError:
                    left_s = deadline - time.monotonic()
                    if left_s <= 0 or self._error or self._failure or self._feed.is_complete:
                        break
                    await self._wait(left_s)
                    continue

                if isinstance(item, Error):
                    self._items.appendleft(item)
                    break
                records.append(item)
        return records


async def _outlast_outages(transport: Transport, action: Action[T]) -> T:
    """Repeats `action` without a limit. Only the caller's cancellation, or an error that is no outage, ends it."""
    while True:
        try:
            return await action()
        except Error as error:
            if not _is_outage(error):
                raise
        await transport.runtime.sleep(OUTAGE_PAUSE_S)


def _is_outage(error: Error) -> bool:
    return error.code in ("unavailable", "timeout", "disk_full")
