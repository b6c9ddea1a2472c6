"""Streams and topics: creation, forks, partitions, retention, trims, closing and drops."""

from checks import check_described_first, describe, records_in_log
from model import ADMIN, CALLERS, COMPACTED, Caller, Retention, Stream, Topic
from ports import Port, Reply, wire
from rules import Rule, equal
from world import Expect, World, audit, request

KEEPS: tuple[str | int, ...] = ("log", "log", "forever", "until-read", "until-read", "until-read", 2, 3600)
KAFKA_SET, KAFKA_DELETE = 0, 1


def pick_retention(world: World) -> Retention:
    keep, keep_bytes = world.random.choice(KEEPS), world.random.choice((None, None, None, None, 3000))
    # With a size, `log` means `forever`, and is shown so.
    return Retention("forever" if keep == "log" and keep_bytes else keep, keep_bytes)


def words(retention: Retention) -> tuple[str, str]:
    keep = f"{retention.keep}s" if isinstance(retention.keep, int) else retention.keep
    return keep, str(retention.keep_bytes or "all")


def options(retention: Retention) -> list[str]:
    keep, size = words(retention)
    return [f"--keep={keep}", f"--keep-bytes={size}"]


def headers(retention: Retention) -> dict[str, str]:
    keep, size = words(retention)
    return {"stream-keep": keep, "stream-keep-bytes": size}


def kafka_settings(retention: Retention) -> dict[str, int | None]:
    keep = retention.keep
    milliseconds = keep * 1000 if isinstance(keep, int) else {"log": None, "forever": -1}[keep]
    return {"retention.ms": milliseconds, "retention.bytes": retention.keep_bytes}


def retention_of(world: World, name: str) -> Retention:
    details = describe(world, name)
    return Retention(details["keep_ms"] // 1000 if details["keep_ms"] else details["keep"], details["keep_bytes"])


def create(world: World, port: Port, caller: Caller, topic: Topic, partitions: int = 1) -> bool:
    name, retention = topic.name, topic.retention

    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "stream", "create", name, f"--partitions={partitions}", *options(retention))
        if port is Port.HTTP:
            return world.http(caller, f"PUT /v1/stream/{name}", headers=headers(retention))
        configs = [{"name": key, "value": str(value)} for key, value in kafka_settings(retention).items() if value]
        return world.kafka(caller, "CreateTopics", topics=[{"name": name, "count": partitions, "configs": configs}])

    may_refuse = ["conflict"] if world.model.is_reserved(name) else []
    if world.write(send, lambda: bool(describe(world, name)), Expect(caller.may_write(name), may_refuse=may_refuse)):
        world.model.create(topic, partitions)
    return name in world.model.topics


@request(20)
def create_topic(world: World) -> None:
    if world.pick_topic():
        return
    topic = Topic(world.focus, next(world.serials), pick_retention(world))
    port = world.pick_port(None if topic.retention.keep == "until-read" else topic.name)
    partitions = 1 if port is Port.HTTP else world.random.choice((1, 1, 2))
    create(world, port, world.pick_caller(lambda it: it.may_write(topic.name)), topic, partitions)


def fork(world: World, caller: Caller, source: Stream, name: str) -> Stream | None:
    origin = {"stream-forked-from": f"/v1/stream/{source.name}"}
    expect = Expect(caller.may_write(name) and caller.may_read(source.name))
    if not world.write(
        lambda: world.http(caller, f"PUT /v1/stream/{name}", headers=origin),
        lambda: bool(describe(world, name)),
        expect,
    ):
        return None
    topic = world.model.create(Topic(name, next(world.serials), sources=source.topic.sources | {source.topic.name}))
    topic.partitions[0] = Stream(topic, 0, list(source.records), source.first, source.removable, source.end)
    return topic.partitions[0]


@request(5)
def fork_stream(world: World) -> None:
    name, streams = world.focus, world.model.streams()
    if not world.pick_topic() and not world.model.is_reserved(name) and streams and not world.is_tight:
        source = world.random.choice(streams)
        fork(world, world.pick_caller(lambda it: it.may_write(name) and it.may_read(source.name)), source, name)


@request(1)
def add_partition(world: World) -> None:
    topic = world.pick_topic()
    if not topic or "/" in topic.name or len(topic.partitions) >= 3:
        return
    caller, count = world.pick_caller(lambda it: it.may_write(topic.name)), len(topic.partitions) + 1
    port = world.pick_port(topic.name, without=Port.HTTP)

    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "stream", "set", topic.name, f"--partitions={count}")
        return world.kafka(caller, "CreatePartitions", topics=[{"name": topic.name, "count": count}])

    if world.write(
        send,
        lambda: bool(describe(world, f"{topic.name}/{count - 1}")),
        Expect(caller.may_write(topic.name)),
    ):
        world.model.add_partition(topic)


