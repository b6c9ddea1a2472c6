"""Kafka's topic ids: one for each topic, never that of another, and no way around a restriction."""

from dataclasses import dataclass, field

from model import ADMIN, CALLERS
from ports import Reply
from rules import Rule, equal, require
from world import World, request

UNKNOWN_ID = "kafka-100"


@dataclass
class TopicIds:
    # By the number of restores, and the serial number of the topic.
    seen: dict[tuple[int, int], bytes] = field(default_factory=dict)


@request(1.5)
def use_topic_id(world: World) -> None:
    if not (topic := world.pick_topic()) or "/" in topic.name:
        return
    seen, key = world.state(TopicIds).seen, (world.restores, topic.serial)
    current = world.read(lambda: world.kafka(ADMIN, "Metadata", 12, topics=[topic.name])).fields["id"]
    equal(seen.setdefault(key, current), current, Rule.SAME, f"the id of {topic.name}")
    require(len(set(seen.values())) == len(seen), Rule.SAME, f"{topic.name} has the id of another topic")

    (restores, serial), asked = world.random.choice([(key, current), world.random.choice(list(seen.items()))])
    caller = world.random.choice(CALLERS)
    live = [it for it in world.model.topics.values() if (world.restores, it.serial) == (restores, serial)]

    def fetch() -> Reply:
        partition = {"index": 0, "offset": live[0].partitions[0].end if live else 0}
        return world.kafka(caller, "Fetch", 13, topics=[{"id": asked, "partitions": [partition]}])

    # A connection that has read an earlier topic of the name may get `out_of_range` once.
    is_unknown = world.read(fetch, [UNKNOWN_ID, "out_of_range"]).code == UNKNOWN_ID
    is_visible = any(caller.may_read(it.name) for it in live)
    equal(is_unknown, not is_visible, Rule.RIGHTS if live else Rule.SAME, f"whether {caller.name} misses {asked.hex()}")
