"""`[retention] bytes` beside large streams: it deletes records only for newer ones that follow it and are live."""

import time

from checks import check_described_first, describe
from features import appends, space, streams
from model import ADMIN, SHOP, Retention, Stream
from ports import Port
from rules import Rule, patiently
from world import World

RECORD_BYTES = 400_000
# Retention decides within a second or two. A later mistake is found by the next episode.
WATCH_S = 4


def create_written(world: World, keep: str | int, count: int, size: int) -> Stream:
    stream = space.create_bulk(world, world.random.choice((ADMIN, ADMIN, SHOP)), keep)
    assert stream
    append(world, stream, count, size)
    return stream


def append(world: World, stream: Stream, count: int, size: int) -> None:
    for _ in range(count):
        space.append_bulk(world, ADMIN, stream, size)


def remove(world: World, stream: Stream) -> None:
    """Removes all, most or few of the records of a stream with a retention of its own."""
    way = world.random.choice(("drop", "drop", "trim", "size", "age"))
    if way == "drop":
        streams.drop(world, world.pick_port(), ADMIN, stream.topic)
    elif way == "trim":
        streams.trim(world, Port.CLI, ADMIN, stream, world.random.choice((1, stream.end - 1, stream.end)))
    else:
        retention = Retention("forever", 50_000) if way == "size" else Retention(1)
        streams.set_retention(world, Port.CLI, ADMIN, stream.topic, retention)


def episode(world: World) -> None:
    random, limit = world.random, world.cluster.retention_bytes
    assert limit
    beyond_limit = limit * 3 // 2 // RECORD_BYTES

    # The first record of `large` may hold retention back, before the few records that follow retention.
    large = create_written(world, random.choice(("forever", "until-read", 3600)), random.randint(0, 1), RECORD_BYTES)
    small = create_written(world, "log", 3, 40)
    appends.append_plain(world, ADMIN)
    append(world, large, beyond_limit, RECORD_BYTES)
    if random.random() < 0.3:
        world.cli(ADMIN, "archive", "now")
    if random.random() < 0.3:
        world.restart(world.ports.leader())
    remove(world, large)

    until = time.monotonic() + WATCH_S
    while time.monotonic() < until:
        check_described_first(world, small)
        time.sleep(0.2)
    world.audit()

    # Retention still deletes the records that are due, among dead ones.
    if large.topic.name in world.model.topics:
        streams.drop(world, Port.HTTP, ADMIN, large.topic)
    due = create_written(world, "log", beyond_limit, RECORD_BYTES)
    for _ in patiently(Rule.SPACE, f"retention to trim {small.name}"):
        if describe(world, small.name)["first_offset"] == small.end:
            break
    check_described_first(world, due)
    space.drop_bulk(world)
    world.measure_log()


def play(world: World, deadline: float) -> None:
    world.create_cluster("init")
    for _ in range(4):
        world.log("== log_retention")
        world.counts["log_retention"] += 1
        world.perform(episode)
        if time.monotonic() > deadline:
            break
