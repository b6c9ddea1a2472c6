"""Long responses with records or changes of keys: their parser, and the position at which they resume. No I/O."""

import json
import time
from collections.abc import Callable, Iterator
from typing import Generic

from ._requests import Attempts, Kind, Nodes, Request, T, parse_error
from ._responses import Response
from ._results import Error, Json
from ._tombstones import TombstoneCheck
from ._trims import KnownTrims, is_set

# An idle node sends a comment about every 5 seconds, so a longer silence means that the connection is dead.
SILENCE_S = 9.0
# A read that does not follow has no comments, and may be slow. Its limit doubles after each timeout, up to this.
SILENCE_MAX_S = 72.0
# A response that has lasted this long has worked, even without items. Its failure begins a new timeout.
HEALTHY_S = 2.0


class Feed(Generic[T]):
    """The state of a read or watch across its connections."""

    def __init__(
        self, nodes: Nodes, path: str, query: Json, parse: Callable[[Json], T], *, strict: bool = False
    ) -> None:
        self._parse = parse
        self.query = query
        self._has_events = query.get("live") is not None or "watch" in query
        kind = Kind.FOLLOW if self._has_events else Kind.CALL
        self._request = Request("GET", path, query, lambda _: None, kind=kind, is_read=True)
        self.skips_trimmed = "skip_trimmed" in query
        self.trims = KnownTrims()
        self.attempts = Attempts(nodes, self._request)
        self.is_complete = False
        self._has_begun = False
        self._opened: float | None = None
        self._has_items = False
        self._rest = bytearray()
        self._event_id: str | None = None
        self._event_data: str | None = None
        self._refusal: Error | None = None
        self._source: str | None = None
        # The time limit of each wait for the body.
        self.silence_s = SILENCE_S
        self.tombstones = TombstoneCheck(query, strict=strict)

    def on_response(self, response: Response) -> Error | None:
        """Returns the error that the read skips at the start of this response, if any."""
        source = response.headers.get("graven-source", self._source)
        if self._source not in (None, source):
            raise Error("conflict", "the topic was dropped, or the cluster restored, during the read")
        self._source = source
        # An event stream has status 200 even if it only tells of an outage.
        self._has_begun |= not self._has_events
        skipped = self.tombstones.on_response(response.headers)

        self._opened, self._has_items, self._refusal = time.monotonic(), False, None
        self._rest = bytearray()
        self._event_id = self._event_data = None
        self.is_complete = response.status == 204
        return skipped

    def receive(self, chunk: bytes) -> Iterator[T | Error]:
        """Yields the items that end in `chunk`, and an error for each gap that the read skips."""
        self._rest += chunk
        if b"\n" not in chunk:
            return
        whole, _, self._rest = self._rest.rpartition(b"\n")

        for line in whole.decode().split("\n"):
            item = None
            if not self._has_events:
                item = self._on_line(line, None)
            elif not line:
                item = self._on_event_end()
            elif line[:4] == "id: ":
                self._event_id = line[4:]
            elif line[:6] == "data: ":
                self._event_data = line[6:]
            elif line[:3] == ": {":
                self._refusal = parse_error(json.loads(line[2:]))

            if item is not None:
                yield item

    def on_end(self) -> float:
        """Handles the regular end of a response. Returns the pause before the next one."""
        self.is_complete |= not self._has_events
        if self.is_complete:
            return 0
        return self.on_failure(self._refusal or Error("unavailable", "the node has ended the response"))

    def on_failure(self, cause: Response | Exception) -> float:
        if isinstance(cause, TimeoutError) and self._opened is not None and not self._has_events:
            self.silence_s = min(2 * self.silence_s, SILENCE_MAX_S)
        if self._opened is not None and (self._has_items or time.monotonic() - self._opened > HEALTHY_S):
            self.attempts.restart()
        self._opened = None

        if isinstance(cause, Error):
            if self.tombstones.skips(cause):
                return 0
            # The stream has become a topic since the last response.
            if self._has_begun and cause.code == "usage" and "partitions" in cause.details:
                cause = Error("conflict", cause.message, details=cause.details)
        return self.attempts.on_failure(cause)

    def _may_resume_at(self, position: str) -> bool:
        """Whether the id of an event without data becomes the start of the next response.

        It overrides `after` only if it has passed missing records and is more than a bare offset, with which the node
        would not notice a drop or a restore. In a topic or a prefix it passes the records of other streams, whose loss
        in a restore must not fail the read.
        """
        after = self.query.get("after")
        if after is None:
            return True

        offset, _, stream = position.partition("@")
        return bool(stream) and not is_set(self.query) and int(offset) > int(str(after).partition("-")[0])

    def _on_event_end(self) -> T | Error | None:
        event_id, data = self._event_id, self._event_data
        self._event_id = self._event_data = None
        if event_id is not None:
            self._has_begun = True
        if data is not None:
            return self._on_line(data, event_id)

        if event_id is not None and self._may_resume_at(event_id):
            self.query["lastEventId"] = event_id
            self.trims.on_position()
        return None

    def _on_line(self, text: str, event_id: str | None) -> T | Error | None:
        line = json.loads(text)
        if "trimmed" not in line:
            return self._on_item(line, event_id)

        trimmed = line["trimmed"]
        # Nodes of 0.1.8 report the gaps that streams leave in the log.
        if trimmed.get("gap") or not self.trims.is_news(trimmed):
            return None

        missed = Error("trimmed", "records were trimmed before they were read", details=trimmed)
        if not self.skips_trimmed:
            raise missed
        return missed

    def _on_item(self, line: Json, event_id: str | None) -> T:
        query = self.query
        self._has_items = True
        self.tombstones.on_record()
        self.trims.on_record(line)
        # A resumed read of the last records does not go on to newer ones.
        if not self._has_events and str(query["from"]).startswith("-"):
            query["count"] = -int(query["from"])
        if "count" in query:
            query["count"] -= 1

        if "watch" in query:
            query["lastEventId"] = event_id
        else:
            # With the record's position, the node notices a drop or a restore.
            after = f"{line['log_offset']}-{line['timestamp']}" if "log_offset" in line else line["id"]
            query.update({"from": None, "lastEventId": None, "after": after})
        return self._parse(line)
