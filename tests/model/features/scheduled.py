"""Scheduled records. Those that are due soon are awaited, so that the model knows their offsets."""

from checks import describe
from cluster import NODES
from features.appends import expectation, has_grown, stored
from features.keyed_appends import HASHES, line_of
from model import LARGE_KEY, Record, Stream, Topic
from ports import Port, Reply
from rules import Rule, equal, patiently
from world import World, audit, event, request

KEYS = sorted(HASHES.keys() - {LARGE_KEY})


def schedule(world: World, topic: Topic, delay: str) -> tuple[Stream, list[Record]] | None:
    """Schedules records that share their key. Returns them and their partition, unless they were refused."""
    key = world.random.choice(KEYS)
    records = world.new_records(world.random.randint(1, 3), key=key)
    stream, target = topic.partitions[(HASHES[key] & 0x7FFFFFFF) % len(topic.partitions)], f"topic={topic.name}"
    if world.random.random() < 0.4:
        stream = world.random.choice(topic.partitions)
        target = f"stream={stream.name}"
    caller, port = world.pick_caller(lambda it: it.may_write(stream.name)), world.pick_port()
    expect, headers = expectation(caller, stream), {}
    body = b"".join(line_of(record, key) for record in records)
    if port is Port.HTTP and world.random.random() < 0.5:
        headers["idempotency-key"], expect.is_idempotent = f"key-{records[0].serial}", True

    def send() -> Reply:
        if port is Port.HTTP:
            return world.http(caller, f"POST /v1/log?format=json&{target}&in={delay}", body, headers)
        file = world.cluster.home / "records"
        file.write_bytes(body)
        return world.cli(
            caller, "append", "--format=json", f"--{target}", f"--in={delay}", f"--batch={len(records)}", file
        )

    def happened() -> bool:
        return describe(world, topic.name)["scheduled"] > topic.scheduled or has_grown(world, stream)

    if not (reply := world.write(send, happened, expect)):
        return None
    if reply.is_done:
        equal(reply.json(), {"scheduled": len(records)}, Rule.SAME, "the answer")
    if expect.is_idempotent and world.random.random() < 0.2:
        world.write(send, lambda: False, expect)
    return stream, records


def await_move(world: World, stream: Stream, records: list[Record]) -> None:
    for _ in patiently(Rule.LIVE, f"scheduled records to reach {stream.name}"):
        if has_grown(world, stream):
            break
    stored(world, stream, records, None)
    check_count(world, stream.topic)


def check_count(world: World, topic: Topic) -> None:
    equal(
        describe(world, topic.name)["scheduled"], topic.scheduled, Rule.SAME, f"the records that wait for {topic.name}"
    )


@request(1.5)
def schedule_soon(world: World) -> None:
    # A full disk would hold the move back.
    if (topic := world.pick_topic()) and not world.is_tight and (scheduled := schedule(world, topic, "50ms")):
        await_move(world, *scheduled)


@request(0.7)
def schedule_for_tomorrow(world: World) -> None:
    if (topic := world.pick_topic()) and (scheduled := schedule(world, topic, "1d")):
        topic.scheduled += len(scheduled[1])


@event(1)
def schedule_across_a_restart(world: World) -> None:
    world.restart()
    if (topic := world.pick_topic()) and (scheduled := schedule(world, topic, "500ms")):
        world.restart(*world.random.choice(([world.ports.leader()], list(NODES))))
        await_move(world, *scheduled)


@audit
def scheduled_records_are_counted(world: World) -> None:
    for topic in world.model.topics.values():
        check_count(world, topic)
