"""Replays of a compacted topic under faults. Each must end in a table that existed during it, or in an error.

A node notices a slow reader only after some megabytes of buffers are full. Such a topic does not fit on the small
disks of the other features, so these episodes have a cluster of their own.
"""

import itertools
import json
import signal
import sys
import time

from checks import describe
from cluster import NODES
from model import ADMIN
from ports import Reply
from replay_readers import Change, ClientReader, CommandReader, HttpReader, KafkaReader, Reader, Table
from rules import Rule, require
from world import Expect, World

# The keys whose first values come before and after the ballast.
EARLY_KEYS = tuple("abcdef")
LATE_KEYS = tuple("uvwxyz")
# Large records that fill the buffers between a node and its reader.
BALLAST_RECORDS = 280
BALLAST_BYTES = 50_000
SELECTIONS = ("partition", "topic", "prefix")


class Episode:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        self.topic = f"table-{world.step}."
        self.partitions = self.random.choice((1, 1, 2))
        self.tombstones_expire = self.random.random() < 0.5
        # All acknowledged changes, with their partitions.
        self.history: list[tuple[int, Change]] = []
        # The running readers, with the length of the history at their start.
        self.readers: dict[Reader, int] = {}
        self.passes = 0

    def play(self) -> None:
        self.create()
        self.start_readers(None)

        faults = [self.grow, self.change_leader, self.restart_node, self.lag, self.move_readers, self.move_readers]
        steps = [self.overtake, *self.random.sample([*faults, self.overtake], 3)]
        self.random.shuffle(steps)
        for step in steps:
            self.world.log(f"== {step.__name__}")
            step()

        self.start_readers(None, 1)
        for reader in list(self.readers):
            self.advance(reader, sys.maxsize)

    def create(self) -> None:
        world = self.world
        settings = {
            "cleanup.policy": "compact",
            "compression.type": "gzip",
            "delete.retention.ms": "0" if self.tombstones_expire else "86400000",
        }
        configs = [{"name": name, "value": value} for name, value in settings.items()]
        topics = [{"name": self.topic, "count": self.partitions, "configs": configs}]
        world.write(
            lambda: world.kafka(ADMIN, "CreateTopics", topics=topics),
            lambda: bool(describe(world, self.topic)),
            Expect(),
        )

        for key in EARLY_KEYS:
            self.append([self.new_value(key)])
        for first in range(0, BALLAST_RECORDS, 10):
            ballast = [self.new_value(f"ballast-{number}") for number in range(first, first + 10)]
            self.append(ballast, "&partition=0", BALLAST_BYTES)
        for key in LATE_KEYS:
            self.append([self.new_value(key)])
        if self.random.random() < 0.7:
            self.compact()

        # These tombstones lie before the end of the first readers.
        if self.random.random() < 0.5:
            self.change_keys()

    def new_value(self, key: str) -> Change:
        return Change(key, next(self.world.serials))

    def append(self, changes: list[Change], parameters: str = "", size: int = 0) -> None:
        """Appends changes that all go to one partition."""
        body = ""
        for change in changes:
            value = {"null": True} if change.serial is None else {"text": str(change.serial).ljust(size)}
            body += json.dumps({"key": change.key, **value}) + "\n"

        request = f"POST /v1/log?format=json&topic={self.topic}{parameters}"
        headers = {"idempotency-key": str(next(self.world.serials))}
        reply = self.world.write(
            lambda: self.world.http(ADMIN, request, body.encode(), headers), lambda: False, Expect(is_idempotent=True)
        )
        assert reply
        self.history += [(reply.json()["partition"], change) for change in changes]

    def change_keys(self) -> None:
        for key in self.random.sample(EARLY_KEYS + LATE_KEYS, 5):
            self.append([Change(key, None) if self.random.random() < 0.4 else self.new_value(key)])

    def compact(self) -> None:
        self.passes += 1
        self.world.read(lambda: self.world.cli(ADMIN, "archive", "now"))

    def overtake(self) -> None:
        self.change_keys()
        self.compact()
        # Only a second pass removes the tombstones.
        if self.tombstones_expire and self.random.random() < 0.7:
            self.compact()

    def grow(self) -> None:
        def send() -> Reply:
            return self.world.kafka(
                ADMIN, "CreatePartitions", topics=[{"name": self.topic, "count": self.partitions + 1}]
            )

        self.world.write(send, lambda: bool(describe(self.world, f"{self.topic}/{self.partitions}")), Expect())
        self.partitions += 1

    def change_leader(self) -> None:
        self.world.cli(ADMIN, "transfer", self.pick_follower())
        self.world.cluster.epoch += 1
        self.world.await_service()

    def restart_node(self) -> None:
        self.world.restart(self.random.choice(NODES))

    def lag(self) -> None:
        """A follower misses a pass, and gets new readers while it catches up."""
        cluster = self.world.cluster
        node = self.pick_follower()
        process = cluster.running.pop(node)
        process.send_signal(signal.SIGSTOP)
        try:
            self.overtake()
        finally:
            process.send_signal(signal.SIGCONT)
            cluster.running[node] = process
        self.start_readers(node, 2)

    def pick_follower(self) -> str:
        return self.random.choice(sorted(set(NODES) - {self.world.ports.leader()}))

    def start_readers(self, node: str | None, count: int = 4) -> None:
        readers: list[Reader] = []
        for kind in itertools.islice(itertools.cycle((CommandReader, HttpReader)), count):
            selection = self.random.choice(SELECTIONS)
            readers.append(kind(self.world, self.topic, selection, node or self.random.choice((None, None, *NODES))))
        for _ in range(count // 2 + 1 if self.world.languages.kinds else 0):
            selection = self.world.languages.random.choice(SELECTIONS)
            readers.append(ClientReader(self.world, self.topic, selection, node))
        if not self.tombstones_expire and not self.readers:
            readers.append(KafkaReader(self.world, self.topic, "partition", None))

        for reader in readers:
            self.readers[reader] = len(self.history)
            self.advance(reader, self.random.randint(1, 12))

    def move_readers(self) -> None:
        for reader in list(self.readers):
            if self.random.random() < 0.4:
                self.world.log(f"disconnect {reader}")
                reader.disconnect()
            else:
                self.advance(reader, self.random.choice((3, 40, BALLAST_RECORDS)))

    def advance(self, reader: Reader, count: int) -> None:
        reader.advance(count)
        if reader.is_done:
            self.judge(reader, self.readers.pop(reader))

    def judge(self, reader: Reader, began: int) -> None:
        self.world.counts["refused replays" if reader.error else "replays"] += 1
        if reader.error:
            may_fail = self.tombstones_expire or self.passes > 3
            require(reader.error == "conflict" and may_fail, Rule.RESUMES, f"{reader} fails with {reader.error}")
            return

        table: Table = {}
        differences = []
        for length, (partition, change) in enumerate(self.history, 1):
            if partition == 0 or reader.selection != "partition":
                change.apply(table)
            if length >= began:
                differences.append(sorted(table.items() ^ reader.table.items()))

        nearest = min(differences, key=len)
        extra = [item for item in nearest if item in reader.table.items()]
        missing = [item for item in nearest if item not in extra]
        require(not nearest, Rule.TABLE, f"{reader} has {extra[:9]} and lacks {missing[:9]}, against the nearest table")


def replay_episode(world: World) -> None:
    episode = Episode(world)
    world.focus = episode.topic
    try:
        episode.play()
    finally:
        for reader in episode.readers:
            reader.changes.close()


def play(world: World, deadline: float) -> None:
    world.create_cluster("init")
    for _ in range(4):
        world.perform(replay_episode)
        if time.monotonic() > deadline:
            break
