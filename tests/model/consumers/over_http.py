"""Consumers of server-sent events, and of Durable Streams."""

import contextlib
import json
import socket
import time
from collections.abc import Iterator
from http.client import HTTPResponse
from random import Random
from urllib.parse import urlencode

from consumers.consumer import Consumer
from consumers.findings import Findings
from consumers.history import REUSED, TERMINATOR, Source
from model import ADMIN
from ports import Port, failure
from rules import PATIENCE_S, Rule, require

# An idle response of `/v1/log` or `/v1/keys` has a comment every 4 to 5 seconds.
SILENCE_S = 8
# A node ends the events of Durable Streams after this time.
DURABLE_EVENTS_S = 60
# A long poll takes 20 seconds, also at a hung node. This consumer asks another node sooner.
POLL_S = 3


class HttpConsumer(Consumer):
    @contextlib.contextmanager
    def get(self, path: str, headers: dict[str, str], timeout_s: float) -> Iterator[HTTPResponse]:
        self.request = f"{path} {headers or ''} at {self.node}"
        caller = self.source.caller
        if caller is not ADMIN:
            headers = {**headers, "authorization": f"Bearer {self.world.ports.tokens[caller]}"}

        with contextlib.closing(self.ports.connection(Port.HTTP, caller, self.node)) as connection:
            # A fixed size keeps the kernel from buffering all that a stalled consumer is sent.
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
            connection.sock.settimeout(timeout_s)
            connection.request("GET", path, headers=headers)
            with connection.getresponse() as response:
                yield response


class EventSource(HttpConsumer):
    """Repeats its request with the id of the last event, as a browser does."""

    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        self.last_id = ""
        self.first_start = self.start_option()
        self.count = None
        if source.kind != "keys":
            self.preview = random.choice((None, None, 10, 30))
            # The bare offset of a record's event cannot tell two streams of one name apart.
            self.count = None if source.name == REUSED else random.choice((None, None, 25))

    def path(self) -> str:
        if self.source.kind == "keys":
            return f"/v1/keys/{self.source.name}?watch={self.first_start}"
        options = {
            self.source.kind: self.source.name,
            "from": self.first_start,
            "preview": self.preview,
            "count": self.count,
            "skip_trimmed": self.skips_trimmed and "true",
        }
        return "/v1/log?live=sse&" + urlencode({name: value for name, value in options.items() if value})

    def read(self) -> None:
        with self.get(self.path(), {"last-event-id": self.last_id} if self.last_id else {}, SILENCE_S) as response:
            if response.status == 204:
                self.on_closed()
            elif response.status != 200:
                self.on_failure(failure(response.read()))
            elif self.receive(response) != self.count:
                self.retry("the response has ended")

    def receive(self, response: HTTPResponse) -> int:
        records = 0
        for event in events_of(response):
            self.last_id = event.get("id", self.last_id)
            if "data" in event:
                line = json.loads(event["data"])
                self.on_line(line)
                records += "trimmed" not in line
                require(not self.count or records <= self.count, Rule.OPTIONS, "gets more records than its count")
        return records


class DurableConsumer(HttpConsumer):
    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        self.skips_trimmed = False
        # Other offsets are opaque.
        self.offset = "-1"
        self.begin_at_start()

    def path(self, mode: str) -> str:
        return f"/v1/stream/{self.source.name}?{urlencode({'offset': self.offset, 'live': mode})}"

    def on_messages(self, text: str, next_offset: str) -> None:
        *messages, rest = text.split(TERMINATOR)
        require(not rest, Rule.WHOLE, f"gets a part of a message: {rest:.20}")
        for message in messages:
            self.on_record(message + TERMINATOR)
        self.offset = next_offset


class DurableEvents(DurableConsumer):
    def read(self) -> None:
        began = time.monotonic()
        with self.get(self.path("sse"), {}, PATIENCE_S) as response:
            if response.status != 200:
                self.on_failure(failure(response.read()))
                return

            text = ""
            for event in events_of(response):
                if event.get("event") == "data":
                    text += event["data"]
                elif event.get("event") == "control":
                    control = json.loads(event["data"])
                    self.on_messages(text, control["streamNextOffset"])
                    text = ""
                    if control.get("streamClosed"):
                        self.on_closed()

        if time.monotonic() < began + DURABLE_EVENTS_S:
            self.retry("the response has ended")


class DurablePolls(DurableConsumer):
    def read(self) -> None:
        try:
            with self.get(self.path("long-poll"), {}, POLL_S) as response:
                body = response.read()
        except TimeoutError:
            self.change_node()
            return

        if response.status >= 300:
            self.on_failure(failure(body))
            return
        self.on_messages(body.decode(), response.headers["stream-next-offset"])
        if response.headers["stream-closed"]:
            self.on_closed()


def events_of(response: HTTPResponse) -> Iterator[dict[str, str]]:
    """The complete events, also those without an id."""
    event: dict[str, str] = {}
    for line in response:
        if line == b"\n":
            yield event
            event = {}
        else:
            name, _, value = line.decode().rstrip("\n").partition(":")
            event[name] = value.removeprefix(" ")
