"""Work queues and their dead letters."""

import json
import time
from collections import Counter
from typing import Any

from checks import check_record, seen_in
from cluster import NODES
from features.cursors import offset_of
from model import ADMIN, ATTEMPTS, CURSORS, TOPICS, Caller, Cursor, Stream, serial_of
from ports import Outcome, Reply
from rules import Rule, patiently, require
from world import Expect, World, audit, event, request

# A worker either reports on its records, or dies and leaves them to a short lease.
SHORT_LEASE_S = 1
LONG_LEASE, SHORT_LEASE = "1h", f"{SHORT_LEASE_S}s"


def take(world: World, caller: Caller, stream: Stream, name: str, lease: str, most: int) -> int | None:
    """Takes records and checks them. Returns the hold, if there are any."""
    terms = f"max={most}&lease={lease}&attempts={ATTEMPTS}&retry=0&worker=w{next(world.serials)}&take=1"
    replies: list[Reply] = []

    def send() -> Reply:
        replies.append(world.http(caller, f"POST /v1/work/{name}?{stream.selection.query}&{terms}"))
        return replies[-1]

    is_allowed = caller.role != "read" and caller.may_use_cursor(stream.name, name)
    may_refuse = ["closed"] if stream.topic.is_closed else []
    reply = world.write(send, lambda: False, Expect(is_allowed, may_refuse=may_refuse, is_idempotent=True))
    # A take that fails may still have created the cursor.
    if not is_allowed or (not reply and offset_of(world, stream, name) is None):
        return None
    cursor = stream.cursors.setdefault(name, Cursor(stream.first))
    cursor.was_taken_from = True
    stream.awaited.discard(name)
    if not reply and any(it.outcome is Outcome.UNKNOWN for it in replies):
        note_lost_take(world, stream, name)
    if not reply or not (lines := reply.lines()):
        return None
    return note_hold(world, stream, name, lease, lines)


def note_lost_take(world: World, stream: Stream, name: str) -> None:
    stream.cursors[name].has_lost_take = True
    world.model.failures.update((stream.name, name, record.serial) for record in stream.records)


def note_hold(world: World, stream: Stream, name: str, lease: str, lines: list[Any]) -> int:
    """Checks the records of a take, and returns their hold."""
    cursor = stream.cursors[name]
    cursor.has_workers = True
    offsets = [check_delivery(stream, name, line) for line in lines]
    if lease == LONG_LEASE:
        cursor.holds[lines[0]["hold"]] = offsets
    elif len(offsets) == 1:
        world.model.failures[stream.name, name, stream.records[offsets[0]].serial] += 1
    return int(lines[0]["hold"])


def check_delivery(stream: Stream, name: str, line: object) -> int:
    cursor, seen = stream.cursors[name], seen_in(line)
    check_record(stream, seen)
    what = f"the queue {name} delivered record {seen.offset} of {stream.name}"
    require(seen.offset >= cursor.offset and seen.offset not in cursor.acked, Rule.DELIVERY, f"{what} after its ack")
    require(all(seen.offset not in held for held in cursor.holds.values()), Rule.DELIVERY, f"{what} during its lease")
    return seen.offset


def report(world: World, caller: Caller, stream: Stream, name: str, hold: int, verdict: str, place: str = "") -> None:
    cursor, place = stream.cursors[name], place or stream.selection.query
    offsets = cursor.holds.pop(hold)
    if verdict == "ack":
        cursor.maybe_acked.update(offsets)
    elif verdict == "fail" and len(offsets) == 1:
        # A failed batch counts no attempt.
        world.model.failures[stream.name, name, stream.records[offsets[0]].serial] += 1
    path = f"POST /v1/work/{name}/{verdict}?{place}&hold={hold}"
    # A repeated failure finds that its record has become a dead letter.
    expect = Expect(is_idempotent=True, may_refuse=["conflict"] if verdict == "fail" else [], rule=Rule.DELIVERY)
    if not world.write(lambda: world.http(caller, path, json.dumps(offsets).encode()), lambda: False, expect):
        cursor.has_lost_take = True
    elif verdict == "ack":
        cursor.acked.update(offsets)


