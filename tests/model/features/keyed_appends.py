"""Appends with keys and headers from the command line and over HTTP, to streams and to topics."""

import base64
import json

from features.appends import expectation, has_grown, stored
from model import LARGE_KEY, Record, headers_of
from ports import Port, Reply
from rules import Rule, equal
from world import World, request

# Keys, with `Utils.murmur2` of Kafka's Java client.
HASHES = {b"a": -1563381124, b"21": -973932308, b"abc": 479470107, b"foobar": -790332482, LARGE_KEY: 28543940}


def line_of(record: Record, key: bytes) -> bytes:
    headers = [[name.decode(), value.decode()] for name, value in headers_of(key)]
    line = {"base64": base64.b64encode(record.payload).decode(), "key": key.decode(), "headers": headers}
    return json.dumps(line).encode() + b"\n"


@request(6)
def append_by_key(world: World) -> None:
    """The records of a request share their key, so it is atomic."""
    if not (topic := world.pick_topic()):
        return
    key = LARGE_KEY if world.random.random() < 0.05 else world.random.choice(sorted(HASHES.keys() - {LARGE_KEY}))
    records = world.new_records(1 if key == LARGE_KEY else world.random.randint(1, 3), key=key)
    stream = topic.partitions[(HASHES[key] & 0x7FFFFFFF) % len(topic.partitions)]
    target = [f"topic={topic.name}"]
    if world.random.random() < 0.4:
        stream = world.random.choice(topic.partitions)
        target = world.random.choice(([f"stream={stream.name}"], [*target, f"partition={stream.index}"]))
    caller, port = world.pick_caller(lambda it: it.may_write(stream.name)), world.pick_port()
    expect, headers = expectation(caller, stream), {}
    body = b"".join(line_of(record, key) for record in records)
    if port is Port.HTTP and world.random.random() < 0.5:
        headers["idempotency-key"], expect.is_idempotent = f"key-{records[0].serial}", True

    def send() -> Reply:
        if port is Port.HTTP:
            return world.http(caller, f"POST /v1/log?format=json&{'&'.join(target)}", body, headers)
        file = world.cluster.home / "records"
        file.write_bytes(body)
        return world.cli(caller, "append", "--format=json", *(f"--{it}" for it in target), file)

    if reply := world.write(send, lambda: has_grown(world, stream), expect):
        if reply.is_done and target[0].startswith("topic"):
            equal(reply.json()["partition"], stream.index, Rule.SAME, f"the partition of {key!r} in {topic.name}")
        stored(world, stream, records, reply.json()["first"] if reply.is_done else None)
