"""Random combinations of a read's options, which must give the same records and the same end by every way in.

An episode writes a history, removes parts of it in every way that a cluster can, and then reads what is at rest.
Reads whose bounds depend on the moment follow, beside a writer.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial

from cluster import NODES, SEGMENT_BYTES
from limits import accept
from model import ADMIN, Selection
from ports import Reply
from read_ways import Options, Result, by_client, by_command, by_cut_command, by_events, by_lines
from rules import Rule, equal, patiently, require
from world import World

APPENDS = 40
READS = 60
REFUSALS = ("trimmed", "conflict")
# Large enough that a cut connection has mostly delivered some records: TLS sends 16 KiB at once.
RECORD_BYTES = 3000
# More records than the head of the next append can count.
LARGE_COUNT = 66_000
# More records than the log has without the large append.
LOG_RECORDS_MAX = 500
# The archive keeps dead records that are younger than three seconds.
DEAD_AFTER_S = 3.1
EPOCH = datetime.fromtimestamp(0, UTC)

PLAIN = ""
TOPIC = "app.orders"
TABLE = "app.table"
LARGE = "app.large"
SCRATCH = "scratch"
STREAMS = (TOPIC, f"{TOPIC}/1", TABLE, LARGE)
SOURCES: list[Options] = [
    {},
    {},
    {"prefix": "app."},
    {"topic": TOPIC},
    *({"topic": TOPIC, "partition": number} for number in "01"),
    *({selection: name} for selection in ("stream", "topic") for name in (TABLE, LARGE)),
]


@dataclass
class Written:
    stream: str
    offset: int
    log_offset: int
    timestamp: int
    key: str | None
    is_trimmed: bool = False
    is_replaced: bool = False

    def place(self, source: Options) -> int:
        return self.offset if is_single(source) else self.log_offset

    def id(self, source: Options) -> str:
        return f"{self.place(source)}-{self.timestamp}"

    def belongs_to(self, source: Options) -> bool:
        if "partition" in source:
            return self.stream == f"{source['topic']}/{source['partition']}".removesuffix("/0")
        if "stream" in source:
            return self.stream == source["stream"]
        return self.stream.startswith(source.get("topic") or source.get("prefix", ""))


def is_single(source: Options) -> bool:
    return "stream" in source or "partition" in source


def at(timestamp: int) -> str:
    return f"@{(EPOCH + timedelta(milliseconds=timestamp)).isoformat()}"


class History:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        # Of the large append, only the last records.
        self.records: list[Written] = []
        # The records of an earlier stream with the name `TABLE`.
        self.foreign: list[Written] = []
        # The offsets that a read of the whole log gets in the end.
        self.in_log: set[int] = set()
        self.log_first = 0

    def write(self) -> None:
        # A plain record keeps the leader from trimming the dead ones after it.
        self.append(PLAIN)
        self.create(TOPIC, {"stream-partitions": "2"})
        self.create(TABLE, {"stream-compact": "true"})
        for _ in range(3):
            self.append(TABLE)
        self.foreign = self.of({"stream": TABLE})
        self.records = self.of({"stream": PLAIN})
        self.drop(TABLE)
        self.create(TABLE, {"stream-compact": "true"})

        names = [*STREAMS, SCRATCH, *self.random.choices([PLAIN, SCRATCH, TABLE, TABLE, *STREAMS], k=APPENDS)]
        self.random.shuffle(names)
        for name in names[:12]:
            self.append(name)
        self.append(LARGE)
        self.append(PLAIN)
        log_first = self.records[-1].log_offset
        self.append(LARGE, LARGE_COUNT)
        large_end = self.records[-1].offset + 1
        for name in [SCRATCH, *names[12:], *STREAMS]:
            self.append(name)

        self.drop(SCRATCH)
        self.trim_stream(LARGE, large_end)
        self.trim_stream(TOPIC, self.random.choice(self.of({"stream": TOPIC})).offset)
        steps: list[Callable[[], None]] = [self.archive, partial(self.trim_log, log_first)]
        for step in self.random.choice((steps[:1], steps, steps[::-1])):
            step()
        self.drop_unarchived()

    def drop_unarchived(self) -> None:
        """Mixes live records with those of a stream that is then dropped, and whose space is not freed."""
        known = len(self.records)
        for name in [SCRATCH, *self.random.choices([PLAIN, SCRATCH, TOPIC], k=6)]:
            self.append(name)
        self.in_log |= {record.log_offset for record in self.records[known:] if record.stream != SCRATCH}
        self.drop(SCRATCH)

    def of(self, source: Options) -> list[Written]:
        return [record for record in self.records if record.belongs_to(source)]

    def create(self, name: str, headers: dict[str, str]) -> None:
        accept(self.world, partial(self.world.http, ADMIN, f"PUT /v1/stream/{name}", headers=headers))

    def drop(self, name: str) -> None:
        self.world.read(partial(self.world.http, ADMIN, f"DELETE /v1/stream/{name}"), ["not_found"])

    def append(self, name: str, count: int | None = None) -> None:
        serial = next(self.world.serials)
        key = self.random.choice(("a", "a", "b", str(serial))) if name == TABLE else None
        count = count or (1 if key else self.random.randint(1, 3))
        body = (b"r" * (1 if count == LARGE_COUNT else RECORD_BYTES) + b"\n") * count
        query = f"topic={name}&key={key}" if key else f"stream={name}" if name else ""
        headers = {"content-type": "application/x-ndjson", "idempotency-key": str(serial)}
        last = accept(self.world, partial(self.world.http, ADMIN, f"POST /v1/log?{query}", body, headers)).json()[
            "last"
        ]

        for record in self.records:
            record.is_replaced |= key is not None and record.key == key
        line = self.world.get("/v1/log?from=-1&preview=1").json()
        for back in reversed(range(min(count, 3))):
            self.records.append(Written(name, last - back, line["offset"] - back, line["timestamp"], key))

    def trim_stream(self, name: str, before: int) -> None:
        gone = [record for record in self.of({"stream": name}) if record.offset < before]
        self.trim(name, gone, "stream", "trim", *Selection(name, name == TOPIC).trim_arguments, f"--before={before}")

    def trim_log(self, before: int) -> None:
        gone = [record for record in self.records if record.log_offset < before]
        # Only a stream with a retention of its own is counted again, and after compaction that may change nothing.
        self.trim(None if self.in_log else TABLE, gone, "trim", "--force", f"--before={before}")
        self.in_log = {offset for offset in self.in_log if offset >= before}
        self.log_first = before

    def trim(self, counted: str | None, gone: list[Written], *command: str) -> None:
        """Trims, and waits until the leader has noted where the trimmed records of the stream `counted` end."""

        def kept_bytes() -> object:
            return self.world.get(f"/v1/streams?prefix={counted}&details").lines()[0]["kept_bytes"]

        before = kept_bytes() if any(record.stream == counted for record in gone) else None
        accept(self.world, partial(self.world.cli, ADMIN, *command))
        for record in gone:
            record.is_trimmed = True

        for _ in patiently(Rule.SPACE, f"the new size of {counted}"):
            if before is None or kept_bytes() != before:
                break

    def archive(self) -> None:
        """Archives until no node has dropped or replaced records."""
        world = self.world
        dead = {record.log_offset for record in self.records if record.is_replaced or record.stream == SCRATCH}
        dead |= {record.log_offset for record in self.of({"stream": LARGE}) if record.is_trimmed}
        time.sleep(DEAD_AFTER_S)

        for _ in patiently(Rule.SPACE, "the archive to remove dead records"):
            # The newest segments stay, and show their trimmed records. Keys fill segments without adding records.
            for _ in range(8):
                world.http(ADMIN, "PUT /v1/keys/filler", b"f" * (SEGMENT_BYTES // 2))
            world.cli(ADMIN, "archive", "now")

            request = f"GET /v1/log?preview=1&count={LOG_RECORDS_MAX}"
            reads = [partial(world.http, ADMIN, request, node=node) for node in NODES]
            logs = [set(Result.of(world.read(read), {}).offsets) for read in reads]
            if logs.count(logs[0]) == len(logs) and len(logs[0]) < LOG_RECORDS_MAX and not logs[0] & dead:
                break

        self.in_log = logs[0]
        live = {record.log_offset for record in self.records if not record.is_trimmed} - dead
        equal(live - self.in_log, set(), Rule.KEPT, "the missing offsets of the log")


class Read:
    """A read whose options are being drawn, and what it must return."""

    def __init__(self, history: History, source: Options) -> None:
        self.history = history
        self.random = history.random
        self.source = source
        self.options = dict(source)
        self.written = history.of(source)
        self.start = 0
        # The trimmed records at or after the read's position.
        self.missed: list[Written] = []
        self.is_foreign = False

        # The whole log shows a stream's trimmed records for as long as it has them.
        present = [record for record in self.written if record.log_offset in history.in_log]
        self.records = [record for record in present if not (source and record.is_trimmed)]

    def draw_start(self) -> None:
        # Most faults lie next to the last trimmed record.
        edge = [record for record in self.written if record.is_trimmed][-2:]
        record = self.random.choice(self.random.choice((edge or self.written, self.written)))
        end = self.written[-1].place(self.source) + 1

        match self.random.choice(("start", "start", "end", "offset", "after", "after", "after", "last", "time")):
            case "end":
                self.options["from"] = "end"
                self.records = []
            case "offset":
                self.options["from"] = str(record.place(self.source))
                self.resume_at(record.place(self.source))
            case "after" if TABLE in self.source.values() and self.random.random() < 0.4:
                self.options["after"] = self.random.choice(self.history.foreign).id(self.source)
                self.is_foreign = True
            case "after":
                self.options["after"] = record.id(self.source)
                self.resume_at(record.place(self.source) + 1)
            case "last":
                count = self.random.randint(1, 12)
                self.options["from"] = f"-{count}"
                self.records = self.records[-count:]
                if is_single(self.source):
                    self.keep(lambda kept: kept.place(self.source) >= end - count)
            case "time":
                # The part "whole" has the times that a trim has passed.
                since = max([record.timestamp + self.random.choice((0, 1)), *(it.timestamp + 1 for it in edge)])
                self.options["from"] = at(since)
                self.keep(lambda kept: kept.timestamp >= since)

        if self.random.random() < 0.25:
            self.options["skip_trimmed"] = "true"
            self.missed = []
        # The option is accepted, and changes nothing.
        if self.random.random() < 0.1:
            self.options["strict"] = "true"

    def resume_at(self, start: int) -> None:
        self.start = start
        self.keep(lambda record: record.place(self.source) >= start)
        self.missed = [record for record in self.written if record.is_trimmed and record.place(self.source) >= start]
        if not self.source:
            # The gaps that streams leave in the log are no loss.
            self.missed = [record for record in self.missed if record.log_offset < self.history.log_first]

    def draw_until(self) -> None:
        # A read of no offsets misses nothing.
        if self.start and self.random.random() < 0.2:
            self.options["until"] = str(self.start)
            self.records = []
            self.missed = []
            return

        later = [record for record in self.written if record.place(self.source) > self.start]
        if not later or self.random.random() < 0.3:
            self.options["until"] = "end"
            return

        record = self.random.choice(later)
        if self.random.random() < 0.5:
            self.options["until"] = str(record.place(self.source))
            self.keep(lambda kept: kept.log_offset < record.log_offset)
        else:
            until = record.timestamp + self.random.choice((0, 1))
            self.options["until"] = at(until)
            self.keep(lambda kept: kept.timestamp < until)

    def draw_count(self) -> None:
        count = self.random.randint(1, 8)
        self.options["count"] = str(count)
        del self.records[count:]

    def keep(self, is_wanted: Callable[[Written], bool]) -> None:
        self.records = list(filter(is_wanted, self.records))

    def check(self, way: Callable[..., Reply], *arguments: object) -> None:
        world = self.history.world
        got = Result.of(world.read(partial(way, world, self.options, *arguments), REFUSALS), self.options)

        expected = Result([record.place(self.source) for record in self.records])
        if self.is_foreign:
            expected = Result([], "conflict")
        # A record that was both replaced and trimmed may count as either.
        elif any(got.error or not record.is_replaced for record in self.missed):
            expected = Result([], "trimmed")
        equal(got, expected, Rule.OPTIONS, f"{way.__name__} with {self.options}")


def read_at_rest(history: History) -> None:
    """Adds one option after the other, because not every way has them all."""
    random = history.random
    languages = history.world.languages
    read = Read(history, random.choice(SOURCES))
    read.draw_start()
    read.check(by_lines)
    if languages.kinds:
        follow_for = languages.random.choice((None, len(read.records) or None))
        read.check(
            by_client, languages.random.choice(languages.kinds), (len(read.records) + 1) * RECORD_BYTES, follow_for
        )

    flags = []
    if random.random() < 0.6:
        read.draw_until()
        is_set = read.source and not is_single(read.source)
        trimmed = [record.log_offset for record in read.written if record.is_trimmed and is_set]
        read.check(by_events, random, max(trimmed, default=-1))
        flags = random.choice(([], ["--follow"]))
    if random.random() < 0.3:
        read.draw_count()
    read.check(by_lines)
    read.check(by_command, *flags)
    if len(read.records) > 8 and random.random() < 0.3:
        read.check(by_cut_command, random.randrange(len(read.records) * RECORD_BYTES), *flags)


def read_future(history: History) -> None:
    """Follows a period that has not begun yet. No record comes after its end to close the read."""
    world = history.world
    source = history.random.choice(({}, {"topic": TOPIC, "partition": "0"}, {"topic": TOPIC}, {"prefix": "app."}))
    since = int(time.time() * 1000) + 1500
    until = since + 2000
    options = {**source, "from": at(since), "until": at(until)}
    ways = [partial(by_command, world, options, "--follow"), partial(by_events, world, options, world.ports.random)]

    with ThreadPoolExecutor() as pool:
        replies = [pool.submit(world.read, way) for way in ways]
        while history.records[-1].timestamp < since + 300:
            history.append(TOPIC)
            time.sleep(0.1)

    expected = Result([record.place(source) for record in history.records if since <= record.timestamp < until])
    for way, reply in zip(ways, replies, strict=True):
        equal(Result.of(reply.result(), options), expected, Rule.OPTIONS, f"{way.func.__name__} with {options}")


def read_busy_tail(history: History) -> None:
    """Reads the last records of a stream that grows meanwhile."""
    world = history.world
    history.append(TOPIC, 2)

    def read_tails() -> None:
        for source in ({"topic": TOPIC, "partition": "0"}, {"topic": TOPIC}, {"prefix": TOPIC}):
            for way in (by_command, by_lines, by_lines):
                options = {**source, "from": "-2"}
                got = Result.of(world.read(partial(way, world, options)), options)
                require(len(got.offsets) == 2, Rule.OPTIONS, f"{way.__name__} with {options} gives {got}")

    with ThreadPoolExecutor() as pool:
        reading = pool.submit(read_tails)
        while not reading.done():
            world.ports.exchange(ADMIN, NODES[0], f"POST /v1/log?stream={TOPIC}", b"r", {})
        reading.result()


def reads_episode(world: World) -> None:
    history = History(world)
    history.write()
    for _ in range(READS):
        read_at_rest(history)
    read_future(history)
    read_busy_tail(history)


def play(world: World, _deadline: float) -> None:
    world.cluster.segment_bytes = SEGMENT_BYTES
    world.create_cluster("init")
    world.perform(reads_episode)
