"""Disk space: dead records that make the archive run, full disks and their remedies, and shares."""

import time
from collections.abc import Callable

from checks import check_stream
from cluster import DISK_BYTES, EMPTY_BYTES, NODES, SEGMENT_BYTES
from features import appends, streams
from model import ADMIN, SHOP, TOPICS, Caller, Cursor, Retention, Stream, Topic
from ports import Port, Reply
from rules import Rule, Violation, patiently, require
from world import Expect, World, event

# A node needs about twice its live records plus ten segments. The rest is for headers and dead letters.
IDLE_BYTES = 10 * SEGMENT_BYTES + (2 << 20)
ROOM_BYTES = DISK_BYTES - EMPTY_BYTES
# With a bucket, the disks may never fill. An attempt to fill them ends after this much.
WRITTEN_BYTES_MAX = 2 * ROOM_BYTES
# The disk share is checked once a second.
SHARE_DELAY_S = 1.1


def create_bulk(world: World, caller: Caller, keep: str | int) -> Stream | None:
    """Creates a stream that the ordinary requests do not use."""
    serial = next(world.serials)
    topic = Topic(f"shop/bulk{serial}", serial, Retention(keep))
    return topic.partitions[0] if streams.create(world, Port.HTTP, caller, topic) else None


def append_bulk(world: World, caller: Caller, stream: Stream, size: int) -> bool:
    is_stored = appends.append_http(world, caller, stream, world.new_records(1, size)[0])
    world.measure_log()
    return is_stored


def await_shrinking(world: World, nodes: int, most_bytes: int) -> None:
    """Waits until log and archive have at most `most_bytes` on that many nodes."""
    for _ in patiently(Rule.SPACE, f"{nodes} nodes to shrink from {world.log_bytes()} to {most_bytes} bytes"):
        if world.log_bytes()[nodes - 1] <= most_bytes:
            return


def drop_bulk(world: World) -> None:
    for topic in [topic for topic in world.model.topics.values() if topic.name not in TOPICS]:
        streams.drop(world, world.pick_port(), ADMIN, topic)


@event(4)
def leave_dead_records(world: World) -> None:
    """Appends and drops some segments. The archive then runs beside the following requests."""
    if world.log_bytes()[-1] < ROOM_BYTES // 2 and (stream := create_bulk(world, ADMIN, "log")):
        for _ in range(world.random.randint(20, 30)):
            append_bulk(world, ADMIN, stream, 60_000)
        drop_bulk(world)


def await_idle_size(world: World) -> None:
    """Waits until dead records are freed."""
    live_bytes = sum(record.stored_bytes for it in world.model.streams() for record in it.records[it.first :])
    most_bytes = IDLE_BYTES + 2 * live_bytes
    await_shrinking(world, len(NODES), most_bytes)
    for _ in patiently(Rule.SPACE, "the nodes to delete their files"):
        if min(map(world.cluster.free_bytes, NODES)) >= ROOM_BYTES - most_bytes:
            return


@event(1)
def run_out_of_space(world: World) -> None:
    world.restart()
    await_idle_size(world)
    if world.log_bytes()[-1] > IDLE_BYTES:
        return
    # Shares do not limit what the bucket holds.
    if world.random.random() < 0.25 and not world.cluster.bucket:
        exceed_share(world)
    elif world.random.random() < 0.5:
        world.random.choice((drain_queue, outlast_retention, outlast_keys))(world)
    else:
        recover(world, fill(world))
    world.cluster.remove_fillers()
    world.restart()
    drop_bulk(world)
    await_idle_size(world)
    world.is_tight = world.ports.prefers_leader = False
    world.await_service()
    appends.append_plain(world, ADMIN)


def await_room(world: World, send: Callable[[], bool]) -> None:
    """Repeats a write until the cluster has made room for it by itself."""
    for _ in patiently(Rule.SPACE, "writes to resume without a remedy"):
        if send():
            return


def outlast_retention(world: World) -> None:
    """Writes twice the disks' room into a stream that keeps little."""
    stream = create_bulk(world, ADMIN, "forever")
    assert stream
    streams.set_retention(world, Port.CLI, ADMIN, stream.topic, Retention("forever", 200_000))

    world.is_tight = world.ports.prefers_leader = True
    for _ in range(0, WRITTEN_BYTES_MAX, 300_000):
        await_room(world, lambda: append_bulk(world, ADMIN, stream, 300_000))


def outlast_keys(world: World) -> None:
    """Writes twice the disks' room into one key, which the model does not know."""
    world.is_tight = world.ports.prefers_leader = True
    value = world.random.randbytes(200_000)
    for _ in range(0, WRITTEN_BYTES_MAX, len(value)):
        await_room(world, lambda: world.http(ADMIN, "PUT /v1/keys/bulk", value).is_done)
        world.command_bytes += len(value)
        world.measure_log()

    def delete() -> bool:
        reply = world.http(ADMIN, "DELETE /v1/keys/bulk")
        return reply.is_done or reply.code == "not_found"

    await_room(world, delete)
    # Old values are freed only under pressure, or on request.
    await_room(world, lambda: world.cli(ADMIN, "archive", "now").is_done)


