"""The advice of `graven space`, followed literally: it must be accepted, bring room back, and delete nothing else.

Each episode fills the disks of a new cluster through one culprit, beside bystanders that take much less space.
"""

import base64
import json
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from cluster import NODES
from model import ADMIN, SHOP
from ports import Reply
from rules import Rule, equal, patiently, require
from world import World

DISK_BYTES = 64 << 20
RETENTION_BYTES = 4 << 20
RECORD_BYTES = 4000
BATCH_RECORDS = 100
# The cluster may refuse a burst for some seconds, while it frees dead bytes.
REFUSED_S = 5
CULPRIT = "culprit"


@dataclass
class Culprit:
    # The kind and the name of the hold that must come first.
    hold: tuple[str, str]
    # Applies the hold's remedy, which it gets as an argument.
    release: Callable[[str], None]
    # The topic that is written until the disks are full.
    topic: str = CULPRIT


def must(world: World, *arguments: object) -> Reply:
    """Runs a command, which the cluster must accept even without room."""
    for _ in patiently(Rule.ADVICE, f"graven {arguments} to be accepted"):
        if not (reply := world.cli(ADMIN, *arguments)).is_transient:
            break
    require(reply.is_done, Rule.ADVICE, f"graven {arguments} was {reply}")
    return reply


def follow(world: World, remedy: str, advised: str, *arguments: object) -> None:
    require(advised in remedy, Rule.ADVICE, f"the remedy lacks {advised!r}: {remedy}")
    must(world, *advised.split(), *arguments)


def append(world: World, topic: str, records: list[dict[str, Any]]) -> Reply:
    file = world.cluster.home / "records.json"
    file.write_text("".join(json.dumps(record) + "\n" for record in records))
    return world.cli(ADMIN, "append", f"--topic={topic}", "--format=json", file)


