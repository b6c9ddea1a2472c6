"""Appends to streams and to the plain log, and trims of the log."""

from dataclasses import dataclass, field, replace

from checks import seen_in
from model import ADMIN, COMPACTED, Caller, Record, Retention, Stream, headers_of
from ports import Port, Reply, wire
from rules import Rule, equal, require
from world import Expect, World, request

UNKNOWN_PRODUCER_ID = "kafka-59"


@dataclass
class Producer:
    """An idempotent Kafka producer. Like a real one it knows partitions by name, and so outlives drops."""

    id: int
    sequences: dict[str, int] = field(default_factory=dict)


@dataclass
class Producers:
    by_caller: dict[tuple[Caller, int], Producer] = field(default_factory=dict)


def stored(world: World, stream: Stream, records: list[Record], first: int | None) -> None:
    if first is not None:
        equal(first, stream.end, Rule.SAME, f"the offset of an append to {stream.name}")
    stream.records += records
    world.model.stored.update(record.serial for record in records)


def expectation(caller: Caller, stream: Stream) -> Expect:
    return Expect(caller.may_write(stream.name), "the stream is closed" if stream.topic.is_closed else "")


def has_grown(world: World, stream: Stream) -> bool:
    # Unlike a description, this request never needs the bucket.
    position = world.get(stream.selection.durable_path("offset=now")).headers["stream-next-offset"]
    return int(position.split("_")[0]) > stream.end


def append_cli(world: World, caller: Caller, stream: Stream, records: list[Record]) -> bool:
    file = world.cluster.home / "records"
    file.write_bytes(b"".join(record.payload + b"\n" for record in records))
    expect, command = expectation(caller, stream), ["append", "--stream", stream.name, f"--batch={len(records)}"]
    if world.random.random() < 0.3:
        offset = stream.end + world.random.choice((0, 0, 1))
        command.append(f"--expect={offset}")
        if offset != stream.end:
            expect.invalid = f"the stream ends at {stream.end}"
    if reply := world.write(lambda: world.cli(caller, *command, file), lambda: has_grown(world, stream), expect):
        stored(world, stream, records, reply.json()["first"] if reply.is_done else None)
    return reply is not None


def append_http(world: World, caller: Caller, stream: Stream, record: Record) -> bool:
    expect, headers = expectation(caller, stream), {"content-type": "application/octet-stream"}
    if world.random.random() < 0.5:
        headers["idempotency-key"], expect.is_idempotent = f"key-{record.serial}", True

    def send() -> Reply:
        return world.http(caller, f"POST /v1/stream/{stream.name}", record.payload, headers)

    if reply := world.write(send, lambda: has_grown(world, stream), expect):
        if expect.is_idempotent and world.random.random() < 0.2:
            world.write(send, lambda: False, expect)
        # Positions are opaque, so the offset is checked by later reads.
        stored(world, stream, [record], None)
    return reply is not None


def append_kafka(world: World, caller: Caller, stream: Stream, records: list[Record]) -> None:
    expect, producer = expectation(caller, stream), None
    if world.random.random() < 0.7:
        # Producers do not outlive a restore.
        producers, key = world.state(Producers).by_caller, (caller, world.restores)
        producer = producers.setdefault(key, Producer(next(world.serials)))
        expect.is_idempotent, expect.rule = True, Rule.ONCE
    # The producers' clocks are up to ten seconds off.
    times = {it: int(it.sent_at * 1000) + it.serial * 7919 % 20_000 - 10_000 for it in records}
    batch = [wire.Record(it.payload, it.key, headers_of(it.key), times[it]) for it in records]
    is_zipped = world.random.random() < 0.3

    def send() -> Reply:
        numbers = (producer.id, 0, producer.sequences.get(stream.name, 0)) if producer else ()
        world.log(f"batch r{records[0].serial}..r{records[-1].serial} of {stream.name}, producer numbers {numbers}")
        data = wire.batch(batch, *numbers, zipped=is_zipped)
        reply = world.kafka(caller, "Produce", topics=wire.one(stream.topic.name, stream.index, records=data))
        if producer and reply.code == UNKNOWN_PRODUCER_ID and producer.sequences:
            producer.id, producer.sequences = next(world.serials), {}
            return send()
        return reply

    if reply := world.write(send, lambda: has_grown(world, stream), expect):
        if producer and world.random.random() < 0.2 and (again := world.write(send, lambda: False, expect)):
            equal(again.fields["offset"], stream.end, Rule.ONCE, f"the offset of a repeated batch in {stream.name}")
        stored(world, stream, records, reply.fields["offset"] if reply.is_done else None)
        if producer:
            producer.sequences[stream.name] = producer.sequences.get(stream.name, 0) + len(records)


