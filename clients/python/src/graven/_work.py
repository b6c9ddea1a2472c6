"""Workers and their tasks. A worker that stops gives back the records that it has not begun."""

import functools
import json
import time
import uuid
from dataclasses import dataclass, replace

from ._client import ClientCore
from ._forks import process_id
from ._leases import Lease, end_of, waits
from ._readers import Source
from ._records import Record, encode_line
from ._requests import Duration, Request, duration_text, parse_lines, segment
from ._results import Committed, Error, Json
from ._runtime import Job
from ._transactions import Transaction, partition_name
from ._transport import Cleanup, Transport

# An interrupted take may be resumed for this long. Then the records that it may have got are released.
RESUME_S = 1.0


@dataclass
class _Block:
    """A `with task` block that has not ended."""

    pid: int
    renewer: Job[None]


class Hold:
    """The records of one take."""

    def __init__(self, worker: "Worker", lines: list[Json], asked: float) -> None:
        self.first_line = lines[0]
        self.records = [Record(line) for line in lines]
        self.is_finished = False
        # Releases the records, unless the caller begins with them or its loop goes on.
        self.unclaimed: Cleanup | None = None
        self._worker = worker
        self._offsets = [record.offset for record in self.records]
        self._query = {**worker.target, "partition": self.records[0].partition, "hold": lines[0]["hold"]}
        self._blocks: list[_Block] = []
        self.lease = Lease(worker.lease, self._request("extend", {"lease": duration_text(worker.lease)}), asked)

    def claim(self) -> None:
        if self.unclaimed:
            self.unclaimed.withdraw()
            self.unclaimed = None

    async def ack(self, transaction: Transaction | None) -> Committed | None:
        if transaction is None:
            await self._finish("ack", {})
            return None

        stream = partition_name(self._query.get("stream") or self._query["topic"], self._query["partition"])
        line = {"cursor": self._worker.cursor, "stream": stream, "hold": self._query["hold"], "ack": self._offsets}
        self.claim()
        committed = await self._worker.core.writer().commit([*transaction._lines, encode_line(line)])
        self.is_finished = self.lease.has_ended = True
        return committed

    async def fail(self, error: object) -> None:
        text = f"{type(error).__name__}: {error}" if isinstance(error, BaseException) else str(error)
        # The cluster keeps 200 bytes.
        await self._finish("fail", {"error": text[:200].encode(errors="replace").decode()})

    async def release(self, delay: Duration) -> None:
        await self._finish("release", {"delay": duration_text(delay)})

    async def give_back(self, transport: Transport) -> None:
        self.lease.has_ended = True
        await transport.send(self._request("release", {}))

    def enter(self) -> None:
        self.claim()
        self._blocks.append(_Block(process_id(), self.lease.keep(self._worker.core.transport())))

    async def exit(self, error: BaseException | None) -> None:
        block = self._blocks.pop()
        # A forked child that leaves the block must not finish its parent's task.
        if block.pid != process_id():
            return

        try:
            if self.is_finished:
                return
            if error is None:
                await self.ack(None)
            elif isinstance(error, Exception):
                await self.fail(error)
            else:
                # An interrupt or a cancellation is not the record's fault, so it counts no attempt.
                transport = self._worker.core.transport()
                await Cleanup(transport, functools.partial(self.give_back, transport)).finish()
        except Error:
            # The block's own exception matters more, and the lease ends by itself.
            if error is None:
                raise
        finally:
            block.renewer.cancel()

    async def _finish(self, action: str, query: Json) -> None:
        transport = self._worker.core.transport()
        send = functools.partial(transport.send, self._request(action, query))
        self.claim()
        try:
            await send()
        except Error:
            raise
        except BaseException:
            Cleanup(transport, send).start()
            self.is_finished = self.lease.has_ended = True
            raise
        self.is_finished = self.lease.has_ended = True

    def _request(self, action: str, query: Json) -> Request[None]:
        body = json.dumps(self._offsets).encode()
        return Request("POST", f"{self._worker.path}/{action}", self._query | query, lambda _: None, body, writes=True)


