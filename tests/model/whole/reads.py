"""What a reader asks for, what it answers, and how a seed draws a read."""

import enum
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from whole.history import PLAIN, History, Record, Removal

EPOCH = datetime.fromtimestamp(0, UTC)
COMMAND = "command"
HTTP = "HTTP"


class Source(enum.Enum):
    LOG = "log"
    # The topic's name as a stream, however many partitions it has.
    STREAM = "stream"
    PARTITION = "partition"
    TOPIC = "topic"
    PREFIX = "prefix"


class Start(enum.Enum):
    BEGINNING = "beginning"
    OFFSET = "offset"
    AFTER = "after"
    CURSOR = "cursor"
    TIME = "time"
    LAST = "last"
    END = "end"


@dataclass
class Read:
    history: History
    source: Source
    partition: int
    # `COMMAND`, `HTTP`, or a kind of client.
    port: str
    format: str
    follows: bool
    skips_trimmed: bool
    start: Start = Start.BEGINNING
    # The record whose offset, id or time is the start.
    anchor: Record | None = None
    # The time in milliseconds, or the N of `-N`.
    number: int = 0
    is_leaderless: bool = False
    # Whether a restore is going to replace the cluster, and the reader's credentials with it.
    loses_cluster: bool = False
    # The moments before the reader's start, and after its first record or its end.
    began: int = 0
    opened: int = 0

    def __str__(self) -> str:
        options = " ".join(f"{name}={value}" for name, value in (self.selection() | self.position()).items())
        flags = {"follow": self.follows, "skip_trimmed": self.skips_trimmed, "no leader": self.is_leaderless}
        words = [self.format, f"start {self.start.value}", *(flag for flag, is_set in flags.items() if is_set)]
        return f"{self.port}: {options} ({', '.join(words)})"

    @property
    def is_single(self) -> bool:
        """Whether the read counts in a stream's offsets, and not in the log's."""
        return self.source in (Source.STREAM, Source.PARTITION)

    @property
    def resumes(self) -> bool:
        """Whether the reader may have got earlier records before this read."""
        return self.start in (Start.AFTER, Start.CURSOR) or (
            self.start is Start.OFFSET and self.position()["from"] != "0"
        )

    def covers(self, stream: str) -> bool:
        if self.is_single:
            return stream == self.history.partition(self.partition)
        if self.source is Source.TOPIC:
            return stream.startswith(self.history.topic)
        return self.source is Source.LOG or stream != PLAIN

    def selection(self) -> dict[str, str]:
        """The parameters of `GET /v1/log` that name the source. The command's options have the same names."""
        topic = self.history.topic
        return {
            Source.LOG: {},
            Source.STREAM: {"stream": topic},
            Source.PARTITION: {"topic": topic, "partition": str(self.partition)},
            Source.TOPIC: {"topic": topic},
            Source.PREFIX: {"prefix": self.history.prefix},
        }[self.source]

    def position(self) -> dict[str, str]:
        """The parameter that names the start. For a cursor, it is where the cursor is set."""
        if self.start is Start.TIME:
            return {"from": f"@{(EPOCH + timedelta(milliseconds=self.number)).isoformat()}"}
        if self.anchor:
            offset = self.anchor.offset if self.is_single else self.anchor.log_offset
            return (
                {"after": f"{offset}-{self.anchor.timestamp}"} if self.start is Start.AFTER else {"from": str(offset)}
            )
        return {"from": {Start.BEGINNING: "start", Start.LAST: f"-{self.number}", Start.END: "end"}[self.start]}


@dataclass
class Answer:
    labels: list[str] = field(default_factory=list)
    # The number of records, in the format `none`.
    count: int | None = None
    # A code of graven, `cut` for an HTTP response that breaks off, or `hangs` for a reader that never gets there.
    error: str = ""
    message: str = ""
    # The reports of gaps; `None` at a port that does not show them.
    reports: list[str] | None = field(default_factory=list)
    # Whether the reader's connection may have broken without a fault of the read.
    is_disturbed: bool = False
    # The number of records before each request with `Last-Event-ID`.
    resumed_after: list[int] = field(default_factory=list)


def draw_read(history: History, starts: list[Start], port: str | None = None) -> Read:
    random = history.random
    kinds = history.world.languages.kinds
    # The same number of draws with and without the clients.
    client = random.choice(("blocking", "asyncio", "js", "js"))
    port = port or random.choice((COMMAND, COMMAND, HTTP, client if client in kinds else HTTP))

    source = random.choice((*Source, Source.TOPIC))
    partition = random.choice((0, random.randrange(history.partitions or 1))) if source is Source.PARTITION else 0
    follows = random.random() < 0.5
    format = random.choice(("raw", "json", "hex", "raw" if follows else "none"))
    if port != COMMAND:
        format = "events" if follows else "lines"

    read = Read(history, source, partition, port, format, follows, skips_trimmed=random.random() < 0.25)
    has_cursors = port == COMMAND or (port != HTTP and source is not Source.LOG)
    starts = [start for start in starts if start is not Start.CURSOR or (has_cursors and source is not Source.PREFIX)]
    draw_start(read, random.choice(starts))
    return read


def draw_start(read: Read, start: Start) -> None:
    history = read.history
    random = history.random
    # Only an id or a time can tell that its record is from another history, or from an earlier stream.
    known = history.records if start in (Start.AFTER, Start.TIME) else history.present()
    known = [record for record in known if read.covers(record.stream)]

    if start in (Start.BEGINNING, Start.LAST, Start.END) or not known:
        read.start = start if known else Start.BEGINNING
        read.number = random.randint(1, 12)
        return

    # Most faults lie at removed records, above all at the last ones.
    removed = [record for record in known if record.removals]
    before_tombstone = [record for record in known[:8] if history.is_compacted]
    lost = [record for record in known if record.is_removed(Removal.ROLLBACK)]
    read.start = start
    read.anchor = random.choice(random.choice((known, removed[-2:], before_tombstone or lost or removed)) or known)
    if start is Start.TIME:
        read.number = read.anchor.timestamp + random.choice((0, 1))
