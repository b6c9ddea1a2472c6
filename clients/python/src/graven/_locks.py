"""Locks. The session is opened first, so that a claim can be repeated at any node and keeps its place in the queue."""

import functools
import time

from ._forks import process_id
from ._leases import WAIT_S, Lease, end_of, waits
from ._requests import Duration, Request, duration_text, seconds, segment
from ._results import Error, Json, Outcome
from ._transport import Cleanup, Transport

# The leader holds a repeated claim for three seconds, even if the request asks for no wait.
CLAIM_ATTEMPT_S = 4.0


class LockSession:
    """A session that is renewed until `end`."""

    def __init__(self, transport: Transport, number: int, ttl: Duration, asked: float) -> None:
        self.number = number
        self.fence: int | None = None
        path = f"/v1/sessions/{number}"
        self.lease = Lease(ttl, Request("PUT", path, {}, lambda _: None), asked)
        self._transport = transport
        self._ending = Request("DELETE", path, {}, lambda _: None, timeout_s=seconds(ttl))
        self._renewer = self.lease.keep(transport)

    async def end(self) -> bool:
        """Returns whether the cluster has confirmed the end. Otherwise the session expires by itself."""
        # A forked child that leaves the block must not release its parent's lock.
        if self._transport.runtime.pid != process_id():
            return False

        self.lease.has_ended = True
        self._renewer.cancel()
        cleanup = Cleanup(self._transport, functools.partial(self._transport.send, self._ending))
        await cleanup.finish()
        return cleanup.has_succeeded


class HeldState:
    """A lock that is held."""

    def __init__(self, name: str, session: LockSession) -> None:
        assert session.fence is not None
        self.name = name
        # A fencing token: it rises with each hold.
        self.fence = session.fence
        self._session = session

    @property
    def lost(self) -> bool:
        """Whether the session may have ended, so that another caller may have the lock."""
        return self._session.lease.is_lost

    def _check(self) -> None:
        if self.lost:
            raise Error("session_expired", f"the lock {self.name!r} was lost before its block ended", "unknown")


class Claim:
    """One caller's wait for a lock."""

    def __init__(self, transport: Transport, name: str, ttl: Duration, wait: Duration | None) -> None:
        self._transport = transport
        self._name = name
        self._path = f"/v1/locks/{segment(name)}"
        self._ttl = ttl
        self._end = end_of(wait)
        self._session: LockSession | None = None
        # Whether a session that this caller could not end may hold the lock.
        self._has_orphan = False

    async def acquire(self) -> LockSession:
        while True:
            try:
                session = await self._claim()
                # The answer may be old. Only a renewal shows how long the session lasts.
                await session.lease.renew(self._transport)
            except Error as error:
                was_granted = self._session is not None and self._session.fence is not None
                await self._end_session()
                if not (was_granted or error.code == "session_expired") or time.monotonic() >= self._end:
                    outcome: Outcome = "unknown" if self._has_orphan else "refused"
                    raise Error(error.code, error.message, outcome, error.details) from None
            except BaseException:
                await self._end_session()
                raise
            else:
                return session

    async def _end_session(self) -> None:
        if self._session and not await self._session.end():
            self._has_orphan = True
        self._session = None

    async def _claim(self) -> LockSession:
        query = {"ttl": duration_text(self._ttl)}
        opening = Request("POST", "/v1/sessions", query, lambda response: int(response.json()["session"]))
        asked = time.monotonic()
        session = self._session = LockSession(self._transport, await self._transport.send(opening), self._ttl, asked)

        for number, wait_s in enumerate(waits(self._end)):
            request = self._request(session, wait_s)
            if number == 0 or wait_s == WAIT_S:
                answer = await self._transport.send(request)
            else:
                answer = await self._send_last(request)

            session.fence = answer.get("fence")
            if session.fence is not None:
                return session
        raise self._still_held()

    async def _send_last(self, request: Request[Json]) -> Json:
        """Sends a repeated claim, and gives up at the end of its wait."""
        job = self._transport.runtime.spawn(lambda: self._transport.send(request))
        try:
            await job.promise.wait(request.wait_s)
            return job.promise.result() if job.promise.is_done else {}
        finally:
            job.cancel()

    def _request(self, session: LockSession, wait_s: float) -> Request[Json]:
        return Request(
            "POST",
            self._path,
            {"session": session.number},
            lambda response: dict(response.json()),
            writes=True,
            wait_s=wait_s,
            attempt_s=CLAIM_ATTEMPT_S,
        )

    def _still_held(self) -> Error:
        holder = "another caller, or by an attempt whose answer was lost" if self._has_orphan else "another caller"
        return Error("conflict", f"the lock {self._name!r} is held by {holder}")
