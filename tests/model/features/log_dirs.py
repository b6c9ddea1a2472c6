"""The partitions and sizes that Kafka's consoles see."""

from model import CALLERS, COMPACTED
from rules import Rule, equal, require
from world import World, request


@request(1)
def describe_log_dirs(world: World) -> None:
    caller = world.random.choice(CALLERS)
    [directory] = world.read(lambda: world.kafka(caller, "DescribeLogDirs", topics=None)).fields["directories"]
    topics = [topic for topic in directory["topics"] if topic["name"] != COMPACTED]
    sizes = {(topic["name"], it["index"]): it["size"] for topic in topics for it in topic["partitions"]}
    visible = [it for it in world.model.streams() if caller.may_read(it.topic.name) and "/" not in it.topic.name]
    expected = sorted((it.topic.name, it.index) for it in visible)
    equal(sorted(sizes), expected, Rule.SAME, f"the partitions whose sizes {caller.name} sees")
    for stream in visible:
        if stream.end > stream.removable and not stream.topic.sources:
            require(sizes[stream.topic.name, stream.index] > 0, Rule.KEPT, f"{stream.name} has records but no size")
