"""Readers that store their position, and come back with it after trims, drops and restores."""

from dataclasses import dataclass, field

from checks import check_described_first, check_tail, read_lines, seen_in
from model import ADMIN, Record, Stream
from rules import Rule, equal, require
from world import World, request

REFUSALS = ("trimmed", "conflict", "out_of_range", "usage", "not_found")


@dataclass(frozen=True)
class Position:
    # A record's id, or a `Stream-Next-Offset` of Durable Streams.
    text: str
    is_id: bool
    offset: int
    last: Record
    topic_serial: int
    restores: int


@dataclass
class Readers:
    by_stream: dict[str, list[Position]] = field(default_factory=dict)


@request(5)
def store_position(world: World) -> None:
    if not (stream := world.pick_stream()) or not stream.records:
        return
    if is_id := world.random.random() < 0.5:
        reply = read_lines(world, world.pick_port(), ADMIN, stream, "from=-1", "trimmed")
        text = next((line["id"] for line in reply.lines() if "id" in line), None)
    else:
        text = world.get(stream.selection.durable_path(), ["trimmed"]).headers.get("stream-next-offset")
    if text:
        positions = world.state(Readers).by_stream.setdefault(stream.name, [])
        positions.append(Position(text, is_id, stream.end, stream.records[-1], stream.topic.serial, world.restores))
        del positions[:-4]


def read_from(world: World, stream: Stream, position: Position) -> bytes | None:
    """The payloads that a resuming reader gets, joined; `None` if it is told that it cannot continue."""
    if not position.is_id:
        reply = world.get(stream.selection.durable_path(f"offset={position.text}"), REFUSALS)
        return reply.body if reply.is_done else None
    reply = read_lines(world, world.pick_port(), ADMIN, stream, f"after={position.text}", *REFUSALS)
    if not reply.is_done or any("trimmed" in line for line in reply.lines()):
        return None
    records = [seen_in(line) for line in reply.lines()]
    if records:
        check_tail(stream, records[0].offset, records)
    return b"".join(record.payload for record in records)


@request(6)
def resume(world: World) -> None:
    if not (stream := world.pick_stream()) or not (positions := world.state(Readers).by_stream.get(stream.name)):
        return
    position = world.random.choice(positions)
    is_restored = position.restores != world.restores
    got = read_from(world, stream, position)
    check_described_first(world, stream)
    what = f"the reader of {stream.name} at {position.text}"
    if got is None:
        is_intact = position.topic_serial == stream.topic.serial and not is_restored
        problem = f"{what} was refused, but the stream has all records from {stream.first} on"
        require(not is_intact or position.offset < stream.first, Rule.RESUMES, problem)
    elif stream.records[position.offset - 1 : position.offset] == [position.last]:
        equal(got, b"".join(record.payload for record in stream.records[position.offset :]), Rule.NO_SKIP, what)
    else:
        whole = b"".join(record.payload for record in stream.records[stream.first :])
        problem = f"{what} comes from another stream with that name, and misses records without an error"
        require(got.endswith(whole), Rule.NO_SKIP, problem)
