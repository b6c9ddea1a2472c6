"""The records of one scene, and what has removed them."""

import enum
import json
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from checks import describe
from cluster import NODES
from limits import Send, accept
from model import ADMIN
from rules import Rule, patiently
from world import Expect, World

# The stream of records that belong only to the log.
PLAIN = ""
# A tombstone has no payload, so a scene has at most one.
TOMBSTONE = ""
DELETED_KEY = "deleted"
REPLACED_KEY = "replaced"
# These records fill the buffers between a node and a reader that stands still.
BALLAST_APPENDS = 14
BALLAST_RECORDS = 10
BALLAST_BYTES = 100_000
# A trim waits this long for the time of its last record, and then goes ahead without it.
TRIM_TIME_S = 1


class Removal(enum.Enum):
    LOG_TRIM = "a trim of the log"
    STREAM_TRIM = "a trim of a stream"
    DROP = "a drop"
    COMPACTION = "compaction"
    ROLLBACK = "a restore or a cold copy"


@dataclass(eq=False)
class Record:
    # The first word of the payload, by which every format identifies the record.
    label: str
    # The moment of the append. Moments are serial numbers, and order all that happens in a run.
    moment: int
    stream: str
    offset: int
    log_offset: int
    timestamp: int
    key: str | None
    # The moment of each removal.
    removals: dict[Removal, int] = field(default_factory=dict)

    def __repr__(self) -> str:
        return f"{self.label or 'tombstone'} ({self.stream} {self.offset}, log {self.log_offset})"

    def is_removed(self, *causes: Removal, before: float = float("inf")) -> bool:
        return any(moment < before for cause, moment in self.removals.items() if cause in causes)


def end_label(stream: str) -> str:
    """The label of a stream's last record in a scene."""
    return f"end-of-{stream}"


class History:
    """One topic, a neighbour with the same prefix, and plain records, in a log that begins with them."""

    def __init__(self, world: World, is_compacted: bool) -> None:
        self.world = world
        self.random = world.random
        self.prefix = f"scene{world.step}."
        self.topic = f"{self.prefix}orders"
        self.neighbour = f"{self.prefix}notes"
        self.is_compacted = is_compacted
        self.partitions = 0
        self.records: list[Record] = []
        # The moments of the topic's drops, and of its growth from one partition to several.
        self.drops: list[int] = []
        self.splits: list[int] = []
        self.rollbacks: list[int] = []
        # The records of trims that were so slow that they may have stored no time.
        self.untimed: list[Record] = []

    def now(self) -> int:
        return next(self.world.serials)

    def partition(self, number: int) -> str:
        return f"{self.topic}/{number}" if number else self.topic

    def topic_streams(self) -> list[str]:
        return [self.partition(number) for number in range(self.partitions)]

    def streams(self) -> list[str]:
        return [*self.topic_streams(), self.neighbour, PLAIN]

    def present(self) -> list[Record]:
        """The records whose offsets still mean them, even if they are trimmed or compacted."""
        return [record for record in self.records if not record.is_removed(Removal.DROP, Removal.ROLLBACK)]

    def command(self, *arguments: str) -> None:
        accept(self.world, partial(self.world.cli, ADMIN, *arguments))

    def begin(self, partitions: int) -> None:
        for line in self.world.get("/v1/log?from=-1&preview=1").lines():
            self.command("trim", "--force", f"--before={line['offset'] + 1}")
        accept(self.world, partial(self.world.http, ADMIN, f"PUT /v1/stream/{self.neighbour}"))
        self.create_topic(partitions)

        if self.is_compacted:
            self.append(self.topic, key=DELETED_KEY)
            self.append(self.topic, key=REPLACED_KEY)

    def create_topic(self, partitions: int) -> None:
        """Only Kafka's port can shorten the life of tombstones."""
        world = self.world
        settings = {"cleanup.policy": "compact,delete", "delete.retention.ms": "0"} if self.is_compacted else {}
        configs = [{"name": name, "value": value} for name, value in settings.items()]
        topics = [{"name": self.topic, "count": partitions, "configs": configs}]
        create = partial(world.kafka, ADMIN, "CreateTopics", topics=topics)
        world.write(create, lambda: bool(describe(world, self.topic)), Expect())
        self.partitions = partitions

    def write(self) -> None:
        """Appends to each stream at least once."""
        streams = [*self.streams(), *self.random.choices(self.topic_streams() or [PLAIN], k=2)]
        self.random.shuffle(streams)
        for stream in streams:
            self.append(stream, self.random.randint(1, 3))

    def write_ballast(self) -> None:
        for _ in range(BALLAST_APPENDS):
            self.append(self.topic, BALLAST_RECORDS, size=BALLAST_BYTES)

    def write_ends(self) -> None:
        for stream in self.streams():
            self.store(stream, [end_label(stream)])

    def append(self, stream: str, count: int = 1, key: str | None = None, size: int = 0) -> None:
        self.store(stream, [f"r{self.now()}" for _ in range(count)], key, size)

    def store(self, stream: str, labels: list[str], key: str | None = None, size: int = 0) -> None:
        world = self.world
        values = [{"null": True} if label == TOMBSTONE else {"text": label.ljust(size)} for label in labels]
        body = "".join(json.dumps({**value, **({"key": key} if key else {})}) + "\n" for value in values)
        request = f"POST /v1/log?format=json&stream={stream}" if stream else "POST /v1/log?format=json"
        headers = {"idempotency-key": str(self.now())}
        first = accept(world, partial(world.http, ADMIN, request, body.encode(), headers)).json()["first"]

        last = world.get("/v1/log?from=-1&preview=1").json()
        log_first = last["offset"] - len(labels) + 1
        for number, label in enumerate(labels):
            record = Record(label, self.now(), stream, first + number, log_first + number, last["timestamp"], key)
            self.records.append(record)

    def remove(self, cause: Removal, records: Iterable[Record]) -> None:
        moment = self.now()
        for record in records:
            record.removals.setdefault(cause, moment)

    def trim(self, cause: Removal, records: list[Record], send: Send) -> None:
        began = time.monotonic()
        accept(self.world, send)
        if time.monotonic() - began >= TRIM_TIME_S:
            self.untimed += records
        self.remove(cause, records)

    def observe_compaction(self) -> None:
        """Waits until all nodes have the same records with keys, and notes which ones compaction has removed."""
        keyed = [record for record in self.present() if record.key and not record.removals]
        if not keyed:
            return

        world = self.world
        request = f"GET /v1/log?topic={self.topic}&partition=0&preview=1"
        for _ in patiently(Rule.LIVE, "all nodes to have the same compacted records"):
            replies = [world.read(partial(world.http, ADMIN, request, node=node), ["conflict"]) for node in NODES]
            kept = [{line.get("offset") for line in reply.lines()} for reply in replies if reply.is_done]
            if len(kept) == len(NODES) and kept.count(kept[0]) == len(kept):
                break

        latest = {record.key: record for record in self.present()}
        removable = [record for record in keyed if record.label == TOMBSTONE or latest[record.key] is not record]
        self.remove(Removal.COMPACTION, (record for record in removable if record.offset not in kept[0]))
