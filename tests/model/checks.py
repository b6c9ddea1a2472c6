"""Reads of records through each port, and their comparison with the model."""

import base64
from collections.abc import Sequence
from typing import Any, NamedTuple

from model import ADMIN, COMPACTED, Caller, Stream, headers_of, serial_of
from ports import Port, Reply, wire
from rules import Rule, equal, patiently, require
from world import World, audit, request


class Seen(NamedTuple):
    offset: int
    payload: bytes
    key: bytes | None


def seen_in(line: Any) -> Seen:
    """Decodes a record in the JSON of the command line and of HTTP."""
    payload = line["text"].encode() if "text" in line else base64.b64decode(line["base64"])
    key = line["key"].encode() if "key" in line else None
    headers = tuple((name.encode(), value.encode()) for name, value in line.get("headers", ()))
    if "cut" not in line:
        equal(headers, headers_of(key), Rule.SAME, f"the headers at offset {line['offset']}")
    return Seen(line["offset"], payload, key)


def describe(world: World, name: str) -> Any:
    """The details of a stream, or `None` if it does not exist."""
    reply = world.get(f"/v1/streams/{name}", ["not_found"])
    return reply.json() if reply.is_done else None


def check_first(stream: Stream, first: int) -> None:
    """Checks an observed first offset, and remembers that the records before it are gone."""
    problem = f"{stream.name} begins at {first}, but only records before {stream.removable} may be removed"
    require(first <= stream.removable, Rule.KEPT, f"{problem}; it has {stream.topic.retention}")
    require(first >= stream.first, Rule.SAME, f"{stream.name} begins at {first}, but was trimmed to {stream.first}")
    stream.first = first


def check_described_first(world: World, stream: Stream) -> None:
    check_first(stream, describe(world, stream.name)["first_offset"])


def check_record(stream: Stream, seen: Seen) -> None:
    require(seen.offset < stream.end, Rule.SAME, f"{stream.name} has {stream.end} records, but returned {seen!r:.200}")
    record = stream.records[seen.offset]
    equal(seen, Seen(seen.offset, record.payload, record.key), Rule.SAME, f"a record of {stream.name}")


def check_tail(stream: Stream, start: int | None, records: Sequence[Seen]) -> None:
    """Checks a read from `start`, or from the first offset, to the end."""
    if start is None:
        start = records[0].offset if records else stream.end
        check_first(stream, start)
    require(start >= stream.first, Rule.SAME, f"{stream.name} served offset {start}, before {stream.first}")
    offsets = [record.offset for record in records]
    rule = Rule.KEPT if len(offsets) < stream.end - start else Rule.SAME
    equal(offsets, list(range(start, stream.end)), rule, f"the offsets of {stream.name}")
    for record in records:
        check_record(stream, record)


def read_lines(world: World, port: Port, caller: Caller, stream: Stream, start: str, *may_refuse: str) -> Reply:
    """Reads a stream as JSON. `start` is `from=..` or `after=..`."""
    if port is Port.CLI:
        command = ("read", *stream.selection.options, f"--{start}", "--format=json")
        return world.read(lambda: world.cli(caller, *command), may_refuse)
    return world.read_log(caller, [*stream.selection.parameters, start], may_refuse)


def read_json(world: World, port: Port, caller: Caller, stream: Stream, start: int | None) -> list[Seen] | None:
    """Returns `None` if the reader is told of a trim."""
    reply = read_lines(world, port, caller, stream, f"from={'start' if start is None else start}", "trimmed")
    if not reply.is_done or any("trimmed" in line for line in reply.lines()):
        return None
    return [seen_in(line) for line in reply.lines()]


def list_offset(world: World, caller: Caller, stream: Stream, time: int, *may_refuse: str) -> Reply:
    topics = wire.one(stream.topic.name, stream.index, time=time)
    return world.read(lambda: world.kafka(caller, "ListOffsets", topics=topics), may_refuse)


