"""What the cluster should hold, by the rules in docs/. No I/O.

The nodes trim and retire records in the background, so the model has bounds where it cannot have values: a
stream's first offset lies between `Stream.first` and `Stream.removable`.
"""

import base64
import math
from collections import Counter
from dataclasses import dataclass, field
from random import Random

# Failures after which a record becomes a dead letter.
ATTEMPTS = 2
# Upper bound of the metadata of a record with a key, apart from its header's value.
KAFKA_META_BYTES = 80
# Records with this key have headers above 64 KiB.
LARGE_KEY, LARGE_HEADER = b"key1", b"x" * 66_000


def headers_of(key: bytes | None) -> tuple[tuple[bytes, bytes], ...]:
    """The headers of a record, which follow from its key."""
    return ((b"origin", LARGE_HEADER if key == LARGE_KEY else b"model"),) if key else ()


@dataclass(frozen=True)
class Caller:
    name: str
    role: str
    only: tuple[str, ...] = ()
    read: tuple[str, ...] = ()
    cursors: tuple[str, ...] = ()

    def may_write(self, name: str) -> bool:
        return self.role == "admin" or (self.role == "append" and covers(self.only, name))

    def may_read(self, name: str) -> bool:
        return self.role == "admin" or covers(self.only + self.read, name)

    def may_use_cursor(self, name: str, cursor: str) -> bool:
        return self.may_write(name) or (self.may_read(name) and covers(self.cursors, cursor))


def covers(prefixes: tuple[str, ...], name: str) -> bool:
    """Whether a restriction includes `name`. The only names below a topic's are its partitions."""
    starts = (prefix[:-1] if prefix.endswith("*") else prefix.rstrip("/") + "/" for prefix in prefixes)
    return any(f"{name}/".startswith(start) for start in starts)


ADMIN = Caller("admin", "admin")
SHOP = Caller("shop", "append", only=("orders", "shop*"), read=("pri*",), cursors=("aud*",))
MAIL = Caller("mail", "append", only=("let*", "mail/"))
VIEWER = Caller("viewer", "read", read=("orders",), cursors=("audit",))
CALLERS = (ADMIN, SHOP, MAIL, VIEWER)

# There are few names, so that they are reused and features meet. Cursors and groups share theirs.
TOPICS = ("orders", "letters", "prices", "shop/copy")
CURSORS = ("billing", "audit")
# The compacted stream, which the requests for the other topics leave alone.
COMPACTED = "states"


