"""Requests, and the choice of the node for each attempt. No I/O: both clients share this module."""

import json
import math
import random
import re
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from os import PathLike
from typing import Any, Generic, TypeVar
from urllib.parse import quote

from ._addresses import Address, trusting
from ._connections import Attempt, ConnectError
from ._responses import Response
from ._results import Error, Json
from ._setup import SetupError, diagnose

T = TypeVar("T")
# Seconds, unless it is a timedelta.
Duration = float | timedelta
# "start", "end", an offset, -N for the last N records, or a time.
Start = int | str | datetime
Authority = str | PathLike[str] | ssl.SSLContext

# A node gets this long to answer before the next one is tried. The time doubles after each round of all nodes.
ATTEMPT_S = 3.0
# An attempt gets another second for this many bytes of its body.
UPLOAD_BYTES_PER_S = 256 << 10
# The pause before a retry begins at the first value, and doubles up to the second.
PAUSE_S, PAUSE_MAX_S = 0.02, 1.0


class Kind(Enum):
    """The queue of a request. A burst of one kind delays no other kind, and so costs no lease."""

    CALL = auto()
    RENEWAL = auto()
    LONG_POLL = auto()
    FOLLOW = auto()


@dataclass
class Request(Generic[T]):
    """A request that is safe to repeat at any node."""

    method: str
    path: str
    query: Json
    parse: Callable[[Response], T]
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    # Whether a lost answer leaves the outcome unknown.
    writes: bool = False
    # The lines of JSON that may have conditions.
    conditions: Sequence[bytes] = ()
    # The error code that is a result, and goes to `parse`.
    tolerates: str | None = None
    # How long the node may wait before it answers. Each attempt sends the rest as the parameter `wait`.
    wait_s: float = 0.0
    attempt_s: float = ATTEMPT_S
    # Limits the client's timeout.
    timeout_s: float = math.inf
    # Whether a caller still waits for the result. Otherwise the request is not retried.
    is_wanted: Callable[[], bool] = lambda: True
    # A request with `wait_s` is always a long poll.
    kind: Kind = Kind.CALL
    # Whether this is a read or a list. A node without a leader holds it for longer than an attempt lasts, so it ends
    # with `unavailable` even if its last attempt has timed out.
    is_read: bool = False


@dataclass(frozen=True)
class TimedOut:
    """An attempt that has timed out, with the number of its request's failures so far."""

    at: float
    failures: int


class Nodes:
    """The addresses of a cluster, and the settings for its connections."""

    def __init__(self, urls: str | Sequence[str], token: str | None, ca: Authority | None, timeout: Duration) -> None:
        self.timeout_s = seconds(timeout)
        if not self.timeout_s > 0:
            raise Error("usage", "the timeout must be positive")

        if token is not None:
            # An editor may have saved the token's file with a byte order mark.
            token = token.removeprefix("\ufeff").strip()
            if not re.fullmatch(r"[!-~]+", token):
                raise Error("usage", "the token is not one that `graven certs token` has printed")

        try:
            tls = ca if ca is None or isinstance(ca, ssl.SSLContext) else trusting(ca)
        except OSError as cause:
            raise Error("usage", f"cannot load the authority {ca}: {cause}") from cause

        texts = [urls] if isinstance(urls, str) else urls
        self.addresses = [Address(text, token, tls) for text in texts]
        if not self.addresses:
            raise Error("usage", "name at least one node, such as http://localhost:5472")
        # The index of the node that gets the next request. It changes only after a failure.
        self.current = 0
        self.last_timeout: TimedOut | None = None


