"""Append sessions whose sequence numbers are used again, by retries and by other writes.

A retry gets its first answer, whatever has happened since. Another write is refused, unless the manual says that the
leader cannot tell it from a retry. Neither changes anything.
"""

import json
import time
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from checks import describe
from cluster import NODES
from limits import accept, settle
from model import ADMIN
from ports import Outcome, Reply
from rules import Rule, equal, require
from world import Expect, World

STEPS = 80


@dataclass(frozen=True)
class Write:
    """A request. Two writes are equal if they make the same changes, by whichever route."""

    kind: str
    # The stream, topic or key; empty for the plain log.
    target: str
    count: int
    path: str = field(compare=False)
    body: str = field(compare=False)


@dataclass
class Stored:
    write: Write
    sequence: int
    answer: Any
    # The value of `Episode.upheavals` before the write.
    upheavals: int


class Episode:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        self.prefix = f"sequences-{world.step}."
        self.topic = f"{self.prefix}topic"
        self.partitions = 1
        # Two of the names look like partitions of one topic.
        self.names = [self.topic, f"{self.prefix}chat/1", f"{self.prefix}chat/2"]
        self.session = accept(world, partial(world.http, ADMIN, "POST /v1/append-sessions")).json()["session"]
        self.stored: list[Stored] = []
        # The number of drops and restarts, after which the end of a stream proves nothing.
        self.upheavals = 0

    def play(self) -> None:
        weights = {self.store: 8, self.retry: 8, self.reuse: 16, self.trim: 3, self.grow: 1, self.drop: 2}
        steps = self.random.choices(list(weights), list(weights.values()), k=STEPS)
        steps.insert(self.random.randrange(STEPS), self.restart)
        for step in [self.store, *steps]:
            step()

        # Scheduled records would block the trims of the next episode.
        for name in self.names:
            self.drop_stream(name)

    def draw(self, name: str) -> Write:
        """A write that is valid now."""
        count = self.random.randint(1, 3)
        records = [{"text": "r", "key": str(next(self.world.serials))} for _ in range(count)]
        body = "\n".join(map(json.dumps, records))
        writes = [
            Write("append", "", count, "log?format=json&", body),
            Write("append", name, count, f"log?format=json&stream={name}&", body),
            Write("records", name, count, f"log?format=json&topic={name}&", body),
            Write("schedule", name, count, f"log?format=json&stream={name}&in=1d&", body),
            Write("put", name, 1, "transactions?", json.dumps({"key": name, "value": "v"})),
        ]

        if stream := describe(self.world, name):
            end = stream["next_offset"]
            lines = "\n".join(json.dumps({"topic": name, "text": "r"}) for _ in range(count))
            writes += [
                Write("records", name, count, "transactions?", lines),
                Write("move", name, end, "transactions?", json.dumps({"cursor": "c", "stream": name, "offset": end})),
            ]
        return self.random.choice(writes)

    def send(self, write: Write, sequence: int) -> Reply:
        request = f"POST /v1/{write.path}session={self.session}&sequence={sequence}"
        return settle(self.world, partial(self.world.http, ADMIN, request, write.body.encode()))

    def send_again(self, write: Write, sequence: int) -> Reply:
        before = self.state(write.target)
        reply = self.send(write, sequence)
        equal(self.state(write.target), before, Rule.SEQUENCE, f"the stream after {write} with a used number")
        return reply

    def state(self, name: str) -> tuple[int, int] | None:
        """The next offset of a stream, and the number of its scheduled records."""
        stream = describe(self.world, name) if name else None
        return (stream["next_offset"], stream["scheduled"]) if stream else None

    def store(self) -> None:
        write = self.draw(self.random.choice(self.names))
        sequence = len(self.stored) + 1
        reply = self.send(write, sequence)
        require(reply.is_done, Rule.ACCEPTED, f"{write} was {reply}")
        self.stored.append(Stored(write, sequence, reply.json(), self.upheavals))

    def retry(self) -> None:
        first = self.random.choice(self.stored)
        reply = self.send_again(first.write, first.sequence)
        require(reply.is_done, Rule.SEQUENCE, f"the retry of {first.write} was {reply}")
        self.world.counts["retries in sessions"] += 1

        answer = reply.json()
        if answer != {"repeated": True}:
            for name in ("first", "last", "partitions", "streams", "revision", "scheduled"):
                equal(answer.get(name), first.answer.get(name), Rule.SEQUENCE, f"{name} in the answer to a retry")

    def reuse(self) -> None:
        first = self.random.choice(self.stored)
        write = self.draw(self.random.choice([*self.names, f"{self.prefix}missing"]))
        reply = self.send_again(write, first.sequence)
        if self.may_pass_for_retry(write, first):
            return

        is_refused = reply.outcome is Outcome.REFUSED and reply.code == "conflict"
        is_explained = f"sequence number {first.sequence} " in reply.message
        require(is_refused and is_explained, Rule.SEQUENCE, f"{write} with the number of {first.write} got {reply}")
        self.world.counts["reused sequence numbers"] += 1

    def may_pass_for_retry(self, write: Write, first: Stored) -> bool:
        if write.kind != "append" or first.write.kind != "append" or write.count != first.write.count:
            return write == first.write
        if not write.target or first.upheavals != self.upheavals:
            return True
        stream = describe(self.world, write.target)
        return bool(stream and stream["next_offset"] > first.answer["last"])

    def trim(self) -> None:
        world = self.world
        end = accept(world, partial(world.http, ADMIN, "POST /v1/log", b"end")).json()["last"]
        # Scheduled records may wait before that offset.
        world.read(partial(world.cli, ADMIN, "trim", f"--before={end}"), ["conflict"])

    def grow(self) -> None:
        if describe(self.world, self.topic):
            self.partitions += 1
            command = ("stream", "set", self.topic, f"--partitions={self.partitions}")
            self.world.read(partial(self.world.cli, ADMIN, *command), ["conflict"])

    def drop(self) -> None:
        self.drop_stream(self.random.choice(self.names))

    def drop_stream(self, name: str) -> None:
        world = self.world
        if describe(world, name):
            self.upheavals += 1
            send = partial(world.http, ADMIN, f"DELETE /v1/stream/{name}")
            world.write(send, lambda: not describe(world, name), Expect(may_refuse=["not_found"]))

    def restart(self) -> None:
        self.upheavals += 1
        self.world.restart(*self.random.choice(([self.world.ports.leader()], list(NODES))))


def sequence_episode(world: World) -> None:
    episode = Episode(world)
    world.focus = episode.prefix
    episode.play()


def play(world: World, deadline: float) -> None:
    world.create_cluster("init")
    for _ in range(8):
        world.perform(sequence_episode)
        if time.monotonic() > deadline:
            break
