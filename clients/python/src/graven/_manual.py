"""The reader of `commit="manual"`, whose cursor moves only when the program commits a record."""

import functools
import math
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from ._client import ClientCore
from ._cursors import Cursor, CursorReader, Progress, ProgressByPartition
from ._feeds import Feed
from ._readers import Source
from ._records import Record
from ._results import Committed, Error
from ._transactions import Transaction
from ._writer import Writer

# The steps of one page. Each page copies an offset for each partition, and a commit replays one page.
PAGE_STEPS = 256


@dataclass
class _Page:
    """A part of the order of delivery. Only its records refer to an earlier page, so it is freed with them."""

    before: ProgressByPartition
    steps: list[tuple[int, Progress]] = field(default_factory=list)

    def progress_after(self, step_count: int) -> ProgressByPartition:
        return self.before | dict(self.steps[:step_count])


class _Delivery(NamedTuple):
    # Counts the records of the read.
    number: int
    page: _Page
    step_count: int


class ManualReader(CursorReader):
    def __init__(self, core: ClientCore, feed: Feed[Record], report: Callable[[Error], object], cursor: Cursor) -> None:
        super().__init__(core, feed, report, cursor)
        self._page = _Page({})
        self._deliveries: weakref.WeakKeyDictionary[Record, _Delivery] = weakref.WeakKeyDictionary()
        self._delivered_count = 0
        # The refusals of transactions, by the number of their record. Nothing passes it until it is committed again.
        self._refusals: dict[int, Error] = {}

    async def next(self) -> Record | None:
        self._check_process()
        if not self._is_closed and (refusals := list(self._refusals.values())):
            raise refusals[0]

        if record := await super().next():
            self._on_passed(record.partition or 0, record)
            self._delivered_count += 1
            self._deliveries[record] = _Delivery(self._delivered_count, self._page, len(self._page.steps))
        return record

    async def commit(self, record: Record, transaction: Transaction | None) -> Committed | None:
        self._check_process()
        delivery = self._deliveries.get(record) if isinstance(record, Record) else None
        if not delivery:
            raise Error("usage", "`commit` takes a record that this read has delivered, and not a copy of it")
        if not isinstance(transaction, Transaction | None):
            raise TypeError("`transaction` must be a graven.Transaction")

        writer = self._core.writer()
        store = functools.partial(self._store, writer, record, delivery, transaction)
        return await self._cursor.in_turn(writer.transport, store)

    def _on_passed(self, partition: int, passed: Record | Progress) -> None:
        if len(self._page.steps) == PAGE_STEPS:
            self._page = _Page(self._page.progress_after(PAGE_STEPS))
        self._page.steps.append((partition, Progress.after(passed)))

    async def _store(
        self, writer: Writer, record: Record, delivery: _Delivery, transaction: Transaction | None
    ) -> Committed | None:
        if failure := self._failure:
            raise Error(failure.code, f"an earlier commit has ended this read, so begin a new one: {failure.message}")
        for number, refusal in self._refusals.items():
            if number < delivery.number:
                problem = "the transaction of an earlier record was refused; commit that one first"
                raise Error("usage", f"{problem}: {refusal.message}")

        targets = delivery.page.progress_after(delivery.step_count)
        committed = None
        try:
            if transaction is None:
                await self._cursor.store(writer.transport, targets)
            else:
                committed = await self._cursor.store_with(writer, targets, record, transaction)
        except Error as error:
            self._on_failed_commit(record, delivery, transaction, error)
            raise

        self._refusals.pop(delivery.number, None)
        return committed

    def _on_failed_commit(
        self, record: Record, delivery: _Delivery, transaction: Transaction | None, error: Error
    ) -> None:
        is_uncertain = transaction is not None and error.outcome == "unknown"
        if not is_uncertain and self._cursor.has_passed(record):
            return

        if is_uncertain or _is_conflict_of_cursor(error, transaction):
            # This reader no longer knows where the cursor is.
            self._fail(error)
        elif transaction is not None:
            self._refusals[delivery.number] = error


def _is_conflict_of_cursor(error: Error, transaction: Transaction | None) -> bool:
    """Whether the cursor's move has failed, and not one of the program's lines, which come first."""
    line: float = error.details.get("line", math.inf)
    return error.code == "conflict" and line > (0 if transaction is None else len(transaction._lines))


async def commit(source: Source[Record], record: Record, transaction: Transaction | None) -> Committed | None:
    if not isinstance(source, ManualReader):
        raise Error("usage", '`commit` needs a read with `cursor` and commit="manual"')
    return await source.commit(record, transaction)
