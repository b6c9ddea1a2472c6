"""Reads of whole topics and of prefixes, which must be in the order of the log and resume anywhere."""

from typing import Any

from checks import check_tail, seen_in
from model import Caller, Stream, serial_of
from ports import Port, Reply
from rules import Rule, equal, require
from world import World, request

PREFIXES = ("o", "orders/", "l", "shop/", "pr")


def read_set(world: World, caller: Caller, *parameters: str) -> Reply:
    refusals = ["forbidden", "trimmed"]
    if world.pick_port(without=Port.KAFKA) is Port.CLI:
        flags = [f"--{parameter}" for parameter in parameters]
        return world.read(lambda: world.cli(caller, "read", *flags, "--linearizable", "--format=json"), refusals)
    return world.read(lambda: world.http(caller, f"GET /v1/log?{'&'.join(parameters)}"), refusals)


def records_in(reply: Reply) -> list[Any] | None:
    """The lines without dead letters; `None` if the reader is told of a trim."""
    if not reply.is_done or any("trimmed" in line for line in reply.lines()):
        return None
    return [line for line in reply.lines() if not line.get("stream", "").endswith("/failed")]


def check_set(world: World, caller: Caller, selection: str, members: dict[int | str, Stream]) -> None:
    """`members` has the streams by partition, or for a prefix by name."""
    reply = read_set(world, caller, selection)
    require(reply.code != "forbidden", Rule.RIGHTS, f"{caller.name} may not read {selection}")
    if (lines := records_in(reply)) is None:
        return
    keys = [line.get("partition", line.get("stream")) for line in lines]
    equal(set(keys) - set(members), set(), Rule.RIGHTS, f"other streams in {selection} for {caller.name}")
    serials = [serial_of(seen_in(line).payload) for line in lines]
    equal(serials, sorted(set(serials)), Rule.SAME, f"the order of {selection}")
    for key, stream in members.items():
        own = [seen_in(line) for line, of in zip(lines, keys, strict=True) if of == key]
        # A prefix has no inherited records, so its first record may not be the stream's first.
        is_cut = isinstance(key, str) and (own[0].offset if own else stream.end) <= stream.inherited
        check_tail(stream, max(stream.inherited, stream.first) if is_cut else None, own)
    if lines:
        at = world.random.randrange(len(lines))
        resumed = records_in(read_set(world, caller, selection, f"from={lines[at]['log_offset']}"))
        if resumed is not None:
            equal(resumed, lines[at:], Rule.NO_SKIP, f"{selection} from {lines[at]['log_offset']}")


@request(5)
def read_topic(world: World) -> None:
    if not (topic := world.pick_topic()):
        return
    caller = world.pick_caller(lambda it: it.may_read(topic.name))
    if caller.may_read(topic.name):
        check_set(world, caller, f"topic={topic.name}", {stream.index: stream for stream in topic.partitions})
    else:
        reply = read_set(world, caller, f"topic={topic.name}")
        equal(reply.code, "forbidden", Rule.RIGHTS, f"the read of {topic.name} by {caller.name}")


@request(3)
def read_prefix(world: World) -> None:
    caller, prefix = world.pick_caller(lambda it: True), world.random.choice(PREFIXES)
    streams = [it for it in world.model.streams() if it.name.startswith(prefix) and caller.may_read(it.name)]
    check_set(world, caller, f"prefix={prefix}", {stream.name: stream for stream in streams})