def noise(world: World, count: int = BATCH_RECORDS) -> list[dict[str, Any]]:
    texts = (base64.b64encode(world.random.randbytes(RECORD_BYTES // 4 * 3)).decode() for _ in range(count))
    return [{"key": str(next(world.serials)), "text": text} for text in texts]


def store(world: World, topic: str, records: list[dict[str, Any]]) -> None:
    for _ in patiently(Rule.ADVICE, f"room for {len(records)} records of {topic}"):
        if append(world, topic, records).is_done:
            return


def create(world: World, *options: str) -> None:
    must(world, "stream", "create", CULPRIT, f"--partitions={world.random.choice((1, 3, 32))}", *options)


def kept_topic(world: World) -> Culprit:
    create(world, "--keep=forever")
    return Culprit(("stream", CULPRIT), lambda remedy: follow(world, remedy, "stream drop", CULPRIT))


def unread_queue(world: World) -> Culprit:
    create(world, "--keep=until-read")
    must(world, "cursor", "set", "billing", "start", f"--topic={CULPRIT}")

    def release(remedy: str) -> None:
        follow(world, remedy, "cursor set", "billing", "end", f"--topic={CULPRIT}")

    return Culprit(("cursor", f"billing of {CULPRIT}"), release)


def two_slow_consumers(world: World) -> Culprit:
    """Skipping the records of one consumer frees nothing, so the advice must tell of the other."""
    create(world, "--keep=until-read")
    for cursor in ("audit", "billing"):
        must(world, "cursor", "set", cursor, "start", f"--topic={CULPRIT}")

    def release(remedy: str) -> None:
        require("other consumers keep" in remedy, Rule.ADVICE, f"the remedy hides a second consumer: {remedy}")
        for hold in must(world, "space").json()["holds"]:
            if hold["kind"] == "cursor":
                follow(world, hold["remedy"], "cursor set", hold["name"].split()[0], "end", f"--topic={CULPRIT}")

    return Culprit(("cursor", f"audit of {CULPRIT}"), release)


def compacted_topic(world: World) -> Culprit:
    create(world, "--compact")

    def release(remedy: str) -> None:
        follow(world, remedy, "archive now", "--timeout=60s")
        require("tombstones" in remedy, Rule.ADVICE, f"the remedy lacks tombstones: {remedy}")
        keys = [line["key"] for line in must(world, "read", f"--topic={CULPRIT}", "--format=json").lines()]
        for start in range(0, len(keys), 1000):
            reply = append(world, CULPRIT, [{"key": key, "null": True} for key in keys[start : start + 1000]])
            require(reply.is_done or reply.is_transient, Rule.ADVICE, f"tombstones were {reply}")

    return Culprit(("stream", CULPRIT), release)


def stopped_retention(world: World) -> Culprit:
    """One record of an admin's topic keeps the log's retention from trimming `clicks`."""
    create(world, world.random.choice(("--compact", "--keep=forever", "--keep=1h")))
    store(world, CULPRIT, noise(world, 1))
    must(world, "stream", "create", "clicks")

    def release(remedy: str) -> None:
        # `doctor` ends with an error, because the disks are full.
        command = [str(world.cluster.program), f"--client={world.cluster.dir}/client.toml", "doctor"]
        said = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        require("retention has stopped" in said, Rule.ADVICE, f"doctor says: {said}")
        follow(world, remedy, "stream drop", CULPRIT)

    return Culprit(("retention", CULPRIT), release, "clicks")


def write_bystanders(world: World) -> dict[str, int]:
    """Returns the number of records of each topic. The records of `logs` are large, but take no space."""
    counts = {"invoices": world.random.choice((1, 7)), "logs": world.random.choice((0, 30))}
    for topic, batches in counts.items():
        # A retention of an admin's stream would stop the log's.
        reply = world.http(SHOP, f"PUT /v1/stream/shop/{topic}", headers={"stream-keep": "forever"})
        require(reply.is_done, Rule.ACCEPTED, f"the last request was {reply}")
        for _ in range(batches):
            records = noise(world) if topic == "invoices" else [{"text": "a" * 4 * RECORD_BYTES}] * BATCH_RECORDS
            store(world, f"shop/{topic}", records)
    return {topic: count_records(world, topic) for topic in counts}


def count_records(world: World, topic: str) -> int:
    return int(must(world, "read", f"--stream=shop/{topic}", "--format=none").json()["records"])


def fill(world: World, topic: str) -> None:
    accepted_at = time.monotonic()
    for _ in range(10 * DISK_BYTES // RECORD_BYTES // BATCH_RECORDS):
        reply = append(world, topic, noise(world))
        if reply.is_done:
            accepted_at = time.monotonic()
        elif reply.code == "disk_full" and time.monotonic() > accepted_at + REFUSED_S:
            return
        else:
            time.sleep(0.5)
    require(False, Rule.ADVICE, f"{topic} has not filled the disks")


def episode(world: World, prepare: Callable[[World], Culprit]) -> None:
    world.cluster.retention_bytes = RETENTION_BYTES if prepare is stopped_retention else None
    world.create_cluster("init")
    bystanders = write_bystanders(world)
    culprit = prepare(world)
    fill(world, culprit.topic)

    holds = must(world, "space").json()["holds"]
    listed = [(hold["kind"], hold["name"], hold["bytes"]) for hold in holds]
    equal(listed[0][:2], culprit.hold, Rule.ADVICE, f"the first of {listed[:4]}")
    culprit.release(holds[0]["remedy"])

    must(world, "stream", "create", "later")
    for _ in range(8):
        store(world, "later", noise(world))
    for topic, count in bystanders.items():
        equal(count_records(world, topic), count, Rule.KEPT, f"the records of shop/{topic}")


def play(world: World, deadline: float) -> None:
    for node in NODES:
        subprocess.run(["mount", "-o", f"remount,size={DISK_BYTES}", world.cluster.disk(node)], check=True)

    culprits = [kept_topic, unread_queue, compacted_topic, stopped_retention, two_slow_consumers]
    first = world.seed % len(culprits)
    for prepare in culprits[first:] + culprits[:first]:
        world.log(f"== {prepare.__name__}")
        world.counts[prepare.__name__] += 1
        world.perform(partial(episode, prepare=prepare))
        if time.monotonic() > deadline:
            break
