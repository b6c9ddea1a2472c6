"""Kafka's consumer groups, each with at most one member. Their offsets are cursors."""

import time
from dataclasses import dataclass

from features.cursors import offset_of, pick_offset
from model import ADMIN, CALLERS, CURSORS, Caller, Cursor, Member, Stream
from ports import wire
from rules import Rule, equal, patiently, require
from world import Expect, World, audit, request

# The longest session that a node accepts, so that members need no heartbeats.
SESSION_MS = 1_800_000
UNKNOWN_MEMBER_ID, REBALANCE_IN_PROGRESS = "kafka-25", "kafka-27"
# A leave is answered before it is stored. Within this time, a change of leader may bring the member back.
LEAVE_S = 20


@dataclass
class Leaves:
    latest: float = 0


def check_members(world: World, name: str) -> None:
    """Checks that the model's member is there. Removes others, which a lost answer or a restore has left."""
    member = world.model.groups[name].member
    for _ in patiently(Rule.GROUP, f"the former members of {name} to leave"):
        described = world.read(lambda: world.kafka(ADMIN, "DescribeGroups", groups=[name])).fields
        present = [it["member"] for it in described["members"]]
        if member:
            equal(present, [member.id], Rule.GROUP, f"the members of {name}")
        if member or not present:
            return
        for caller in CALLERS:
            if world.kafka(caller, "LeaveGroup", 2, group=name, member=present[0]).is_done:
                break
        world.state(Leaves).latest = time.monotonic()


def refusals(world: World, caller: Caller, name: str) -> list[str]:
    """The refusals that other users of a group may cause. Its founder is safe from other applications."""
    group = world.model.groups[name]
    if not group.member and time.monotonic() < world.state(Leaves).latest + LEAVE_S:
        return ["forbidden", UNKNOWN_MEMBER_ID, REBALANCE_IN_PROGRESS]
    return ["forbidden"] if caller is not ADMIN and group.founder is not caller and group.users - {caller} else []


# Rare, because the first member of a group waits three seconds for others.
@request(1)
def join_group(world: World) -> None:
    name, topic = world.random.choice(CURSORS), world.pick_topic()
    group = world.model.groups[name]
    # A full disk does not store members.
    if not topic or "/" in topic.name or group.member or world.is_tight:
        return
    caller = world.pick_caller(lambda it: it.may_use_cursor(topic.name, name))
    if not caller.may_use_cursor(topic.name, name):
        return
    check_members(world, name)
    subscription = wire.encode("h", 0) + wire.encode(["s"], [topic.name]) + wire.encode("y", None)
    terms = {"session_timeout": SESSION_MS, "rebalance_timeout": 30_000, "type": "consumer"}
    joined = world.kafka(
        caller, "JoinGroup", 3, group=name, protocols=[{"name": "range", "data": subscription}], **terms
    )
    if joined.code in refusals(world, caller, name):
        return
    require(joined.is_done or joined.is_transient, Rule.GROUP, f"{caller.name} cannot join {name}: {joined}")
    group.users.add(caller)
    if group.founder is not caller:
        group.founder = None
    if joined.is_done:
        member = Member(caller, joined.fields["member"], joined.fields["generation"], topic.name)
        shares = [{"member": member.id, "data": assignment(topic.name, len(topic.partitions))}]
        claim = {"group": name, "generation": member.generation, "member": member.id}
        if world.kafka(caller, "SyncGroup", None, assignments=shares, **claim).is_done:
            world.allow_removals()
            group.member = member


def assignment(topic: str, partitions: int) -> bytes:
    numbers = wire.encode(["i"], range(partitions))
    return bytes(wire.encode("h", 0) + wire.encode("i", 1) + wire.encode("s", topic) + numbers + wire.encode("y", None))


@request(0.2)
def leave_group(world: World) -> None:
    name = world.random.choice(CURSORS)
    if world.model.groups[name].member and not world.is_tight:
        check_members(world, name)
        forget_member(world, name)
        check_members(world, name)


def forget_member(world: World, name: str) -> None:
    world.model.groups[name].member = None
    for stream in world.model.streams():
        stream.awaited.discard(name)
    world.allow_removals()


@request(8)
def commit_offset(world: World) -> None:
    name, stream = world.random.choice(CURSORS), world.pick_stream()
    if not stream or "/" in stream.topic.name:
        return
    group, cursor = world.model.groups[name], stream.cursors.get(name, Cursor(0))
    if cursor.was_taken_from and not cursor.has_workers:
        return
    check_members(world, name)
    member = group.member
    caller = member.caller if member else world.pick_caller(lambda it: it.may_use_cursor(stream.name, name))
    claim = {"generation": member.generation, "member": member.id} if member else {}
    offset = pick_offset(world, stream)
    topics = wire.one(stream.topic.name, stream.index, offset=offset)
    expect = Expect(caller.may_use_cursor(stream.name, name), "it is a work queue" if cursor.has_workers else "")
    expect.may_refuse = refusals(world, caller, name)

    def happened() -> bool:
        # The commit may have made the cursor the group's without moving it.
        stream.topic.groups.add(name)
        group.users.add(caller)
        group.founder = None
        return offset != cursor.offset and offset_of(world, stream, name) == offset

    if world.write(
        lambda: world.kafka(caller, "OffsetCommit", None, group=name, topics=topics, **claim), happened, expect
    ):
        record_commit(world, caller, stream, name, offset)


def record_commit(world: World, caller: Caller, stream: Stream, name: str, offset: int) -> None:
    group = world.model.groups[name]
    if caller is ADMIN:
        group.founder = None
    elif not any(name in topic.groups for topic in world.model.topics.values()):
        group.founder = caller if caller.may_write(stream.name) else None
    group.users.add(caller)
    stream.topic.groups.add(name)
    stream.awaited.discard(name)
    cursor = stream.cursors.setdefault(name, Cursor(offset))
    cursor.move(offset)
    cursor.is_committed = True


def check_offset(world: World, stream: Stream, name: str) -> None:
    cursor = stream.cursors.get(name)
    if cursor and cursor.is_committed and not cursor.was_taken_from:
        topics = [{"name": stream.topic.name, "partitions": [stream.index]}]
        fetched = world.read(lambda: world.kafka(ADMIN, "OffsetFetch", group=name, topics=topics)).fields
        equal(fetched["offset"], cursor.offset, Rule.GROUP, f"the offset of the group {name} in {stream.name}")


@request(2)
def fetch_offset(world: World) -> None:
    if stream := world.pick_stream():
        check_offset(world, stream, world.random.choice(CURSORS))


@audit
def groups_are_whole(world: World) -> None:
    for name in CURSORS:
        check_members(world, name)
        for stream in world.model.streams():
            check_offset(world, stream, name)
