"""Shared tables at their limits. Each episode fills one table, makes requests that need room in it, and frees some.

Such a request either takes effect, or is refused with the limit that was reached and changes nothing.
The tables of streams and keys are filled here, the others in full_appends.py and full_coordination.py.
"""

import itertools
import json
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from random import Random

import full_appends
import full_coordination
from checks import describe
from limits import (
    FORKS,
    KEY_BYTES,
    PRODUCERS,
    STREAM_BYTES,
    STREAMS,
    check_names_limit,
    raise_violations,
    through_clients,
)
from model import ADMIN
from ports import Reply
from rules import Rule, equal, require
from world import Expect, World

TEXT = {"content-type": "text/plain"}


def attempt(world: World, limit: str, send: Callable[[], Reply], happened: Callable[[], bool]) -> Reply | None:
    """Makes a request that `limit` may refuse. Returns the refusal, or `None` if the request took effect."""
    replies: list[Reply] = []

    def record() -> Reply:
        replies.append(send())
        return replies[-1]

    if world.write(record, happened, Expect(may_refuse=["conflict"])):
        require(happened(), Rule.KEPT, f"a request near the limit of {limit} succeeded without an effect")
        return None
    require(not happened(), Rule.LIMIT, f"a request that the limit of {limit} refused had an effect")
    return replies[-1]


def create(world: World, limit: str, name: str, headers: dict[str, str]) -> Reply | None:
    return attempt(
        world,
        limit,
        lambda: world.http(ADMIN, f"PUT /v1/stream/{name}", headers=headers),
        lambda: bool(describe(world, name)),
    )


def drop(world: World, name: str) -> None:
    # The node repeats a drop whose answer was lost, and then finds no stream.
    expect = Expect(may_refuse=["not_found"])
    world.write(lambda: world.http(ADMIN, f"DELETE /v1/stream/{name}"), lambda: not describe(world, name), expect)
    require(not describe(world, name), Rule.SAME, f"{name} was not dropped")


@dataclass
class Producer:
    """A producer of Durable Streams, with the number of its stored appends."""

    stream: str
    id: str
    sequence: int = 0

    def send(self, world: World, sequence: int, order: str = "") -> Reply:
        headers = TEXT | {"producer-id": self.id, "producer-epoch": "0", "producer-seq": str(sequence)}
        headers |= {"stream-seq": order} if order else {}
        return world.http(ADMIN, f"POST /v1/stream/{self.stream}", b"record", headers)

    def append(self, world: World, limit: str, order: str = "") -> Reply | None:
        end = describe(world, self.stream)["next_offset"]
        refusal = attempt(
            world,
            limit,
            lambda: self.send(world, self.sequence, order),
            lambda: describe(world, self.stream)["next_offset"] > end,
        )
        self.sequence += refusal is None
        return refusal

    def check_retry(self, world: World) -> None:
        """Repeats the first append, which needs no room."""
        end = describe(world, self.stream)["next_offset"]
        reply = world.read(lambda: self.send(world, 0))
        equal(reply.headers["producer-seq"], str(self.sequence - 1), Rule.ONCE, f"the last append of {self.id}")
        equal(describe(world, self.stream)["next_offset"], end, Rule.ONCE, f"the end of {self.stream}")


def new_producers(world: World, stream: str, id_bytes: int) -> Iterator[Producer]:
    return (Producer(stream, f"p{serial}".ljust(id_bytes, "x")) for serial in world.serials)


def add_producers(world: World, limit: str, producers: Iterator[Producer], count_max: int) -> Reply:
    """Lets new producers append until one is refused. Returns that refusal."""
    refusals = (producer.append(world, limit) for producer in itertools.islice(producers, count_max + 1))
    refusal = next(filter(None, refusals), None)
    require(refusal, Rule.LIMIT, f"the limit of {limit} refuses no producer")
    assert refusal
    return refusal


def fill_with_topics(world: World, limit: str, name_bytes: int) -> list[str]:
    """Creates ever smaller topics until not even one stream fits. Returns their names."""
    names: list[str] = []

    def create_topic(partitions: int) -> bool:
        name = f"t{next(world.serials)}".ljust(name_bytes, "x")
        if create(world, limit, name, {"stream-partitions": str(partitions)}):
            return False
        names.append(name)
        return True

    for partitions in (1024, 128, 16, 1):
        while create_topic(partitions):
            pass
    return names


def check_creations(world: World, limit: str) -> None:
    """Tries each way to create a stream in a full table."""
    name = f"late{next(world.serials)}"
    ways = [
        lambda: world.cli(ADMIN, "stream", "create", name),
        lambda: world.http(ADMIN, f"PUT /v1/stream/{name}", b"record", TEXT),
        lambda: world.http(ADMIN, f"POST /v1/log?stream={name}", b"record"),
        lambda: world.kafka(ADMIN, "CreateTopics", topics=[{"name": name, "count": 2}]),
        *through_clients(world, "create", lambda client: client.stream(name).create()),
        *through_clients(world, "append", lambda client: client.stream(name).append("record")),
    ]
    for send in ways:
        refusal = attempt(world, limit, send, lambda: bool(describe(world, name)))
        require(refusal, Rule.LIMIT, f"{name} was created beyond the limit of {limit}")
        check_names_limit(refusal, limit)


