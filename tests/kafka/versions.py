"""Scenarios of `protocol` for topic ids, and for the versions that no other scenario sends."""

from typing import Any

import wire
from probe import Probe
from wire import APIS, NO_ID, Record, batch, only

UNKNOWN_TOPIC, INVALID_REQUEST, UNKNOWN_ID = 3, 42, 100


def versions(api: str) -> range:
    return range(APIS[api].first, APIS[api].last + 1)


def topic_ids(p: Probe) -> None:
    def described(topic: bytes) -> tuple[int, str | None, bytes]:
        [answer] = p.call("Metadata", topics=[{"id": topic}])["topics"]
        return answer["error"], answer["name"], answer["id"]

    def fetch(topic: bytes, offset: int = 0, index: int = 0) -> int | list[bytes]:
        answer = p.fetch(offset, 13, index=index, topic_id=topic)
        return answer["error"] or [record.value for record in answer["records"]]

    def delete(**topic: Any) -> tuple[int, str | None, bytes]:
        [answer] = p.call("DeleteTopics", 6, topics=[topic])["topics"]
        return answer["error"], answer["name"], answer["id"]

    old = wire.topic_id(p.connection, p.topic)
    p.produce(batch([Record(b"old")]))
    p.expect((described(old), fetch(old), fetch(old, 1)), ((0, p.topic, old), [b"old"], []), "a topic by its id")
    p.expect(fetch(old, index=1), UNKNOWN_TOPIC, "a missing partition")
    for other in (old[:7] + bytes([old[7] ^ 1]) + old[8:], old[:8] + b"\x7f" * 8):
        p.expect((described(other), fetch(other)), ((UNKNOWN_ID, None, other), UNKNOWN_ID), "another id")
        p.expect(delete(id=other), (UNKNOWN_ID, None, other), "DeleteTopics with another id")
    p.expect([delete(name=p.topic, id=old)[0], delete()[0]], [INVALID_REQUEST] * 2, "both name and id, and neither")
    p.expect(delete(id=old), (0, p.topic, old), "DeleteTopics by id")

    new = p.call("CreateTopics", topics=[{"name": p.topic}])["topics"][0]["id"]
    p.eventually("the new id", lambda: wire.topic_id(p.connection, p.topic) == new)
    fresh = wire.leader(p.test, p.topic)
    if not p.is_graven:  # Kafka may have moved the partition.
        p.connection = fresh
    p.produce(batch([Record(b"new"), Record(b"newer")]))
    p.expect((new in (old, NO_ID), described(old)[0], fetch(old, 1)), (False, UNKNOWN_ID, UNKNOWN_ID), "the old id")
    p.differs("offset of an earlier topic", p.fetch(1, 13, topic_id=new)["error"])
    p.expect([fetch(new), fetch(old, 2)], [[b"new", b"newer"], UNKNOWN_ID], "both ids on one connection")
    both = [{"id": topic, "partitions": [{"index": 0, "offset": 1}]} for topic in (old, new)]
    answers = {it["id"]: only({"topics": [it]}) for it in p.connection.call("Fetch", 13, topics=both)["topics"]}
    p.expect((answers[old]["error"], answers[new]["end"]), (UNKNOWN_ID, 2), "both ids in one request")
    p.expect([delete(id=old)[0], delete(name=p.topic)], [UNKNOWN_ID, (0, p.topic, new)], "deleting both")