class Attempts:
    """The attempts of one request, until it succeeds, is refused for good, or its time is over."""

    def __init__(self, nodes: Nodes, request: Request[Any]) -> None:
        self._nodes, self._request, self._node = nodes, request, nodes.current
        self._wait_end, self._deadline, self._failures = 0.0, 0.0, 0
        self._last: Error | None = None
        self.may_have_happened = False
        # By node. One node may be set up differently, so the request ends only when all nodes are here.
        self._setup_errors: dict[int, SetupError] = {}
        self.restart()

    @property
    def kind(self) -> Kind:
        return Kind.LONG_POLL if self._request.wait_s else self._request.kind

    @property
    def left_s(self) -> float:
        return max(self._deadline - time.monotonic(), 0)

    def restart(self) -> None:
        """Begins a new timeout."""
        self._began = time.monotonic()
        self._wait_end = self._began + self._request.wait_s
        self._deadline = self._wait_end + min(self._nodes.timeout_s, self._request.timeout_s)
        self._failures = 0
        self._last = None
        self._setup_errors.clear()

    def on_dequeued(self) -> None:
        """Handles the end of a wait for admission. Raises if the time is over."""
        if not self.left_s:
            raise self._last or Error("timeout", "the time was over while the request waited for earlier ones")
        # The earlier requests may have found a node silent meanwhile.
        self._node = self._nodes.current

        # After their timeout, skip to the next round, which has twice the time. Otherwise each part of a burst would
        # time out on the same slow handshakes.
        timed_out = self._nodes.last_timeout
        if timed_out and timed_out.at > self._began:
            node_count = len(self._nodes.addresses)
            rounds = math.ceil(timed_out.failures / node_count)
            self._failures = max(self._failures, rounds * node_count)

    def next(self) -> Attempt:
        """Builds the next attempt. Raises the last error if the time is over."""
        request, left = self._request, self._deadline - time.monotonic()
        # A shorter attempt would time out, which turns a refusal into an unknown outcome.
        if self._last and (left < min(request.attempt_s, PAUSE_MAX_S / 4) or not request.is_wanted()):
            raise self._last

        rounds = min(self._failures // len(self._nodes.addresses), 4)
        patience = request.attempt_s * 2**rounds + len(request.body) / UPLOAD_BYTES_PER_S
        wait_s = max(self._wait_end - time.monotonic(), 0)
        query = {**request.query, "wait": duration_text(wait_s)} if wait_s else request.query
        # A socket with a limit of 0 would not block, and refuses a negative one.
        left = max(left, 0.001)

        address = self._nodes.addresses[self._node]
        head = address.head(request.method, request.path, query, request.headers, len(request.body))
        return Attempt(address, head + request.body, min(patience, left), min(patience + wait_s, left), wait_s > 0)

    def is_result(self, response: Response) -> bool:
        return response.is_success or error_of(response).code == self._request.tolerates

    def on_failure(self, cause: Response | Exception) -> float:
        """Returns the pause before the next attempt, in seconds. Raises if another attempt cannot help."""
        if isinstance(cause, Response):
            error = error_of(cause)
        else:
            error = cause if isinstance(cause, Error) else self._on_transport_error(cause)
        self.may_have_happened |= error.outcome == "unknown"
        is_unknown = self._request.writes and self.may_have_happened and not self._rules_out_all_attempts(error)
        code = "unavailable" if self._request.is_read and error.code == "timeout" else error.code
        self._last = type(error)(code, error.message, "unknown" if is_unknown else "refused", error.details)
        if not error.is_temporary:
            raise self._last from None

        self._failures += 1
        if error.code == "timeout":
            self._nodes.last_timeout = TimedOut(time.monotonic(), self._failures)

        following = (self._node + 1) % len(self._nodes.addresses)
        if self._nodes.current == self._node:
            self._nodes.current = following
        self._node = following
        pause = min(PAUSE_S * 2 ** min(self._failures - 1, 10), PAUSE_MAX_S) * random.uniform(0.5, 1)
        return max(min(pause, self._deadline - time.monotonic()), 0)

    def _on_transport_error(self, cause: Exception) -> Error:
        message = f"{self._nodes.addresses[self._node]}: {str(cause) or type(cause).__name__}"
        if error := diagnose(cause, message):
            self._setup_errors[self._node] = error
            is_everywhere = len(self._setup_errors) == len(self._nodes.addresses)
            return error if is_everywhere else Error("unavailable", error.message)

        # A node that is down must not hide why the others cannot be used.
        if earlier := next(iter(self._setup_errors.values()), None):
            message += f"; before that, {earlier.message}"

        is_unsent = isinstance(cause, ConnectError)
        reason = cause.__cause__ if is_unsent else cause
        code = "timeout" if isinstance(reason, TimeoutError) else "unavailable"
        return Error(code, message, "refused" if is_unsent else "unknown")

    def _rules_out_all_attempts(self, error: Error) -> bool:
        """Whether a condition has failed that can never hold again.

        The leader looks for a stored attempt before it checks conditions. So no attempt was stored, and a delayed one
        will fail too.
        """
        lines, details = self._request.conditions, error.details
        if error.outcome == "unknown" or error.code != "conflict" or not lines:
            return error.outcome == "refused" and error.code == "fenced"
        line = json.loads(lines[details.get("line", 1) - 1])
        is_overtaken = "expect" in line and details.get("next_offset", 0) > line["expect"]
        is_changed = "revision" in details and line.get("if", 0) > 0
        return is_overtaken or is_changed or ("hold" in line and "offsets" in details)


def error_of(response: Response) -> Error:
    try:
        return parse_error(response.json())
    except (ValueError, KeyError, TypeError):
        # A proxy has answered, or a node that could not parse the request.
        code = "unavailable" if response.status in (429, 502, 503, 504) else "internal"
        text = response.content[:200].decode(errors="replace")
        return Error(code, f"{response.address}: HTTP {response.status} {text}", "unknown")


def parse_error(body: Json) -> Error:
    error = body["error"]
    return Error(error["code"], error["message"], error["outcome"], error["details"])


def parse_lines(response: Response) -> list[Json]:
    return [json.loads(line) for line in response.content.split(b"\n") if line]


def segment(name: str) -> str:
    """Encodes a name for the path of a URL. Dots are encoded too, because a proxy would resolve `..`."""
    if not name:
        raise Error("usage", "the name is empty")
    return quote(name, safe="").replace(".", "%2E")


def seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def duration_text(duration: Duration | None) -> str | None:
    return None if duration is None else f"{math.ceil(seconds(duration) * 1000)}ms"


def delay_text(delay: Duration | None) -> str | None:
    if delay is not None and math.ceil(seconds(delay) * 1000) < 0:
        raise Error("usage", f"delay is {seconds(delay)} s, it cannot be negative")
    return duration_text(delay)


def position(start: Start | None) -> int | str | None:
    # A datetime without a time zone is local time.
    return f"@{start.astimezone(UTC).isoformat()}" if isinstance(start, datetime) else start
