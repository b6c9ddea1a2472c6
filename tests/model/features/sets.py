"""Reads of whole topics and of prefixes, which must be in the order of the log and resume anywhere."""

from dataclasses import dataclass, field
from typing import Any

from checks import check_described_first, check_tail, seen_in
from model import ADMIN, Caller, Stream, serial_of
from ports import Port, Reply
from rules import Rule, equal, require
from world import World, request

PREFIXES = ("o", "orders/", "l", "shop/", "pr")


@dataclass(frozen=True)
class Position:
    """The last record that a reader of a topic or a prefix has handled."""

    log_offset: int
    timestamp: int
    serial: int
    restores: int
    # The serial numbers of the topics that the reader has read from.
    topics: frozenset[int]


@dataclass
class Positions:
    by_selection: dict[str, list[Position]] = field(default_factory=dict)


def read_set(world: World, caller: Caller, *parameters: str) -> Reply:
    refusals = ["forbidden", "trimmed", "conflict"]
    if world.pick_port(without=Port.KAFKA) is Port.CLI:
        flags = [f"--{parameter}".replace("--skip_trimmed=true", "--skip-trimmed") for parameter in parameters]
        return world.read(lambda: world.cli(caller, "read", *flags, "--format=json"), refusals)
    return world.read_log(caller, parameters, refusals)


def records_in(reply: Reply) -> list[Any] | None:
    """The lines without dead letters; `None` if the reader is told of a trim."""
    if not reply.is_done or any("trimmed" in line for line in reply.lines()):
        return None
    return [line for line in reply.lines() if not line.get("stream", "").endswith("/failed")]


def check_set(world: World, caller: Caller, selection: str, members: dict[int | str, Stream]) -> None:
    """`members` has the streams by partition, or for a prefix by name."""
    reply = read_set(world, caller, selection)
    require(reply.code != "forbidden", Rule.RIGHTS, f"{caller.name} may not read {selection}")
    require(reply.is_done, Rule.RESUMES, f"a read of {selection} from its start was {reply}")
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
        line = world.random.choice((lines[-1], world.random.choice(lines)))
        serial = serial_of(seen_in(line).payload)
        topics = frozenset(stream.topic.serial for stream in members.values())
        position = Position(line["log_offset"], line["timestamp"], serial, world.restores, topics)
        positions = world.state(Positions).by_selection.setdefault(selection, [])
        positions.append(position)
        del positions[:-6]
        check_resume(world, caller, selection, list(members.values()), position)


def own_start(selection: str, stream: Stream) -> int:
    """The lowest offset of `stream` that belongs to the selection."""
    return stream.inherited if selection.startswith("prefix=") else 0


def check_resume(world: World, caller: Caller, selection: str, members: list[Stream], position: Position) -> None:
    """The reader gets every later record, or is told of a loss. It is told only of a loss that it has had."""
    is_foreign = selection.startswith("topic=") and members[0].topic.serial not in position.topics
    if is_foreign and any(record.serial == position.serial for record in members[0].records):
        # A new fork has inherited the reader's record, so it may accept the position or not.
        return

    # A bare offset does not say which topic it belongs to.
    if is_foreign or world.random.random() < 0.5:
        start = f"after={position.log_offset}-{position.timestamp}"
    else:
        start = f"from={position.log_offset + 1}"

    reply = read_set(world, caller, selection, start)
    lines = records_in(reply)
    what = f"the reader of {selection} with {start}"
    if is_foreign:
        require(lines is None, Rule.NO_SKIP, f"{what} comes from a dropped topic, and is not told so")
        return

    unread = {stream: max(stream.count_before(position.serial + 1), own_start(selection, stream)) for stream in members}
    if lines is not None:
        expected = sorted(record.serial for stream, offset in unread.items() for record in stream.records[offset:])
        equal([serial_of(seen_in(line).payload) for line in lines], expected, Rule.NO_SKIP, what)
        return

    for stream in members:
        check_described_first(world, stream)
    # The model does not know the dead letters among the streams of a prefix.
    has_lost = any(offset < stream.first for stream, offset in unread.items()) or "/failed" in told_in(reply)
    if selection.startswith("prefix="):
        dropped = world.model.dropped_ends.items()
        has_lost |= any(f"prefix={name}".startswith(selection) and last > position.serial for name, last in dropped)
    require(has_lost and reply.code != "conflict", Rule.RESUMES, f"{what} has missed nothing, but got {reply}")
    check_skipping(world, caller, [selection, start, "skip_trimmed=true"], unread)


def check_skipping(world: World, caller: Caller, parameters: list[str], unread: dict[Stream, int]) -> None:
    """A reader that accepts its loss gets each later record that is kept. `unread` has its offset in each stream."""
    reply = read_set(world, caller, *parameters)
    what = f"the reader of {' '.join(parameters)}"
    require(reply.is_done, Rule.RESUMES, f"{what} got {reply}")
    lines = [line for line in reply.lines() if "trimmed" not in line and not line.get("stream", "").endswith("/failed")]
    serials = [serial_of(seen_in(line).payload) for line in lines]
    equal(serials, sorted(set(serials)), Rule.SAME, f"the order for {what}")

    later: set[int] = set()
    kept: set[int] = set()
    for stream, offset in unread.items():
        later.update(record.serial for record in stream.records[max(offset, stream.first) :])
        check_described_first(world, stream)
        kept.update(record.serial for record in stream.records[max(offset, stream.first) :])
    equal(kept - set(serials), set(), Rule.NO_SKIP, f"the kept records that {what} has missed")
    equal(set(serials) - later, set(), Rule.SAME, f"the earlier or trimmed records that {what} has got")


def told_in(reply: Reply) -> str:
    """All that a reply says about losses."""
    return str([line for line in reply.lines() if "trimmed" in line]) if reply.is_done else reply.message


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


@request(5)
def resume_set(world: World) -> None:
    """Comes back with a stored position. Those from before a restore are checked in positions.py."""
    selection = world.random.choice((f"topic={world.focus}", f"prefix={world.random.choice(PREFIXES)}"))
    kind, name = selection.split("=")
    if kind == "prefix":
        members = [stream for stream in world.model.streams() if stream.name.startswith(name)]
    else:
        members = [stream for stream in world.model.streams() if stream.topic.name == name]

    stored = world.state(Positions).by_selection.get(selection, [])
    positions = [position for position in stored if position.restores == world.restores]
    if members and positions:
        check_resume(world, ADMIN, selection, members, world.random.choice(positions))


@request(2)
def read_from_offsets(world: World) -> None:
    """Starts each partition at an offset of its own, as a reader with a cursor does."""
    if not (topic := world.pick_topic()):
        return
    starts = {stream: world.random.randint(max(stream.first - 1, 0), stream.end) for stream in topic.partitions}
    path = f"/v1/log?topic={topic.name}&offsets={','.join(map(str, starts.values()))}"

    lines = records_in(world.get(path, ["trimmed"]))
    if lines is not None:
        for stream, start in starts.items():
            own = [seen_in(line) for line in lines if line["partition"] == stream.index]
            check_tail(stream, start, own)
        return

    for stream in starts:
        check_described_first(world, stream)
    has_lost = any(start < stream.first for stream, start in starts.items())
    require(has_lost, Rule.RESUMES, f"{path} was refused, but the partitions have these records")
