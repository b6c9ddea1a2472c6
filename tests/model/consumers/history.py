"""What was written, and which of it each source delivers.

There is one writer, which repeats a request until it succeeds. So a write, a trim or a drop is
entered here before it is sent, and no consumer can see one that the history lacks.
"""

import zlib
from dataclasses import dataclass, field

from model import ADMIN, SHOP, Caller

TOPIC = "orders"
PARTITIONS = (TOPIC, f"{TOPIC}/1", f"{TOPIC}/2")
PREFIX = "s"
BUSY = "shop-busy"
# Has the prefix, but the restricted caller may not read it.
SECRET = "secret"
# Is closed, dropped and created again.
REUSED = "shop-reused"
# Gets records only when the consumers must catch up.
IDLE = "idle"
# Gets more bytes than the buffers of a stalled consumer hold.
BULK = "shop-bulk"
STREAMS = (BUSY, SECRET, REUSED, IDLE, BULK)
KEY_PREFIX = "watched/"

# A payload begins with its serial number. Its last character separates the messages of Durable
# Streams, which arrive concatenated.
SERIAL_DIGITS = 8
TERMINATOR = ";"


@dataclass(eq=False)
class Entry:
    """A record, or a change of a key."""

    # The offset in the log, or the revision.
    serial: int
    size: int
    stream: "Source | None" = None
    stream_offset: int = 0
    is_acknowledged: bool = False
    is_trimmed_from_log: bool = False
    is_trimmed_from_stream: bool = False
    # The application's state before this record.
    state_before: int = 0

    def text(self) -> str:
        return f"{self.serial:0{SERIAL_DIGITS}}".ljust(self.size, "s" if self.stream else "p") + TERMINATOR

    @property
    def is_dropped(self) -> bool:
        return self.stream is not None and self.stream.is_dropped

    @property
    def is_gone(self) -> bool:
        return self.is_trimmed_from_log or self.is_trimmed_from_stream or self.is_dropped


@dataclass(eq=False)
class Source:
    # "log", "stream", "topic", "prefix" or "keys".
    kind: str
    name: str = ""
    caller: Caller = ADMIN
    entries: list[Entry] = field(default_factory=list)
    index_of_serial: dict[int, int] = field(default_factory=dict)
    is_closed: bool = False
    is_dropped: bool = False

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".strip() + ("" if self.caller is ADMIN else f" as {self.caller.name}")

    @property
    def is_set(self) -> bool:
        return self.kind in ("topic", "prefix")

    def add(self, entry: Entry) -> None:
        self.index_of_serial[entry.serial] = len(self.entries)
        self.entries.append(entry)

    def acknowledged(self) -> int:
        """The number of acknowledged entries."""
        count = len(self.entries)
        while count and not self.entries[count - 1].is_acknowledged:
            count -= 1
        return count

    def first_intact(self) -> int:
        """The index after the last entry that is gone."""
        return max((index + 1 for index, entry in enumerate(self.entries) if entry.is_gone), default=0)

    def position(self, index: int) -> int:
        """The offset from which, or the revision after which, a read begins with entry `index`."""
        if self.kind == "stream" or index == 0:
            return index
        previous = self.entries[index - 1].serial
        return previous if self.kind == "keys" else previous + 1


class History:
    def __init__(self) -> None:
        self.log = Source("log")
        self.streams = {name: Source("stream", name) for name in (*STREAMS, *PARTITIONS)}
        self.topic = Source("topic", TOPIC)
        self.prefix = Source("prefix", PREFIX)
        self.restricted_prefix = Source("prefix", PREFIX, SHOP)
        self.keys = Source("keys", KEY_PREFIX)
        self.revision = 0
        self.state = 0

    def sources(self) -> list[Source]:
        streams = [self.streams[name] for name in (BUSY, REUSED, IDLE)]
        return [self.log, *streams, self.topic, self.prefix, self.restricted_prefix, self.keys]

    def add_record(self, name: str | None, size: int) -> Entry:
        entry = Entry(len(self.log.entries), size, state_before=self.state)
        if name:
            entry.stream = self.streams[name]
            entry.stream_offset = len(entry.stream.entries)
            entry.stream.add(entry)
            if name in PARTITIONS:
                self.topic.add(entry)
            elif name.startswith(PREFIX):
                self.prefix.add(entry)
                if name != SECRET:
                    self.restricted_prefix.add(entry)

        self.log.add(entry)
        self.state = next_state(self.state, entry.text())
        return entry

    def add_change(self, key: str) -> Entry:
        self.revision += 1
        entry = Entry(self.revision, size=20)
        if key.startswith(KEY_PREFIX):
            self.keys.add(entry)
        return entry


def next_state(state: int, text: str) -> int:
    """The application of the snapshots: a checksum of the records that belong to no stream."""
    return zlib.crc32(text.encode(), state) if text[SERIAL_DIGITS] == "p" else state