def fill_stream_bytes(world: World) -> None:
    stream = f"produced{next(world.serials)}"
    create(world, STREAM_BYTES, stream, TEXT)
    producers = new_producers(world, stream, world.random.randint(60, 120))
    known = next(producers)
    known.append(world, STREAM_BYTES)

    topics = fill_with_topics(world, STREAM_BYTES, world.random.randint(400, 500))
    check_names_limit(add_producers(world, STREAM_BYTES, producers, 100), STREAM_BYTES)
    check_names_limit(known.append(world, STREAM_BYTES, order="9" * 250), STREAM_BYTES)
    require(not known.append(world, STREAM_BYTES), Rule.ACCEPTED, "an append that needs no room was refused")
    known.check_retry(world)
    check_creations(world, STREAM_BYTES)

    for name in [stream, *topics]:
        drop(world, name)


def fill_stream_count(world: World) -> None:
    topics = fill_with_topics(world, STREAMS, 1)
    check_creations(world, STREAMS)
    for name in topics:
        drop(world, name)


def fill_forks(world: World) -> None:
    names = [f"fork{next(world.serials)}" for _ in range(66)]
    create(world, FORKS, names[0], TEXT)
    refusals = [
        create(world, FORKS, name, {"stream-forked-from": f"/v1/stream/{source}"})
        for source, name in itertools.pairwise(names)
    ]
    equal([bool(refusal) for refusal in refusals], [False] * 64 + [True], Rule.LIMIT, "the refused forks")
    check_names_limit(refusals[-1], FORKS)
    for name in names[:-1]:
        drop(world, name)


def fill_producers(world: World) -> None:
    stream = f"produced{next(world.serials)}"
    create(world, PRODUCERS, stream, TEXT)
    producers = new_producers(world, stream, 1)
    known = next(producers)
    known.append(world, PRODUCERS)

    check_names_limit(add_producers(world, PRODUCERS, producers, 1024), PRODUCERS)
    known.check_retry(world)
    drop(world, stream)


def fill_keys(world: World) -> None:
    def exists(key: str) -> bool:
        return world.get(f"/v1/keys/{key}", ["not_found"]).is_done

    def put(key: str) -> Reply | None:
        return attempt(world, KEY_BYTES, lambda: world.http(ADMIN, f"PUT /v1/keys/{key}", value), lambda: exists(key))

    def delete(key: str) -> None:
        world.write(lambda: world.http(ADMIN, f"DELETE /v1/keys/{key}"), lambda: not exists(key), Expect())

    value = b"v" * (1 << 20)
    keys = [f"large{next(world.serials)}" for _ in range(32)]
    refusals = [put(key) for key in keys]
    equal([bool(refusal) for refusal in refusals], [False] * 31 + [True], Rule.LIMIT, "the refused keys")
    check_names_limit(refusals[-1], KEY_BYTES)

    # A refused transaction stores none of its records either.
    stream = f"beside{next(world.serials)}"
    create(world, KEY_BYTES, stream, TEXT)
    lines = [{"stream": stream, "text": "record"}, {"key": keys[-1], "value": value.decode()}]
    body = "\n".join(map(json.dumps, lines)).encode()
    refusal = attempt(
        world,
        KEY_BYTES,
        lambda: world.http(ADMIN, "POST /v1/transactions", body),
        lambda: describe(world, stream)["next_offset"] > 0,
    )
    check_names_limit(refusal, KEY_BYTES)

    drop(world, stream)
    for key in keys[:-1]:
        delete(key)


EPISODES = {
    "stream-bytes": fill_stream_bytes,
    "streams": fill_stream_count,
    "forks": fill_forks,
    "producers": fill_producers,
    "keys": fill_keys,
    "log-cursors": full_coordination.fill_log_cursors,
    "stream-cursors": full_coordination.fill_stream_cursors,
    "groups": full_coordination.fill_groups,
    "locks": full_coordination.fill_locks,
    "tokens": full_coordination.fill_tokens,
    "snapshots": full_coordination.fill_snapshots,
    "scheduled": full_appends.fill_scheduled,
    "idempotency-keys": full_appends.fill_idempotency_keys,
    "append-sessions": full_appends.fill_append_sessions,
}


def play(world: World, deadline: float, tables: Sequence[str] = ()) -> None:
    """Fills the named tables, or as many as the time allows in a random order."""
    for table in tables or Random(world.seed).sample(list(EPISODES), len(EPISODES)):
        episode = EPISODES[table]
        world.create_cluster("init")
        world.log(f"== {episode.__name__}")
        world.counts[episode.__name__] += 1
        world.perform(episode)
        raise_violations(world)
        if not tables and time.monotonic() > deadline:
            break
