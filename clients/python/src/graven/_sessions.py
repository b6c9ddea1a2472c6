"""Stores each write once, in an append session or under an idempotency key.

The cluster recognises a retry by its sequence number alone. So a session carries one request at a time, and returns to
the pool only if no attempt with its next number can still arrive.
"""

import contextlib
import time
import uuid
from dataclasses import dataclass, replace

from ._requests import Attempts, Request
from ._results import Error, Json
from ._transport import Transport

# A larger body may not fit into the one log entry that a session's request is.
SESSION_BYTES_MAX = 1 << 20
# The cluster remembers an idempotency key for five minutes. A later retry could store the write again.
RETRY_KEY_MAX_S = 240.0
# A write tries at most this many sessions. A new one expires only if thousands are opened meanwhile.
SESSIONS_PER_WRITE = 3


@dataclass
class Stored:
    answer: Json
    # Whether an attempt before the answered one may have stored the write.
    may_be_repeated: bool


@dataclass
class _Session:
    name: str
    next_sequence: int = 1


class Sessions:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._idle: list[_Session] = []

    async def send(self, request: Request[Json], deadline: float) -> Stored | None:
        """Sends a write in a session. Returns None, without having stored it, if it needs a key."""
        if len(request.body) > SESSION_BYTES_MAX:
            return None

        for _ in range(SESSIONS_PER_WRITE):
            session = await self._take(request, deadline)
            query = {**request.query, "session": session.name, "sequence": session.next_sequence}
            numbered = replace(request, query=query, timeout_s=time_left(deadline))
            attempts = Attempts(self._transport.nodes, numbered)
            try:
                answer = await self._transport.send(numbered, attempts)
            except Error as error:
                if attempts.may_have_happened:
                    raise
                if error.code != "session_expired":
                    self._idle.append(session)
                    raise
                # The other sessions have been idle for longer.
                self._idle.clear()
            else:
                session.next_sequence += 1
                self._idle.append(session)
                return Stored(answer, attempts.may_have_happened)
        return None

    async def send_with_key(self, request: Request[Json], deadline: float, key: str | None) -> Json:
        headers = {**request.headers, "idempotency-key": key or uuid.uuid4().hex}
        timeout_s = min(time_left(deadline), RETRY_KEY_MAX_S)
        return await self._transport.send(replace(request, headers=headers, timeout_s=timeout_s))

    async def _take(self, write: Request[Json], deadline: float) -> _Session:
        with contextlib.suppress(IndexError):
            return self._idle.pop()

        request = Request("POST", "/v1/append-sessions", {}, lambda response: _Session(response.json()["session"]))
        return await self._transport.send(replace(request, timeout_s=time_left(deadline), is_wanted=write.is_wanted))


def time_left(deadline: float) -> float:
    left = deadline - time.monotonic()
    if left <= 0:
        raise too_late()
    return left


def too_late() -> Error:
    return Error("timeout", "the time was over before the write could be sent")