def set_retention(world: World, port: Port, caller: Caller, topic: Topic, retention: Retention) -> None:
    # `AlterConfigs` leaves `until-read` in place of `forever`, because both are described alike.
    replaces = port is Port.KAFKA and topic.retention.keep != "until-read" and world.random.random() < 0.5

    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "stream", "set", topic.name, *options(retention))
        if port is Port.HTTP:
            return world.http(caller, f"PUT /v1/stream/{topic.name}", headers=headers(retention))
        configs = [
            {"name": key, "operation": KAFKA_SET if value else KAFKA_DELETE, "value": value and str(value)}
            for key, value in kafka_settings(retention).items()
        ]
        if replaces:
            configs = [config for config in configs if config["value"]]
        api = "AlterConfigs" if replaces else "IncrementalAlterConfigs"
        return world.kafka(caller, api, resources=[{"name": topic.name, "configs": configs}])

    expect = Expect(caller.may_write(topic.name), is_remedy=port is Port.CLI)
    if world.write(send, lambda: retention_of(world, topic.name) == retention, expect):
        topic.retention = retention


@request(1)
def change_retention(world: World) -> None:
    if topic := world.pick_topic():
        retention = pick_retention(world)
        # A `PUT` changes only a stream that it describes completely.
        without = Port.HTTP if topic.sources or topic.is_closed else None
        port = world.pick_port(None if retention.keep == "until-read" else topic.name, without)
        set_retention(world, port, world.pick_caller(lambda it: it.may_write(topic.name)), topic, retention)


def trim(world: World, port: Port, caller: Caller, stream: Stream, before: int) -> None:
    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "stream", "trim", *stream.selection.trim_arguments, f"--before={before}")
        return world.kafka(caller, "DeleteRecords", topics=wire.one(stream.topic.name, stream.index, offset=before))

    invalid = "the offset is beyond the end" if before > stream.end else ""
    expect = Expect(caller.may_write(stream.name), invalid, is_remedy=True)
    if world.write(send, lambda: describe(world, stream.name)["first_offset"] >= before, expect):
        stream.trim(before)


@request(1.5)
def trim_stream(world: World) -> None:
    if stream := world.pick_stream():
        before = world.random.choice((stream.end, world.random.randint(0, stream.end + 1)))
        caller = world.pick_caller(lambda it: it.may_write(stream.name))
        trim(world, world.pick_port(stream.topic.name, without=Port.HTTP), caller, stream, before)


@request(0.15)
def close_topic(world: World) -> None:
    if not (topic := world.pick_topic()) or topic.is_closed:
        return
    caller = world.pick_caller(lambda it: it.may_write(topic.name))
    if world.write(
        lambda: world.cli(caller, "stream", "close", topic.name),
        lambda: bool(describe(world, topic.name)["closed"]),
        Expect(caller.may_write(topic.name), "scheduled records wait" if topic.scheduled else ""),
    ):
        topic.is_closed = True


def drop(world: World, port: Port, caller: Caller, topic: Topic) -> None:
    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "stream", "drop", topic.name)
        if port is Port.HTTP:
            return world.http(caller, f"DELETE /v1/stream/{topic.name}")
        return world.kafka(caller, "DeleteTopics", topics=[topic.name])

    if world.write(send, lambda: not describe(world, topic.name), Expect(caller.may_write(topic.name), is_remedy=True)):
        world.model.drop(topic)


@request(1)
def drop_topic(world: World) -> None:
    if topic := world.pick_topic():
        drop(world, world.pick_port(topic.name), world.pick_caller(lambda it: it.may_write(topic.name)), topic)
        records_in_log(world)


def check_list(world: World, port: Port, caller: Caller) -> None:
    if port is Port.CLI:
        rows = world.read(lambda: world.cli(caller, "stream", "list")).json()["streams"]
    else:
        rows = world.read(lambda: world.http(caller, "GET /v1/streams")).lines()
    equal([row["name"] for row in rows if not caller.may_read(row["name"])], [], Rule.RIGHTS, "foreign streams")
    rows = [row for row in rows if row["name"] != COMPACTED]
    listed = {row["name"]: (row["next_offset"], row["closed"]) for row in rows if not row["name"].endswith("/failed")}
    expected = {it.name: (it.end, it.topic.is_closed) for it in world.model.streams() if caller.may_read(it.name)}
    equal(listed, expected, Rule.SAME, f"the streams that {caller.name} sees, with end and closure")


@request(2)
def list_streams(world: World) -> None:
    check_list(world, world.pick_port(), world.random.choice(CALLERS))


@audit
def streams_are_as_described(world: World) -> None:
    check_list(world, Port.HTTP, ADMIN)
    for stream in world.model.streams():
        equal(retention_of(world, stream.name), stream.topic.retention, Rule.SAME, f"the retention of {stream.name}")
        check_described_first(world, stream)