def topic_versions(p: Probe) -> None:
    name, configs = p.topic + "-2", [{"name": "retention.ms", "value": "86400000"}]
    for version in versions("CreateTopics"):
        topics = [{"name": name, "count": 2, "configs": configs}]
        [answer] = p.call("CreateTopics", version, topics=topics, validate=version < 7)["topics"]
        p.expect(p.error("CreateTopics", version, topics=[{"name": p.topic}]), 36, f"CreateTopics v{version}")
        if version >= 5:
            settings = {it["name"]: (it["value"], it["source"]) for it in answer["configs"]}
            p.expect(
                (answer["count"], answer["factor"], settings["retention.ms"], settings["cleanup.policy"]),
                (2, 3, ("86400000", 1), ("delete", 5)),
                f"the topic in CreateTopics v{version}",
            )
    for version in versions("CreatePartitions"):
        topics = [{"name": name, "count": 3 + version, "assignments": None}]
        p.expect(p.error("CreatePartitions", version, topics=topics), 0, f"CreatePartitions v{version}")
    wire.leader(p.test, name)
    for version in versions("IncrementalAlterConfigs"):
        resources = [{"name": name, "configs": configs}]
        p.expect(p.error("IncrementalAlterConfigs", version, resources=resources), 0, f"a change in v{version}")
    p.eventually("the settings", lambda: p.error("DescribeConfigs", resources=[{"name": name}]) == 0)
    for version in versions("DescribeConfigs"):
        answer = p.call("DescribeConfigs", version, resources=[{"name": name, "keys": ["retention.ms"]}])
        p.expect(answer["resources"][0]["configs"][0]["value"], "86400000", f"DescribeConfigs v{version}")
    for version in versions("DeleteRecords"):
        p.expect(p.error("DeleteRecords", version, topics=wire.one(p.topic)), 0, f"DeleteRecords v{version}")
    deleted = [p.error("DeleteTopics", version, topics=[name]) for version in reversed(versions("DeleteTopics"))]
    p.expect(deleted, [0] + [UNKNOWN_TOPIC] * 5, "DeleteTopics")


def several_groups(p: Probe) -> None:
    names = [p.topic, p.topic + "-2"]
    found = p.call("FindCoordinator", 4, keys=names)["coordinators"]
    p.expect([(it["key"], it["error"]) for it in found], [(name, 0) for name in names], "FindCoordinator for two keys")
    # Kafka spreads groups over its brokers, so the second name must share the coordinator of the first.
    candidates = [f"{p.topic}-{number}" for number in range(50)]
    nodes = {it["key"]: it["node"] for it in p.connection.call("FindCoordinator", 4, keys=candidates)["coordinators"]}
    names[1] = next(name for name in candidates if nodes[name] == found[0]["node"])
    p.connection = wire.coordinator(p.test, p.topic)

    def commit(offset: int) -> bool:
        return p.error("OffsetCommit", group=names[offset], topics=wire.one(p.topic, offset=offset)) == 0

    p.eventually("the first commit", lambda: commit(0))
    p.eventually("the second commit", lambda: commit(1))
    asked = [{"group": names[0], "topics": None}, {"group": names[1], "topics": [{"name": p.topic, "partitions": [0]}]}]
    answers = p.call("OffsetFetch", 8, groups=asked, stable=1)["groups"]
    offsets = [(it.pop("group"), it["error"], only(it)["offset"]) for it in answers]
    p.expect(offsets, [(names[0], 0, 0), (names[1], 0, 1)], "OffsetFetch for two groups")
    for version in versions("DeleteGroups"):
        p.expect(p.error("DeleteGroups", version, groups=names[:1]), 69 if version else 0, f"DeleteGroups v{version}")


def login_versions(p: Probe) -> None:
    p.eventually("a producer id", lambda: p.error("InitProducerId") == 0)
    for version in versions("InitProducerId"):
        p.expect(p.error("InitProducerId", version), 0, f"InitProducerId v{version}")
    address = p.test.bootstrap.split(",")[0]
    for version in versions("SaslHandshake"):
        p.connection = wire.Connection(address)
        p.differs("SASL without TLS", p.error("SaslHandshake", version, mechanism="PLAIN"))
    for version in versions("SaslAuthenticate"):
        p.connection = wire.Connection(address)
        p.expect(p.error("SaslAuthenticate", version, data=b"\0a\0b"), 34, f"v{version} without a handshake")


SCENARIOS = (topic_ids, topic_versions, several_groups, login_versions)