class Worker(Source[Hold]):
    """The takes of one worker. Each has a number, so that a repeated one returns the same records."""

    def __init__(
        self, core: ClientCore, target: Json, cursor: str, terms: Json, lease: Duration, wait: Duration | None
    ) -> None:
        self.core = core
        self.target = target
        self.cursor = cursor
        self.lease = lease
        self.path = f"/v1/work/{segment(cursor)}"
        self._terms = {**target, **terms, "lease": duration_text(lease)}
        self._wait = wait
        # Chosen at the first take, so that forked workers differ.
        self._name: str | None = None
        self._number = 1
        self._hold: Hold | None = None
        self._renewer: Job[None] | None = None
        self._interrupted: Cleanup | None = None
        self._is_waiting = False
        self._has_ended = False

    async def next(self) -> Hold | None:
        self._check_process()
        if self._is_waiting:
            raise Error("usage", "another caller waits for this worker's next task; give each its own `work`")
        if self._has_ended:
            return None

        transport = self._transport = self.core.transport()
        if previous := self._detach():
            previous.claim()
        if not self._name or (self._interrupted and not self._interrupted.withdraw()):
            self._name = uuid.uuid4().hex
        self._interrupted = None

        for wait_s in waits(end_of(self._wait)):
            if hold := await self._take(transport, wait_s):
                hold.unclaimed = Cleanup(transport, functools.partial(hold.give_back, transport))
                self._hold = hold
                self._renewer = hold.lease.keep(transport)
                return hold
            if self._has_ended:
                break
        self._has_ended = True
        return None

    def leave_loop(self) -> None:
        if (hold := self._detach()) and hold.unclaimed:
            self._finalize(hold.unclaimed.finish)

    def on_dropped(self) -> None:
        # After `task = next(stream.work(..))` the caller still means to handle the task.
        if hold := self._detach():
            hold.claim()

    async def close(self) -> None:
        self._has_ended = True
        hold = self._detach()
        if (cleanup := hold.unclaimed if hold else self._interrupted) and not self._is_inherited():
            await cleanup.finish()

    def _detach(self) -> Hold | None:
        """Stops renewing the latest task, and returns it."""
        hold = self._hold
        if not hold or self._is_inherited():
            return None

        if self._renewer:
            self._renewer.cancel()
        self._hold = self._renewer = None
        return hold

    async def _take(self, transport: Transport, wait_s: float) -> Hold | None:
        query = {**self._terms, "worker": self._name, "take": self._number}
        take = Request("POST", self.path, query, parse_lines, writes=True)

        async def ask(wait_s: float) -> Hold | None:
            asked = time.monotonic()
            lines = await transport.send(replace(take, wait_s=wait_s))
            return Hold(self, lines, asked) if lines else None

        async def undo() -> None:
            if hold := await ask(0):
                await hold.give_back(transport)

        try:
            self._is_waiting = True
            hold = await ask(wait_s)
            # The answer may be old. Repeating the take renews the lease, or shows that it was lost.
            if hold and hold.lease.is_due:
                hold = await ask(0)
        except BaseException as error:
            if not isinstance(error, Error) or (error.is_temporary and error.outcome == "unknown"):
                self._interrupted = Cleanup(transport, undo)
                self._interrupted.start_after(RESUME_S)
            raise
        finally:
            self._is_waiting = False

        self._number += 1
        return hold


class TaskState(Record):
    """The `records` that a worker holds. The other fields are those of the first record."""

    def __init__(self, hold: Hold) -> None:
        super().__init__(hold.first_line)
        # Counts from 1.
        self.attempt: int = hold.first_line["attempt"]
        self.records = hold.records
        self._hold = hold

    @property
    def lost(self) -> bool:
        """Whether the lease has ended, so that another worker may have the records."""
        return not self._hold.is_finished and self._hold.lease.is_lost