def read_kafka(world: World, caller: Caller, stream: Stream, start: int | None) -> list[Seen] | None:
    """Returns `None` if the reader is told of a trim."""
    equal(list_offset(world, caller, stream, -1).fields["offset"], stream.end, Rule.SAME, f"the end of {stream.name}")
    if start is None:
        start = list_offset(world, caller, stream, -2).fields["offset"]
    records: list[Seen] = []
    for _ in patiently(Rule.LIVE, f"fetches to reach the end of {stream.name}"):
        if start + len(records) >= stream.end:
            break
        topics = wire.one(stream.topic.name, stream.index, offset=start + len(records))
        reply = world.kafka(caller, "Fetch", topics=topics, wait=500)
        world.allow_removals()
        if reply.code == "out_of_range":
            return None
        for record in wire.unbatch(reply.fields["records"]) if reply.is_done else ():
            equal(record.headers, headers_of(record.key), Rule.SAME, f"headers in {stream.name}")
            records.append(Seen(record.offset, record.value, record.key))
    return records


def check_stream(world: World, port: Port, stream: Stream, caller: Caller = ADMIN, start: int | None = None) -> None:
    for _ in patiently(Rule.LIVE, f"a read of {stream.name} that no trim overtakes"):
        if port is Port.KAFKA:
            records = read_kafka(world, caller, stream, start)
        else:
            records = read_json(world, port, caller, stream, start)
        if records is not None:
            check_tail(stream, start, records)
            return
        if start is not None:
            problem = f"offset {start} of {stream.name} is gone, with {stream.topic.retention}"
            require(start < stream.removable, Rule.KEPT, problem)
            return


@request(12)
def read_stream(world: World) -> None:
    if not (stream := world.pick_stream()):
        return
    caller, port = world.pick_caller(lambda it: it.may_read(stream.name)), world.pick_port(stream.topic.name)
    if caller.may_read(stream.name):
        start = world.random.choice((None, world.random.randint(0, stream.end)))
        check_stream(world, port, stream, caller, start)
        return
    if port is Port.KAFKA:
        topics = wire.one(stream.topic.name, stream.index, offset=stream.first)
        reply = world.read(lambda: world.kafka(caller, "Fetch", topics=topics), ["forbidden"])
    else:
        reply = read_lines(world, port, caller, stream, "from=start", "forbidden")
    require(not reply.is_done, Rule.RIGHTS, f"{caller.name} has read {stream.name}")


@audit
def all_ports_agree(world: World) -> None:
    for stream in world.model.streams():
        check_stream(world, Port.HTTP, stream)
        check_stream(world, world.pick_port(stream.topic.name, without=Port.HTTP), stream)


def records_in_log(world: World) -> list[Seen]:
    """The model's records that a reader of the whole log gets, which must include no dropped ones."""
    lines = [line for line in world.get("/v1/log?preview=16").lines() if "trimmed" not in line]
    lines = [line for line in lines if line.get("stream") != COMPACTED]
    lines = [line for line in lines if not line.get("stream", "").startswith("/scheduled/")]
    records = [seen_in(line) for line in lines if not line.get("stream", "").endswith("/failed")]
    dropped = {serial_of(record.payload) for record in records} & world.model.hidden()
    equal(dropped, set(), Rule.SAME, "dropped records in the log")
    return records


@audit
@request(0.5)
def read_log(world: World) -> None:
    """The whole log has all live records in the order of their requests, and none that was refused or dropped."""
    model = world.model
    records = records_in_log(world)
    serials = {serial_of(record.payload): record.offset for record in records}
    require(len(serials) == len(records), Rule.ONCE, "the log has a record twice")
    equal(list(serials), sorted(serials), Rule.SAME, "the order of the log")
    equal(set(serials) - model.stored, set(), Rule.SAME, "refused records in the log")
    equal([serial for serial in serials if serial < model.log_trimmed], [], Rule.SAME, "trimmed records in the log")
    for offset, record in model.plain.items():
        if record.serial >= model.log_removable or record.serial in serials:
            equal(serials.get(record.serial), offset, Rule.KEPT, f"the offset of r{record.serial} in the log")
    for stream in model.streams():
        missing = [record.serial for record in stream.records[stream.removable :] if record.serial not in serials]
        equal(missing, [], Rule.KEPT, f"records of {stream.name} that the log lacks")
