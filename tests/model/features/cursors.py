"""Cursors of streams."""

from model import ADMIN, CURSORS, Cursor, Stream
from ports import Port, Reply
from rules import Rule, equal, patiently, require
from world import Expect, World, audit, request


def offset_of(world: World, stream: Stream, name: str, port: Port = Port.HTTP) -> int | None:
    if port is Port.CLI:
        command = ("cursor", "get", name, *stream.selection.options)
        reply = world.read(lambda: world.cli(ADMIN, *command), ["not_found", "out_of_range"])
    else:
        reply = world.get(f"/v1/cursors/{name}?{stream.selection.query}", ["not_found"])
    return int(reply.json()["offset"]) if reply.is_done else None


def check_cursor(world: World, stream: Stream, name: str, port: Port = Port.HTTP) -> None:
    offset, cursor = offset_of(world, stream, name, port), stream.cursors.get(name)
    what = f"the cursor {name} of {stream.name}"
    if not cursor:
        # A partition that is added may start with the cursors of its topic.
        require(offset is None or (stream.index and offset == 0), Rule.CURSOR, f"{what} exists, at {offset}")
    elif not cursor.was_taken_from:
        equal(offset, cursor.offset, Rule.CURSOR, what)
    else:
        furthest = world.model.furthest(stream, name)
        problem = f"{what} is at {offset}, but record {furthest} is neither acknowledged nor out of attempts"
        require(offset is not None and offset <= furthest, Rule.DELIVERY, problem)


def pick_offset(world: World, stream: Stream) -> int:
    return world.random.choice((stream.end, stream.end, world.random.randint(stream.removable, stream.end)))


@request(7)
def advance_cursor(world: World) -> None:
    name = world.random.choice(CURSORS)
    if not (stream := world.pick_stream()) or (cursor := stream.cursors.get(name, Cursor(0))).was_taken_from:
        return
    caller, port = world.pick_caller(lambda it: it.may_use_cursor(stream.name, name)), world.pick_port()
    offset = pick_offset(world, stream)

    def send() -> Reply:
        # With a plain offset, the command creates no cursor.
        if port is Port.CLI and name in stream.cursors:
            return world.cli(caller, "cursor", "advance", name, offset, *stream.selection.options)
        return world.http(caller, f"PUT /v1/cursors/{name}?{stream.selection.query}", b"%d" % offset)

    target = max(offset, cursor.offset)
    expect = Expect(caller.may_use_cursor(stream.name, name))
    if reply := world.write(send, lambda: offset_of(world, stream, name) == target, expect):
        if reply.is_done:
            equal(reply.json()["offset"], target, Rule.CURSOR, f"the advanced cursor {name} of {stream.name}")
        stream.cursors.setdefault(name, cursor).move(target)
        stream.awaited.discard(name)


@request(0.7)
def set_cursor(world: World) -> None:
    name = world.random.choice(CURSORS)
    if not (stream := world.pick_stream()) or not (cursor := stream.cursors.get(name)) or world.is_tight:
        return
    caller, offset = world.pick_caller(lambda it: it is ADMIN), pick_offset(world, stream)
    # A read cannot tell whether a queue was set, so an unknown outcome is settled by repeating the request.
    if world.write(
        lambda: world.http(caller, f"PUT /v1/cursors/{name}?{stream.selection.query}&set=true", b"%d" % offset),
        lambda: False,
        Expect(caller is ADMIN),
    ):
        cursor.move(offset)
        await_set(world, stream, name)


def await_set(world: World, stream: Stream, name: str) -> None:
    """A queue that is set stays before its failed records until their dead letters are stored."""
    for _ in patiently(Rule.CURSOR, f"the cursor {name} of {stream.name} to be where it was set"):
        if offset_of(world, stream, name) == stream.cursors[name].offset:
            break


@request(1.5)
def drop_cursor(world: World) -> None:
    name = world.random.choice(CURSORS)
    if not (stream := world.pick_stream()) or name not in stream.cursors:
        return
    caller, port = world.pick_caller(lambda it: it is ADMIN), world.pick_port()

    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "cursor", "drop", name, *stream.selection.options)
        return world.http(caller, f"DELETE /v1/cursors/{name}?{stream.selection.query}")

    if world.write(send, lambda: offset_of(world, stream, name) is None, Expect(caller is ADMIN)):
        del stream.cursors[name]
        world.model.groups[name].founder = None
        for partition in stream.topic.partitions:
            partition.awaited.discard(name)


@request(3)
def read_cursor(world: World) -> None:
    if stream := world.pick_stream():
        check_cursor(world, stream, world.random.choice(CURSORS), world.pick_port())


@audit
def cursors_are_in_place(world: World) -> None:
    for stream in world.model.streams():
        for name in CURSORS:
            check_cursor(world, stream, name)
