"""Cursors and work queues of whole topics."""

from features.cursors import await_set, offset_of
from features.work import LONG_LEASE, SHORT_LEASE, note_hold, note_lost_take, report
from model import ADMIN, ATTEMPTS, CURSORS, Cursor, Topic
from ports import Outcome, Port, Reply
from rules import Rule, equal, require
from world import Expect, World, request


def has_cursor(topic: Topic, name: str) -> bool:
    return any(name in stream.cursors for stream in topic.partitions)


@request(2)
def work_on_topic(world: World) -> None:
    if not (topic := world.pick_topic()):
        return
    name, caller = CURSORS[0], world.pick_caller(lambda it: it.may_write(topic.name))
    verdict = world.random.choice(("ack", "ack", "fail", "release", "die"))
    lease, most = SHORT_LEASE if verdict == "die" else LONG_LEASE, world.random.choice((1, 1, 5))
    terms = f"max={most}&lease={lease}&attempts={ATTEMPTS}&retry=0&worker=w{next(world.serials)}&take=1"
    replies: list[Reply] = []

    def send() -> Reply:
        replies.append(world.http(caller, f"POST /v1/work/{name}?topic={topic.name}&{terms}"))
        return replies[-1]

    is_allowed = caller.role != "read" and caller.may_use_cursor(topic.name, name)
    reply = world.write(send, lambda: False, Expect(is_allowed, is_idempotent=True))
    if not is_allowed:
        return
    for stream in topic.partitions:
        # A take that fails may still have created the cursors.
        if reply or offset_of(world, stream, name) is not None:
            stream.cursors.setdefault(name, Cursor(0)).was_taken_from = True
            stream.awaited.discard(name)
            if not reply and any(it.outcome is Outcome.UNKNOWN for it in replies):
                note_lost_take(world, stream, name)
    if not reply or not (lines := reply.lines()):
        return
    stream = topic.partitions[lines[0]["partition"]]
    equal({line["partition"] for line in lines}, {stream.index}, Rule.DELIVERY, "the partitions of one take")
    hold = note_hold(world, stream, name, lease, lines)
    if verdict != "die":
        place = f"topic={topic.name}" + world.random.choice(("", f"&partition={stream.index}"))
        report(world, caller, stream, name, hold, verdict, place)


@request(0.5)
def set_topic_cursor(world: World) -> None:
    name = world.random.choice(CURSORS)
    if not (topic := world.pick_topic()) or not has_cursor(topic, name) or world.is_tight:
        return
    caller, port = world.pick_caller(lambda it: it is ADMIN), world.pick_port()

    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "cursor", "set", name, "end", "--topic", topic.name)
        return world.http(caller, f"PUT /v1/cursors/{name}?topic={topic.name}&set=true", b"end")

    if world.write(send, lambda: False, Expect(caller is ADMIN)):
        for stream in topic.partitions:
            stream.cursors.setdefault(name, Cursor(0)).move(stream.end)
            await_set(world, stream, name)
            stream.awaited.discard(name)


@request(0.7)
def drop_topic_cursor(world: World) -> None:
    name = world.random.choice(CURSORS)
    if not (topic := world.pick_topic()) or not has_cursor(topic, name):
        return
    caller, port = world.pick_caller(lambda it: it is ADMIN), world.pick_port()

    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "cursor", "drop", name, "--topic", topic.name)
        return world.http(caller, f"DELETE /v1/cursors/{name}?topic={topic.name}")

    def happened() -> bool:
        return all(offset_of(world, stream, name) is None for stream in topic.partitions)

    if world.write(send, happened, Expect(caller is ADMIN)):
        world.model.groups[name].founder = None
        for stream in topic.partitions:
            stream.cursors.pop(name, None)
            stream.awaited.discard(name)


@request(2)
def read_topic_cursor(world: World) -> None:
    name = world.random.choice(CURSORS)
    if not (topic := world.pick_topic()) or not has_cursor(topic, name):
        return
    if world.pick_port() is Port.CLI:
        info = world.read(lambda: world.cli(ADMIN, "cursor", "info", name, "--topic", topic.name)).json()
    else:
        info = world.get(f"/v1/cursors/{name}?topic={topic.name}").json()
    rows, what = info["partitions"], f"the cursor {name} of the topic {topic.name}"
    equal((len(rows), info["lag"]), (len(topic.partitions), sum(row["lag"] for row in rows)), Rule.CURSOR, what)
    for stream, row in zip(topic.partitions, rows, strict=True):
        cursor = stream.cursors.get(name)
        if row["offset"] is None:
            is_right = not cursor and stream.first <= stream.end - row["lag"] <= stream.removable
            require(is_right, Rule.CURSOR, f"{what} has {row} for {stream.name}")
        elif cursor and not cursor.was_taken_from:
            equal((row["offset"], row["lag"]), (cursor.offset, stream.end - cursor.offset), Rule.CURSOR, what)
