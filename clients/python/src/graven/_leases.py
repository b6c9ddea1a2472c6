"""The renewal of the leases of tasks and locks."""

import contextlib
import math
import time
from collections.abc import Iterator
from dataclasses import replace

from ._requests import ATTEMPT_S, PAUSE_MAX_S, Duration, Kind, Request, seconds
from ._results import Error
from ._runtime import Job
from ._transport import Transport

# The longest wait of one request for a task or a lock. With the time for its answer, it stays below ten seconds.
WAIT_S = 5.0


class Lease:
    """A hold or a session, as far as its owner knows. It counts from `asked`, when its request began."""

    def __init__(self, duration: Duration, renewal: Request[None], asked: float) -> None:
        self._duration_s = seconds(duration)
        # A node that hangs must leave enough of the lease for the other nodes.
        attempt_s = min(ATTEMPT_S, self._duration_s / 4)
        self._renewal = replace(renewal, attempt_s=attempt_s, timeout_s=self._duration_s, kind=Kind.RENEWAL)
        self._renewed = asked
        self._due = self._renewed + self._duration_s / 3
        self.has_ended = False

    @property
    def is_lost(self) -> bool:
        return self.has_ended or time.monotonic() > self._renewed + self._duration_s

    @property
    def is_due(self) -> bool:
        """Whether a third of the lease has passed without a renewal."""
        return time.monotonic() >= self._due

    def keep(self, transport: Transport) -> Job[None]:
        """Renews the lease until the job is cancelled. Several such jobs share the renewals."""

        async def run() -> None:
            while not self.has_ended:
                await transport.runtime.sleep(max(self._due - time.monotonic(), 0))
                if not self.has_ended and self.is_due:
                    with contextlib.suppress(Error):
                        await self.renew(transport)

        return transport.runtime.spawn(run, is_timer=True)

    async def renew(self, transport: Transport) -> None:
        sent = time.monotonic()
        self._due = sent + self._duration_s / 3
        try:
            await transport.send(self._renewal)
        except Error as error:
            if error.code in ("conflict", "session_expired", "not_found"):
                self.has_ended = True
            self._due = time.monotonic() + min(PAUSE_MAX_S, self._duration_s / 10)
            raise
        self._renewed = max(self._renewed, sent)


def end_of(wait: Duration | None) -> float:
    """The time at which a wait ends. None stands for no limit."""
    return time.monotonic() + (math.inf if wait is None else seconds(wait))


def waits(end: float) -> Iterator[float]:
    """Divides the time until `end` into at least one wait."""
    while True:
        yield max(min(end - time.monotonic(), WAIT_S), 0)
        if time.monotonic() >= end:
            return
