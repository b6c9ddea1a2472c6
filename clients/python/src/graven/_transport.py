"""Sends requests from one process or event loop, and finishes their clean-up when callers stop."""

import contextlib
import math
import threading
import time
import warnings
from collections.abc import Callable, Iterable

from ._admission import Queue, Ticket
from ._connections import Attempt, Connection
from ._requests import Attempts, Kind, Nodes, Request, T
from ._responses import Response
from ._results import Error
from ._runtime import Action, Job, Runtime
from ._signals import is_from_handler

# A caller that stops waits this long for a clean-up that makes no progress. It is enough to leave one silent node.
CLEANUP_S = 5.0
# One stop may wait several times: at the end of a loop, of the client and of the program. After the first wait has run
# out, the others last only this long.
LAST_CHANCE_S = 0.1


class Transport:
    def __init__(self, nodes: Nodes, runtime: Runtime) -> None:
        self.nodes = nodes
        self.runtime = runtime
        self.cleanups: set[Cleanup] = set()
        self._queues: dict[Kind, Queue] = {kind: [] for kind in Kind}
        # The time at which a wait for clean-ups ran out, unless a request has succeeded since.
        self._gave_up_at = -math.inf

    async def send(self, request: Request[T], attempts: Attempts | None = None) -> T:
        attempts = attempts or Attempts(self.nodes, request)
        while True:
            attempt, ticket = await self.admit(attempts)
            try:
                response = await self.exchange(attempt, ticket)
            except Exception as error:
                if not is_transport_error(error):
                    raise
                pause = attempts.on_failure(error)
            else:
                if attempts.is_result(response):
                    break
                pause = attempts.on_failure(response)
            finally:
                # Released last, so that the next request finds the connection idle, or learns of the failure.
                ticket.release()
            await self.runtime.sleep(pause)

        self._gave_up_at = -math.inf
        try:
            return request.parse(response)
        except (ValueError, LookupError, TypeError) as cause:
            attempts.may_have_happened = True
            raise malformed(writes=request.writes) from cause

    async def admit(self, attempts: Attempts) -> tuple[Attempt, Ticket]:
        """Waits until the next attempt may begin. The caller must release the ticket."""
        ticket = Ticket(self.runtime, self._queues[attempts.kind])
        try:
            await ticket.wait(attempts)
            return attempts.next(), ticket
        except BaseException:
            ticket.release()
            raise

    async def exchange(self, attempt: Attempt, ticket: Ticket) -> Response:
        """Makes one attempt, and reads its whole response."""
        connection, response = await self.open(attempt, ticket)
        try:
            response.content = await connection.read_body(attempt.timeout_s)
        finally:
            self.runtime.pool.release(connection)
        return response

    async def open(self, attempt: Attempt, ticket: Ticket) -> tuple[Connection, Response]:
        """Makes one attempt, up to the head of its response. The caller must release the connection."""
        pool = self.runtime.pool
        connection = None
        try:
            if pool.is_closed:
                raise closed()

            connection = await pool.acquire(attempt)
            # Idle workers must not keep further workers waiting.
            if attempt.is_long_poll:
                ticket.release()
            response = await connection.send(attempt.data, attempt.timeout_s)
        except BaseException:
            if connection:
                pool.release(connection)
            raise

        if warning := response.headers.get("graven-warning"):
            # Even if warnings are errors, a request that has succeeded must not fail.
            with contextlib.suppress(UserWarning):
                warnings.warn(f"graven: {warning}", stacklevel=1)
        return connection, response

    async def finish(self, cleanups: Iterable["Cleanup"]) -> None:
        """Runs the clean-ups for a caller that stops."""
        has_just_given_up = time.monotonic() - self._gave_up_at < CLEANUP_S
        if not await self.run_cleanups(cleanups, LAST_CHANCE_S if has_just_given_up else CLEANUP_S):
            self._gave_up_at = time.monotonic()

    async def run_cleanups(self, cleanups: Iterable["Cleanup"], patience_s: float = CLEANUP_S) -> bool:
        """Waits for each clean-up until it ends, or has made no progress for `patience_s`. True if all have ended."""
        began = time.monotonic()
        jobs = {cleanup: cleanup.start() for cleanup in list(cleanups)}
        for cleanup, job in jobs.items():
            while not job.promise.is_done:
                left_s = max(began, cleanup.progressed_at()) + patience_s - time.monotonic()
                if left_s <= 0:
                    break
                await job.promise.wait(left_s)
        return all(job.promise.is_done for job in jobs.values())

    async def close(self) -> None:
        try:
            await self.finish(self.cleanups)
        finally:
            for job in list(self.runtime.jobs):
                job.cancel()
            await self.runtime.close()


class Cleanup:
    """An idempotent action that the client owes the cluster, such as releasing a record. Best effort.

    It runs in the background, so cancelling its caller does not stop it. At the latest it runs when the client is
    closed, or when its event loop or the program ends.
    """

    def __init__(
        self,
        transport: Transport,
        action: Action[None],
        subject: str = "",
        progressed_at: Callable[[], float] = lambda: 0,
    ) -> None:
        self.subject = subject
        # The time of the latest answer, for an action with many requests.
        self.progressed_at = progressed_at
        self.has_succeeded = False
        self._transport = transport
        self._action = action
        self._timer: Job[None] | None = None
        self._due = math.inf
        self._job: Job[None] | None = None
        # Taken by the first of `start` and `withdraw`.
        self._decision = threading.Lock()
        transport.cleanups.add(self)

    @property
    def is_overdue(self) -> bool:
        """Whether the delay of `start_after` is over, but its timer has had no chance to run."""
        return time.monotonic() >= self._due and not self._decision.locked()

    def start(self) -> Job[None]:
        self._decision.acquire(blocking=False)
        # An event loop that ends cancels its tasks, so a job may have to run again.
        if not self._job or self._job.promise.is_done:
            self._job = self._transport.runtime.spawn(self._run)
        return self._job

    def start_after(self, delay_s: float) -> None:
        async def timer() -> None:
            await self._transport.runtime.sleep(delay_s)
            if self._decision.acquire(blocking=False):
                self.start()

        self._due = time.monotonic() + delay_s
        self._timer = self._transport.runtime.spawn(timer, is_timer=True)

    def withdraw(self) -> bool:
        """Returns False if the action has already begun."""
        if not self._decision.acquire(blocking=False):
            return False

        self._transport.cleanups.discard(self)
        if self._timer:
            self._timer.cancel()
        return True

    async def finish(self) -> None:
        await self._transport.finish([self])

    async def _run(self) -> None:
        if self in self._transport.cleanups:
            with contextlib.suppress(Error):
                await self._action()
                self.has_succeeded = True
            self._transport.cleanups.discard(self)


def is_transport_error(error: Exception) -> bool:
    """Whether an attempt has failed, as opposed to being interrupted by the exception of a signal handler."""
    return isinstance(error, Error) or (isinstance(error, OSError) and not is_from_handler(error))


def closed() -> Error:
    return Error("usage", "the client is closed")


def malformed(*, writes: bool) -> Error:
    return Error("internal", "the response is not that of a graven node", "unknown" if writes else "refused")
