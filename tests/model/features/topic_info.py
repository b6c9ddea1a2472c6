"""Descriptions of whole topics: their partitions, and the members and the lag of their groups."""

from typing import Any

from model import ADMIN, COMPACTED, CURSORS, Caller, Topic
from ports import Port
from rules import Rule, equal, require
from world import World, audit, request


def check_topic(world: World, topic: Topic, caller: Caller, port: Port) -> None:
    may_read = caller.may_read(topic.name)
    refusals = [] if may_read else ["forbidden"]
    if port is Port.CLI:
        reply = world.read(lambda: world.cli(caller, "stream", "info", topic.name), refusals)
    else:
        reply = world.read(lambda: world.http(caller, f"GET /v1/streams/{topic.name}"), refusals)
    equal(reply.is_done, may_read, Rule.RIGHTS, f"whether {caller.name} gets a description of {topic.name}")
    if not reply.is_done:
        return
    info = reply.json()
    ends = [(it["partition"], it["next_offset"]) for it in info["partitions"]]
    equal(ends, [(it.index, it.end) for it in topic.partitions], Rule.SAME, f"the partitions of {topic.name}")
    least, most = (sum(it.end - getattr(it, first) for it in topic.partitions) for first in ("removable", "first"))
    require(least <= info["records"] <= most, Rule.KEPT, f"{topic.name} has {info['records']} records")
    groups = {it["name"]: it for it in info["groups"]}
    for name in CURSORS:
        if not caller.may_use_cursor(topic.name, name):
            require(name not in groups, Rule.RIGHTS, f"{caller.name} sees the group {name} of {topic.name}")
        elif any(name in stream.cursors for stream in topic.partitions):
            require(name in groups, Rule.GROUP, f"{topic.name} lacks the group {name}")
            check_lag(topic, groups[name])


def check_lag(topic: Topic, group: Any) -> None:
    least = most = 0
    for stream in topic.partitions:
        cursor = stream.cursors.get(group["name"])
        if not cursor:
            # A partition that is added may start with the cursors of its topic, at offset 0.
            least, most = least + stream.end - stream.removable, most + stream.end
        else:
            lag = stream.end - cursor.offset
            least, most = least + (0 if cursor.was_taken_from else lag), most + lag
    problem = f"the group {group['name']} of {topic.name} lags by {group['lag']}, not by {least} to {most}"
    require(least <= group["lag"] <= most, Rule.CURSOR, problem)


@request(2)
def describe_topic(world: World) -> None:
    if topic := world.pick_topic():
        name = topic.name
        check_topic(world, topic, world.pick_caller(lambda it: it.may_read(name)), world.pick_port())


@audit
def topics_are_whole(world: World) -> None:
    rows = [row for row in world.get("/v1/topics").lines() if row["name"] != COMPACTED]
    listed = {it["name"]: (it["partitions"], it["appended"]) for it in rows if not it["name"].endswith("/failed")}
    topics = world.model.topics.values()
    expected = {it.name: (len(it.partitions), sum(stream.end for stream in it.partitions)) for it in topics}
    equal(listed, expected, Rule.SAME, "the topics, with their partitions and records")
    for topic in topics:
        check_topic(world, topic, ADMIN, Port.HTTP)