@request(25)
def append_to_stream(world: World) -> None:
    if not (stream := world.pick_stream()):
        return
    caller, port = world.pick_caller(lambda it: it.may_write(stream.name)), world.pick_port(stream.topic.name)
    count = world.random.randint(1, 4)
    if port is Port.CLI:
        append_cli(world, caller, stream, world.new_records(count))
    elif port is Port.HTTP:
        append_http(world, caller, stream, world.new_records(1)[0])
    else:
        append_kafka(world, caller, stream, world.new_records(count, key=b"key-%d" % world.step))


def append_plain(world: World, caller: Caller) -> int | None:
    """Appends a record outside of streams, and returns its offset."""
    [record] = world.new_records(1)
    found: list[int] = []

    def happened() -> bool:
        # Dead letters may follow the record.
        lines = [line for line in world.get("/v1/log?preview=16").lines() if "trimmed" not in line]
        lines = [line for line in lines if line.get("stream") != COMPACTED]
        found.extend(it.offset for it in map(seen_in, lines) if it.payload.startswith(b"r%d " % record.serial))
        return bool(found)

    reply = world.write(lambda: world.http(caller, "POST /v1/log", record.payload), happened, Expect(caller is ADMIN))
    if not reply:
        return None
    offset: int = reply.json()["first"] if reply.is_done else found[0]
    world.model.plain[offset] = record
    world.model.stored.add(record.serial)
    return offset


@request(1)
def append_to_log(world: World) -> None:
    append_plain(world, world.pick_caller(lambda it: it is ADMIN))


def trim_log(world: World, caller: Caller, before: int, serial: int) -> None:
    """Trims the log up to an offset, where the records from `serial` on begin.

    It takes `--force` if a stream keeps an earlier record by its own retention.
    """

    def happened() -> bool:
        return before == 0 or not world.get(f"/v1/log?from={before - 1}&count=1&preview=1", ["trimmed"]).is_done

    # Scheduled records may wait before that offset.
    has_scheduled = any(topic.scheduled for topic in world.model.topics.values())
    expect = Expect(caller is ADMIN, may_refuse=["conflict"] if has_scheduled else [], is_remedy=True)

    def trim(expect: Expect, *options: str) -> bool:
        return bool(world.write(lambda: world.cli(caller, "trim", *options, f"--before={before}"), happened, expect))

    own = [stream for stream in world.model.streams() if stream.topic.retention != Retention()]
    may_be_kept = any(stream.first < stream.count_before(serial) for stream in own)
    is_trimmed = trim(replace(expect, may_refuse=["conflict"]) if may_be_kept else expect)
    if is_trimmed:
        # Compaction may have removed the earlier records of a stream.
        kept = [stream for stream in own if stream.removable < stream.count_before(serial)]
        names = [stream.name for stream in kept if not stream.name.startswith(COMPACTED)]
        require(not names, Rule.REFUSED, f"a trim without --force has deleted records that {names} keep")

    if is_trimmed or (may_be_kept and trim(expect, "--force")):
        world.model.trim_log(serial)


@request(0.1)
def trim_whole_log(world: World) -> None:
    if world.model.plain:
        offset, record = world.random.choice(list(world.model.plain.items()))
        trim_log(world, world.pick_caller(lambda it: it is ADMIN), offset, record.serial)
