"""Kafka's offsets by time, which must agree with the timestamps that its consumers get."""

from checks import list_offset
from model import ADMIN, Caller, Stream
from ports import wire
from rules import Rule, equal, patiently
from world import World, audit, request

EARLIEST, HIGHEST = -2, -3


def fetch_times(world: World, stream: Stream, first: int) -> list[tuple[int, int]] | None:
    """The timestamp and the offset of each record from `first` on; `None` if a trim interferes."""
    times: list[tuple[int, int]] = []
    for _ in patiently(Rule.LIVE, f"fetches to reach the end of {stream.name}"):
        if first + len(times) >= stream.end:
            break
        topics = wire.one(stream.topic.name, stream.index, offset=first + len(times))
        reply = world.kafka(ADMIN, "Fetch", topics=topics, wait=500)
        if reply.code == "out_of_range":
            return None
        if reply.is_done:
            times += [(record.time, record.offset) for record in wire.unbatch(reply.fields["records"])]
    return times


def check_times(world: World, stream: Stream, caller: Caller) -> None:
    first = list_offset(world, caller, stream, EARLIEST).fields["offset"]
    if (times := fetch_times(world, stream, first)) is None:
        return
    highest = max((time for time, _ in times), default=0)
    some = world.random.choice(times)[0] if times else 0
    answers = {time: list_offset(world, caller, stream, time).fields for time in (some, some + 1, HIGHEST)}
    if list_offset(world, caller, stream, EARLIEST).fields["offset"] != first:
        return
    for time, answer in answers.items():
        since = highest if time == HIGHEST else time
        expected = next((record for record in times if record[0] >= since), (-1, -1))
        equal((answer["time"], answer["offset"]), expected, Rule.SAME, f"the record of {stream.name} at time {time}")


@request(2)
def find_by_time(world: World) -> None:
    if (stream := world.pick_stream()) and "/" not in stream.topic.name:
        name = stream.name
        if (caller := world.pick_caller(lambda it: it.may_read(name))).may_read(name):
            check_times(world, stream, caller)


@audit
def times_agree(world: World) -> None:
    if streams := [stream for stream in world.model.streams() if "/" not in stream.topic.name]:
        check_times(world, world.random.choice(streams), ADMIN)
