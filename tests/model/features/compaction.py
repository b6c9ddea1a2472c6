"""`graven archive now`, and a compacted stream that only these requests use."""

import json

from checks import describe
from model import ADMIN, COMPACTED, Keyed
from ports import Port, Reply, wire
from rules import Rule, equal, patiently, require
from world import Expect, World, audit, event, request

KEYS = ("a", "b", "c", "d", None)


def create(world: World) -> None:
    """Only Kafka's port can shorten the life of tombstones."""
    settings = {"cleanup.policy": "compact", "delete.retention.ms": "2000", "compression.type": "gzip"}
    topics = [{"name": COMPACTED, "count": 1, "configs": [{"name": k, "value": v} for k, v in settings.items()]}]
    by_kafka = world.random.random() < 0.7

    def send() -> Reply:
        if by_kafka:
            return world.kafka(ADMIN, "CreateTopics", topics=topics)
        return world.cli(ADMIN, "stream", "create", COMPACTED, "--compact")

    if world.write(send, lambda: bool(describe(world, COMPACTED)), Expect()):
        world.model.compacted = []


@request(8)
def append_compacted(world: World) -> None:
    random, records = world.random, world.model.compacted
    if records is None:
        create(world)
        return
    keys = [random.choice(KEYS) for _ in range(random.randint(1, 4))]
    added = [Keyed(next(world.serials), key, bool(key) and random.random() < 0.25) for key in keys]
    lines = [({"null": True} if it.is_tombstone else {"text": str(it.serial)}) | {"key": it.key} for it in added]
    body = "".join(json.dumps({k: v for k, v in line.items() if v}) + "\n" for line in lines).encode()
    path = f"POST /v1/log?format=json&stream={COMPACTED}"

    def has_grown() -> bool:
        return bool(describe(world, COMPACTED)["next_offset"] > len(records))

    if world.write(lambda: world.http(ADMIN, path, body), has_grown, Expect()):
        records += added


def read(world: World, port: Port, end: int) -> dict[int, bytes | None]:
    """The value at each offset that a replay returns; `None` for a tombstone."""
    if port is not Port.KAFKA:
        command = ("read", "--stream", COMPACTED, "--format=json")
        path = f"/v1/log?stream={COMPACTED}"
        lines = (world.read(lambda: world.cli(ADMIN, *command)) if port is Port.CLI else world.get(path)).lines()
        return {line["offset"]: None if line.get("null") else line["text"].encode() for line in lines}
    values: dict[int, bytes | None] = {}
    first = describe(world, COMPACTED)["first_offset"]
    for _ in patiently(Rule.LIVE, f"fetches to reach the end of {COMPACTED}"):
        if (offset := max(values, default=first - 1) + 1) >= end:
            break
        reply = world.kafka(ADMIN, "Fetch", topics=wire.one(COMPACTED, 0, offset=offset), wait=500)
        require(reply.code != "out_of_range", Rule.RESUMES, f"offset {offset} of {COMPACTED} is out of range")
        values |= {it.offset: it.value for it in (wire.unbatch(reply.fields["records"]) if reply.is_done else ())}
    return values


@audit
@request(2)
def replay_compacted(world: World) -> None:
    """Only replaced records and tombstones are missing, and no deleted key is back."""
    if not (records := world.model.compacted):
        return
    values = read(world, world.pick_port(COMPACTED), len(records))
    kept = [(offset, it) for offset, it in enumerate(records) if it.serial >= world.model.log_trimmed]
    stored = {offset: None if it.is_tombstone else b"%d" % it.serial for offset, it in kept}
    equal(values, {offset: stored.get(offset, b"") for offset in values}, Rule.SAME, f"the records of {COMPACTED}")
    last = {it.key: offset for offset, it in kept}
    for offset, record in kept:
        is_needed = not record.key or offset == len(records) - 1 or (last[record.key] == offset and stored[offset])
        require(offset in values or not is_needed, Rule.KEPT, f"{COMPACTED} lacks {record} at {offset}")
    for key, offset in {records[offset].key: offset for offset in values}.items():
        require(offset == last[key] or not values[offset], Rule.SAME, f"{key} of {COMPACTED} has an old value")


@event(3)
def archive_now(world: World) -> None:
    """An open transaction of Kafka's holds the archive back."""
    world.restart()
    reply = world.cli(ADMIN, "archive", "now", "--timeout=3s")
    require(reply.is_done or reply.is_transient, Rule.ACCEPTED, f"archive now: {reply}")
    if reply.is_done and (records := world.model.compacted):
        world.counts["compactions"] += 1
        keys = [key for offset in read(world, Port.KAFKA, len(records)) if (key := records[offset].key)]
        equal(sorted(keys), sorted(set(keys)), Rule.SPACE, f"the keys of {COMPACTED} after its compaction")
    world.audit()