@dataclass(frozen=True)
class Record:
    # Numbers all records in the order of their requests, which is their order in the log.
    serial: int
    size: int
    sent_at: float
    key: bytes | None = None

    @property
    def payload(self) -> bytes:
        """One line that begins with the serial number. Every seventh is not UTF-8."""
        head = b"r%d %s" % (self.serial, b"" if self.serial % 7 else b"\xff")
        return head + base64.b64encode(Random(self.serial).randbytes(self.size * 3 // 4))

    @property
    def stored_bytes(self) -> int:
        """Upper bound of the size that counts for `--keep-bytes`."""
        return self.size + 16 + sum(KAFKA_META_BYTES + len(value) for _, value in headers_of(self.key))


@dataclass(frozen=True)
class Keyed:
    """A record of the compacted stream. Its value is its serial number."""

    serial: int
    key: str | None
    is_tombstone: bool


def serial_of(payload: bytes) -> int:
    return int(payload[1:].split(b" ")[0])


@dataclass(frozen=True)
class Retention:
    # `log`, `forever`, `until-read`, or an age in seconds.
    keep: str | int = "log"
    keep_bytes: int | None = None


@dataclass
class Cursor:
    # Where the cursor was last put. Only a take lets it move on from there.
    offset: int
    was_taken_from: bool = False
    has_workers: bool = False
    # Whether a group has ever committed it.
    is_committed: bool = False
    # Whether a take of unknown outcome may have leased records to nobody.
    has_lost_take: bool = False
    acked: set[int] = field(default_factory=set)
    maybe_acked: set[int] = field(default_factory=set)
    # The offsets of each hold whose lease outlasts the run.
    holds: dict[int, list[int]] = field(default_factory=dict)

    def move(self, offset: int) -> None:
        self.offset, self.acked, self.maybe_acked, self.holds = offset, set(), set(), {}


@dataclass(frozen=True)
class Selection:
    """How a read, a cursor or a queue names one stream."""

    name: str
    # Whether `name` is also the name of a topic with several partitions.
    is_topic: bool

    @property
    def parameters(self) -> list[str]:
        return [f"topic={self.name}", "partition=0"] if self.is_topic else [f"stream={self.name}"]

    @property
    def query(self) -> str:
        return "&".join(self.parameters)

    @property
    def options(self) -> list[str]:
        return [f"--{parameter}" for parameter in self.parameters]

    @property
    def trim_arguments(self) -> list[str]:
        return [self.name, "--partition=0"] if self.is_topic else [self.name]

    def durable_path(self, *parameters: str) -> str:
        """The path of a read in the protocol of Durable Streams."""
        query = "&".join([*parameters, *self.parameters[1:]])
        return f"/v1/stream/{self.name}?{query}".removesuffix("?")


@dataclass(eq=False)
class Stream:
    """A partition of a topic, or a stream without partitions."""

    topic: "Topic"
    index: int = 0
    records: list[Record] = field(default_factory=list)
    # The records before `first` must be gone, those before `removable` may be.
    first: int = 0
    removable: int = 0
    # The number of records that a fork has from its source.
    inherited: int = 0
    cursors: dict[str, Cursor] = field(default_factory=dict)
    # The groups that consumed the topic when this partition was added, and have not committed here yet.
    awaited: set[str] = field(default_factory=set)

    @property
    def name(self) -> str:
        return f"{self.topic.name}/{self.index}" if self.index else self.topic.name

    @property
    def selection(self) -> Selection:
        return Selection(self.name, self.index == 0 and len(self.topic.partitions) > 1)

    @property
    def end(self) -> int:
        return len(self.records)

    def trim(self, before: int) -> None:
        self.first, self.removable = max(self.first, before), max(self.removable, before)

    def count_before(self, serial: int) -> int:
        return sum(record.serial < serial for record in self.records)


@dataclass(eq=False)
class Topic:
    name: str
    # Tells the topic from earlier ones with its name.
    serial: int
    retention: Retention = Retention()
    is_closed: bool = False
    partitions: list[Stream] = field(default_factory=list)
    # The topics from which this one descends by forks. Their names cannot be reused.
    sources: frozenset[str] = frozenset()
    # The groups that have ever committed in a partition.
    groups: set[str] = field(default_factory=set)
    # The number of scheduled records that are not due before the run ends.
    scheduled: int = 0

    def grow(self, count: int) -> list[Stream]:
        added = [Stream(self, index) for index in range(len(self.partitions), count)]
        self.partitions += added
        return added


@dataclass(frozen=True)
class Member:
    caller: Caller
    id: str
    generation: int
    topic: str


@dataclass
class Group:
    member: Member | None = None
    # The restricted caller that made the group's first commit, as long as that offset exists.
    founder: Caller | None = None
    # All who have joined or committed.
    users: set[Caller] = field(default_factory=set)


@dataclass
class Model:
    topics: dict[str, Topic] = field(default_factory=dict)
    groups: dict[str, Group] = field(default_factory=lambda: {name: Group() for name in CURSORS})
    # Value and revision. The revision is unknown after a lost answer.
    keys: dict[str, tuple[str, int | None]] = field(default_factory=dict)
    revision: int = 0
    # The records outside of streams, by their offset in the log.
    plain: dict[int, Record] = field(default_factory=dict)
    # The serial numbers of all records that were ever stored.
    stored: set[int] = field(default_factory=set)
    # The serial numbers of the records of dropped streams, of which forks may still have some.
    dropped: set[int] = field(default_factory=set)
    # The serial number of the last record of each dropped stream, by name.
    dropped_ends: dict[str, int] = field(default_factory=dict)
    # Serial numbers: a trim of the log has removed all earlier records, or the log's retention may have.
    log_trimmed: int = 0
    log_removable: int = 0
    # The records of the compacted stream, once that exists.
    compacted: list[Keyed] | None = None
    # Upper bound of the failed attempts, by stream, cursor and serial number.
    failures: Counter[tuple[str, str, int]] = field(default_factory=Counter)

    def streams(self) -> list[Stream]:
        return [stream for topic in self.topics.values() for stream in topic.partitions]

    def create(self, topic: Topic, partitions: int = 1) -> Topic:
        self.topics[topic.name] = topic
        topic.grow(partitions)
        return topic

    def drop(self, topic: Topic) -> None:
        del self.topics[topic.name]
        self.dropped |= {record.serial for stream in topic.partitions for record in stream.records}
        self.dropped_ends |= {stream.name: stream.records[-1].serial for stream in topic.partitions if stream.records}
        for name in topic.groups:
            self.groups[name].founder = None

    def hidden(self) -> set[int]:
        """The serial numbers that no reader of the log may get, because their streams were dropped."""
        readable = (stream.records[min(stream.first, stream.inherited) :] for stream in self.streams())
        return self.dropped - {record.serial for records in readable for record in records}

    def add_partition(self, topic: Topic) -> None:
        """Adds a partition, which gets the cursors that all older ones have, or waits for their group."""
        older = list(topic.partitions)
        [added] = topic.grow(len(older) + 1)
        for name, group in self.groups.items():
            cursors = [stream.cursors[name] for stream in older if name in stream.cursors]
            if len(cursors) < len(older):
                continue
            if group.member and group.member.topic == topic.name and all(it.is_committed for it in cursors):
                added.awaited.add(name)
            elif name not in topic.groups:
                added.cursors[name] = Cursor(0)

    def is_reserved(self, name: str) -> bool:
        return any(name in topic.sources for topic in self.topics.values())

    def trim_log(self, serial: int) -> None:
        self.log_trimmed, self.log_removable = max(self.log_trimmed, serial), max(self.log_removable, serial)
        for stream in self.streams():
            stream.trim(stream.count_before(serial))

    def bytes_under_log_retention(self) -> int:
        """Upper bound of the size of the live records that follow the log's retention."""
        following = [stream for stream in self.streams() if stream.topic.retention == Retention()]
        records = {record for stream in following for record in stream.records[stream.first :]}
        return sum(record.stored_bytes for record in records | set(self.plain.values()))

    def allow_removals(self, now: float, is_log_large: bool) -> None:
        """Raises `removable` to what retention may trim at present. Must run before and after each change."""
        if is_log_large:
            self.log_removable = max(self.stored, default=0) + 1
        for stream in self.streams():
            stream.removable = max(stream.removable, self.expired(stream, now), surplus(stream))
            if stream.topic.retention == Retention():
                # The log may also have expired around the stream while that had a retention of its own.
                passed = sum(record.serial < self.log_removable for record in stream.records)
                stream.removable = max(stream.removable, stream.end if is_log_large else passed)

    def expired(self, stream: Stream, now: float) -> int:
        keep = stream.topic.retention.keep
        if isinstance(keep, int):
            return sum(record.sent_at + keep <= now for record in stream.records)
        if keep != "until-read":
            return 0
        if any(self.groups[name].member for name in stream.awaited):
            return 0
        return min((self.furthest(stream, name) for name in stream.cursors), default=0)

    def furthest(self, stream: Stream, name: str) -> int:
        """Upper bound of a cursor's offset: the first record that is not acknowledged, given up or trimmed."""
        cursor = stream.cursors[name]
        if not cursor.was_taken_from:
            return cursor.offset
        for offset in range(max(cursor.offset, stream.removable), stream.end):
            failures = self.failures[stream.name, name, stream.records[offset].serial]
            if offset not in cursor.maybe_acked and failures < ATTEMPTS:
                return offset
        return stream.end


def surplus(stream: Stream) -> int:
    """The number of records that `--keep-bytes` does not need. A fork counts only its own."""
    missing = stream.topic.retention.keep_bytes or math.inf
    for offset in reversed(range(stream.inherited, stream.end)):
        missing -= stream.records[offset].stored_bytes
        if missing <= 0:
            return offset
    return 0
