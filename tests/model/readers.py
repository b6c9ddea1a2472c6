"""Readers of topics and prefixes in a log that keeps expiring and being freed around their records.

An admin's stream that keeps its records stops the log's retention, and the other features nearly always have one.
So these requests have a cluster of their own, with a small `[retention]` and topics of restricted callers.
"""

import time

from checks import read_stream, seen_in
from cluster import NODES
from features import appends, sets, space, streams
from model import ADMIN, CALLERS, Topic, serial_of
from ports import Port
from world import Action, World

RETENTION_BYTES = 1 << 20
STEPS = 1500
# The leader trims streams and the log in turns, once a second.
TRIM_ROUND_S = 2.1


def create_topic(world: World) -> None:
    if world.pick_topic():
        return
    topic = Topic(world.focus, next(world.serials), streams.pick_retention(world))
    creator = next((caller for caller in CALLERS[1:] if caller.may_write(topic.name)), None)
    if creator:
        streams.create(world, Port.CLI, creator, topic, world.random.choice((1, 2, 3)))


def outgrow_retention(world: World) -> None:
    """Appends more than the log keeps to a stream that follows the log's retention, and drops that stream."""
    if stream := space.create_bulk(world, ADMIN, "log"):
        for _ in range(0, RETENTION_BYTES * 3 // 2, 100_000):
            space.append_bulk(world, ADMIN, stream, 100_000)
        # The status is cached for longer than these appends may take, so `measure_log` can miss them.
        world.model.allow_removals(time.time(), is_log_large=True)
        time.sleep(world.random.choice((0, TRIM_ROUND_S)))
        space.drop_bulk(world)


def trim_log(world: World) -> None:
    """Trims the log up to a record of a topic, which may lie within an append."""
    lines = [line for line in world.get("/v1/log?preview=16").lines() if "trimmed" not in line]
    if lines:
        line = world.random.choice(lines)
        appends.trim_log(world, ADMIN, line["offset"], serial_of(seen_in(line).payload))


def archive(world: World) -> None:
    world.cli(ADMIN, "archive", "now", "--timeout=3s")


def restart_node(world: World) -> None:
    world.restart(world.random.choice(NODES))


WEIGHTS: dict[Action, float] = {
    create_topic: 20,
    appends.append_to_stream: 30,
    sets.read_topic: 12,
    sets.read_prefix: 4,
    sets.resume_set: 20,
    sets.read_from_offsets: 4,
    read_stream: 2,
    streams.trim_stream: 4,
    streams.add_partition: 1,
    streams.change_retention: 1,
    streams.drop_topic: 1.5,
    outgrow_retention: 2,
    trim_log: 0.7,
    archive: 0.7,
    restart_node: 0.3,
}


def play(world: World, deadline: float) -> None:
    world.cluster.retention_bytes = RETENTION_BYTES
    world.weights = WEIGHTS
    world.create_cluster("init")

    for _ in range(STEPS):
        if time.monotonic() > deadline:
            break
        world.perform()
