"""Paces attempts, so that a burst of calls reuses connections instead of opening one for each.

An attempt passes two queues: one limits the requests in flight, and the other those that have no connection yet. The
queues take no lock, for the same reason as the pool. Each operation on their lists is atomic.
"""

import time

from ._connections import IDLE_MAX
from ._forks import process_id
from ._requests import ATTEMPT_S, Attempts
from ._runtime import Promise, Runtime

# The pool keeps the connections of this many requests, and a node runs as many for one caller.
IN_FLIGHT_MAX = IDLE_MAX
# A burst begins with this many handshakes at once. On a busy host, all of a larger number would time out together.
CONNECTING_MIN = 4
# Each handshake within this time allows one more at once. A slower one resets the limit.
QUICK_CONNECT_S = ATTEMPT_S / 2


class _Queue:
    def __init__(self, limit: int) -> None:
        self.limit = limit
        # In the order of arrival. The first `limit` are admitted.
        self.places: list[Promise[None]] = []

    async def join(self, place: Promise[None], attempts: Attempts) -> None:
        self.places.append(place)
        if place in self.places[: self.limit]:
            return

        while not place.is_done and attempts.left_s:
            await place.wait(attempts.left_s)
        attempts.on_dequeued()

    def leave(self, place: Promise[None]) -> None:
        if place in self.places:
            self.places.remove(place)
        # Several may have moved up, if other threads leave at the same time.
        for admitted in self.places[: self.limit]:
            admitted.resolve(None)


class Admission:
    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.in_flight = _Queue(IN_FLIGHT_MAX)
        self.connecting = _Queue(CONNECTING_MIN)


class Ticket:
    """The places of one attempt in both queues."""

    _is_held = False

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        self._in_flight: Promise[None] = admission.runtime.promise()
        self._connecting: Promise[None] = admission.runtime.promise()
        self._connecting_since: float | None = None

    async def wait(self, attempts: Attempts) -> None:
        """Returns when the attempt is admitted. Raises if the request's time is over first."""
        self._is_held = True
        await self._admission.in_flight.join(self._in_flight, attempts)
        await self._admission.connecting.join(self._connecting, attempts)
        self._connecting_since = time.monotonic()

    def on_connected(self, *, is_new: bool) -> None:
        connecting = self._admission.connecting
        if is_new and self._connecting_since is not None:
            is_quick = time.monotonic() - self._connecting_since < QUICK_CONNECT_S
            connecting.limit = connecting.limit + 1 if is_quick else CONNECTING_MIN

        self._connecting_since = None
        connecting.leave(self._connecting)

    def release(self) -> None:
        """Leaves both queues. This may be repeated."""
        # A forked child must not wake its parent's callers.
        if not self._is_held or self._admission.runtime.pid != process_id():
            return

        admission = self._admission
        admission.in_flight.leave(self._in_flight)
        # A connection has failed, or the burst is over.
        if self._connecting_since is not None or not admission.in_flight.places:
            admission.connecting.limit = CONNECTING_MIN
        admission.connecting.leave(self._connecting)
        self._is_held = False

    def __del__(self) -> None:
        # The exception of a signal handler may have prevented the release.
        self.release()