def drain_queue(world: World) -> None:
    """Fills the disks with a queue. Its consumer must be able to go on, which must free the space."""
    queue = create_bulk(world, ADMIN, "until-read")
    assert queue
    world.is_tight = world.ports.prefers_leader = True
    for _ in range(0, WRITTEN_BYTES_MAX, 300_000):
        if not append_bulk(world, ADMIN, queue, 300_000):
            break

    world.counts["full disks"] += 1
    for _ in range(world.random.randint(0, 20)):
        world.perform()

    def advance() -> Reply:
        return world.http(ADMIN, f"PUT /v1/cursors/audit?stream={queue.name}", b"%d" % queue.end)

    queue.cursors["audit"] = Cursor(queue.end)
    queue.removable = queue.end
    world.write(advance, lambda: False, Expect(is_idempotent=True, is_remedy=True))
    for _ in range(5):
        await_room(world, lambda: append_bulk(world, ADMIN, queue, 300_000))


def fill(world: World) -> Stream:
    """Fills the disks, mostly with one stream, which it returns."""
    random, cluster = world.random, world.cluster
    large, small, junk = (create_bulk(world, ADMIN, random.choice(("forever", 3600))) for _ in range(3))
    assert large and small and junk
    # Junk between the records makes the archive take them, before another program fills the rest.
    is_archived = random.random() < 0.3
    world.is_tight = world.ports.prefers_leader = True
    for _ in range(30):
        append_bulk(world, ADMIN, large, 80_000)
        append_bulk(world, ADMIN, small, 8000)
        if is_archived:
            append_bulk(world, ADMIN, junk, 100_000)
    streams.drop(world, Port.HTTP, ADMIN, junk.topic)
    if is_archived:
        time.sleep(6)
    if is_archived or random.random() < 0.3:
        world.log("another program fills the disks")
        cluster.fill_disks()
    size = random.choice((SEGMENT_BYTES // 3, SEGMENT_BYTES * 3 // 4, SEGMENT_BYTES * 5))
    for written in range(0, WRITTEN_BYTES_MAX, size):
        if cluster.bucket and written > ROOM_BYTES:
            cluster.fill_disks()
        if not append_bulk(world, ADMIN, large, size):
            break
    return large


def recover(world: World, large: Stream) -> None:
    """Makes some requests on the full disks, removes most of `large`, and waits for its space."""
    random, used = world.random, world.log_bytes()[1]
    world.counts["full disks"] += 1
    if random.random() < 0.3:
        world.restart(random.choice(NODES))
    for _ in range(random.randint(0, 8)):
        world.perform()
    size = sum(record.size for record in large.records)
    remedy = random.choice(("drop", "drop", "trim", "set", "trim the log"))
    if remedy == "drop":
        streams.drop(world, world.pick_port(), ADMIN, large.topic)
    elif remedy == "trim":
        streams.trim(world, Port.CLI, ADMIN, large, large.end - 1)
    elif remedy == "set":
        streams.set_retention(world, Port.CLI, ADMIN, large.topic, Retention(large.topic.retention.keep, 50_000))
    else:
        for topic in [topic for topic in world.model.topics.values() if topic.scheduled]:
            streams.drop(world, Port.HTTP, ADMIN, topic)
        last = [line for line in world.get("/v1/log?from=-1&preview=1").lines() if "offset" in line][-1]
        appends.trim_log(world, ADMIN, last["offset"] + 1, next(world.serials))
    world.log(f"wait for the space of {large.name}, after: {remedy}")
    await_shrinking(world, 2, used - size // 4)

    # Writes must succeed again. Another program may have left a node less than its obligations.
    world.cluster.remove_fillers()
    world.is_tight = False
    appends.append_plain(world, ADMIN)
    world.is_tight = True
    for stream in world.model.streams():
        check_stream(world, Port.HTTP, stream)


def room_of_leader(world: World) -> int:
    nodes = world.get("/v1/status").json()["nodes"]
    return next((node["disk_room_bytes"] for node in nodes if node["role"] == "leader"), DISK_BYTES)


def exceed_share(world: World) -> None:
    """A restricted application keeps ever more records, in new streams and forks. Its share must stop it."""
    fork_chance = world.random.choice((0, 0.3, 1))
    # A pending kill may hit this request, which is repeated only while the cluster is not tight.
    stream = create_bulk(world, SHOP, "forever")

    world.is_tight = world.ports.prefers_leader = True
    while stream:
        free = room_of_leader(world)
        if free < DISK_BYTES / 8:
            time.sleep(SHARE_DELAY_S)
        free = max(free, room_of_leader(world))
        if not append_bulk(world, SHOP, stream, 400_000):
            return
        if free < DISK_BYTES / 24:
            raise Violation(Rule.SHARE, f"{SHOP.name} holds most of the disk, and appended with {free} bytes free")
        if world.random.random() < fork_chance:
            if fork := streams.fork(world, SHOP, stream, f"shop/fork{next(world.serials)}"):
                streams.set_retention(world, Port.CLI, SHOP, fork.topic, Retention("forever"))
                streams.drop(world, Port.HTTP, SHOP, stream.topic)
            stream = create_bulk(world, SHOP, "forever")
    require(world.log_bytes()[-1] > IDLE_BYTES, Rule.ACCEPTED, f"{SHOP.name} cannot create a stream")
