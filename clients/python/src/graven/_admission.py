"""Paces attempts, so that a burst of calls reuses connections instead of opening one for each.

Each kind of request has its own queue. Handshakes have no limit of their own, because a request that can reuse a
connection would wait behind them.

A queue takes no lock, for the same reason as the pool. Each operation on its list is atomic.
"""

from ._connections import IDLE_MAX
from ._forks import process_id
from ._requests import Attempts
from ._runtime import Promise, Runtime

# The pool keeps the connections of this many requests, and a node runs as many for one caller.
IN_FLIGHT_MAX = IDLE_MAX
# Places in the order of arrival. The first `IN_FLIGHT_MAX` are admitted.
Queue = list[Promise[None]]


class Ticket:
    """The place of one attempt in a queue."""

    _is_held = False

    def __init__(self, runtime: Runtime, queue: Queue) -> None:
        self._runtime = runtime
        self._queue = queue
        self._place: Promise[None] = runtime.promise()

    async def wait(self, attempts: Attempts) -> None:
        """Returns when the attempt is admitted. Raises if the request's time is over first."""
        self._is_held = True
        self._queue.append(self._place)
        if self._place in self._queue[:IN_FLIGHT_MAX]:
            return

        while not self._place.is_done and attempts.left_s:
            await self._place.wait(attempts.left_s)
        attempts.on_dequeued()

    def release(self) -> None:
        """Leaves the queue. This may be repeated."""
        # A forked child must not wake its parent's callers.
        if not self._is_held or self._runtime.pid != process_id():
            return

        if self._place in self._queue:
            self._queue.remove(self._place)
        # Several may have moved up, if other threads leave at the same time.
        for admitted in self._queue[:IN_FLIGHT_MAX]:
            admitted.resolve(None)
        self._is_held = False

    def __del__(self) -> None:
        # The exception of a signal handler may have prevented the release.
        self.release()