@request(8)
def work(world: World) -> None:
    if not (stream := world.pick_stream()):
        return
    # Queues prefer one of the names, so that the other is mostly a group or a plain cursor.
    name = CURSORS[0] if world.random.random() < 0.9 else world.random.choice(CURSORS)
    caller = world.pick_caller(lambda it: it.may_write(stream.name))
    verdict = world.random.choice(("ack", "ack", "ack", "fail", "fail", "release", "keep", "die"))
    lease = SHORT_LEASE if verdict == "die" else LONG_LEASE
    hold = take(world, caller, stream, name, lease, world.random.choice((1, 1, 5)))
    if hold and verdict not in ("keep", "die"):
        report(world, caller, stream, name, hold, verdict)


@request(0.7)
def drain_queue(world: World) -> None:
    """A healthy worker brings a queue to its end. Each record was then acknowledged, or is a dead letter."""
    name = CURSORS[0]
    if not (stream := world.pick_stream()) or not (cursor := stream.cursors.get(name)) or world.is_tight:
        return
    if not cursor.has_workers or cursor.has_lost_take:
        return
    for _ in patiently(Rule.DELIVERY, f"the queue {name} to reach the end of {stream.name}"):
        while cursor.holds or take(world, ADMIN, stream, name, LONG_LEASE, 1000):
            report(world, ADMIN, stream, name, next(iter(cursor.holds)), "ack")
        if offset_of(world, stream, name) == stream.end:
            break
    letters = check_dead_letters(world, stream.name)
    for offset in range(max(cursor.offset, stream.removable), stream.end):
        serial = stream.records[offset].serial
        is_handled = offset in cursor.maybe_acked or letters[name, serial] or serial < world.model.log_removable
        require(is_handled, Rule.DELIVERY, f"the queue {name} has lost record {offset} of {stream.name}")


@event(1)
def work_without_archive(world: World) -> None:
    """A worker asks for the oldest records while no node can read them. That is not the records' failure."""
    world.restart()
    # The model does not know this queue, so it must not decide what `until-read` trims.
    streams = [it for it in world.model.streams() if it.removable < it.end and it.topic.retention.keep != "until-read"]
    if not streams or not all(world.cluster.archive_files(node) for node in NODES):
        return
    stream = min(streams, key=lambda it: it.records[it.removable].serial)
    name = f"outage{next(world.serials)}"
    path = f"POST /v1/work/{name}?{stream.selection.query}&lease={SHORT_LEASE}&attempts={ATTEMPTS}&retry=0"
    with world.cluster.without_archive():
        world.log("restart all without their archive files")
        world.await_service()
        for _ in range(ATTEMPTS + 1):
            reply = world.http(ADMIN, path)
            delivered = [stream.records[line["offset"]] for line in reply.lines()]
            for record in stream.records if reply.outcome is Outcome.UNKNOWN else delivered:
                world.model.failures[stream.name, name, record.serial] += 1
            time.sleep(SHORT_LEASE_S + 0.1)
    world.log("restart all with their archive files")
    world.await_service()
    cursor = f"/v1/cursors/{name}?{stream.selection.query}"
    for _ in patiently(Rule.DEAD_LETTER, f"the dead letters of {name} to be moved"):
        reply = world.get(cursor, ["not_found"])
        if not reply.is_done or all(it["state"] != "failed" for it in reply.json()["unfinished"]):
            break
    check_dead_letters(world, stream.name)
    expect = Expect(may_refuse=["not_found"], is_idempotent=True)
    world.write(lambda: world.http(ADMIN, f"DELETE {cursor}"), lambda: False, expect)


def check_dead_letters(world: World, stream: str) -> Counter[tuple[str, int]]:
    """Returns the number of dead letters by cursor and serial number. They outlive a drop of their source."""
    letters: Counter[tuple[str, int]] = Counter()
    for line in world.get(f"/v1/log?stream={stream}/failed", ["not_found", "trimmed"]).lines():
        if "meta" in line and "trimmed" not in (meta := json.loads(line["meta"])):
            letters[meta["cursor"], serial_of(seen_in(line).payload)] += 1
    for (name, serial), count in letters.items():
        failures = world.model.failures[stream, name, serial]
        problem = f"r{serial} of {stream} is {count} dead letters of {name}, after {failures} failures"
        require(count * ATTEMPTS <= failures, Rule.DEAD_LETTER, problem)
    return letters


@audit
def dead_letters_have_failed(world: World) -> None:
    for stream in world.model.streams():
        if stream.topic.name in TOPICS:
            check_dead_letters(world, stream.name)
