"""Scenarios of `protocol` for admin clients, consoles and exporters."""

from typing import Any

import wire
from harness import Test, equal
from probe import Probe
from wire import APIS, Connection, Record, batch, one, only

INVALID_CONFIG, INVALID_REQUEST = 40, 42
SET, DELETE, APPEND, SUBTRACT = range(4)
METADATA_LOG = [{"name": "__cluster_metadata", "partitions": [{"index": 0}]}]
# For each setting, values at the ends of its range, and values that Kafka 4 refuses.
RANGES = {
    "segment.bytes": ("1048576 2147483647", "1048575 2147483648"),
    "segment.ms": ("1 +5", "0 1.5"),
    "segment.index.bytes": ("4", "3"),
    "flush.messages": ("1", "0"),
    "flush.ms": ("0", "-1 9223372036854775808"),
    "local.retention.ms": ("-2", "-3"),
    "remote.copy.lag.ms": ("-1", "-2"),
    "compression.gzip.level": ("-1 1 9", "0 10"),
    "compression.lz4.level": ("1 17", "0 18"),
    "compression.zstd.level": ("-131072 22", "-131073 23"),
    "compression.type": ("producer", "none ZSTD"),
    "min.cleanable.dirty.ratio": ("0 1 1e-2", "1.1 half"),
    "preallocate": ("TRUE false", "1"),
    "cleanup.policy": ("compact,delete", "none Delete compact,,delete"),
    "leader.replication.throttled.replicas": ("* 0:1,1:2", "1 a:b *,0:1"),
    "max.decompressed.message.bytes": ("2147483639", "0 2147483640"),
}


def versions(api: str) -> range:
    return range(APIS[api].first, APIS[api].last + 1)


def own_settings(p: Probe) -> dict[str, str]:
    [topic] = p.connection.call("DescribeConfigs", resources=[{"name": p.topic, "keys": None}])["resources"]
    return {it["name"]: it["value"] for it in topic["configs"] if it["source"] == 1}


def await_settings(p: Probe, expected: dict[str, str]) -> None:
    p.test.wait(lambda: f"{expected}, not {own_settings(p)}", lambda: own_settings(p) == expected)


def configs(pairs: list[tuple[str, Any]]) -> list[dict[str, Any]]:
    return [{"name": name, "value": value} for name, value in pairs]


def replaced_settings(p: Probe) -> None:
    def replace(pairs: list[tuple[str, Any]], version: int | None = None, topic: str = p.topic, **fields: int) -> int:
        return p.error("AlterConfigs", version, resources=[{"name": topic, "configs": configs(pairs)}], **fields)

    steps = (
        {"retention.ms": "86400000", "segment.ms": "5"},
        {"retention.ms": "-1", "flush.ms": "7"},
        {"flush.ms": "7"},
    )
    for version, settings in zip(versions("AlterConfigs"), steps, strict=True):
        p.expect(replace(list(settings.items()), version), 0, f"AlterConfigs v{version}")
        await_settings(p, settings)
    p.expect(replace([], validate=1), 0, "a change that is only validated")
    p.expect(replace([("retention.hours", "1")]), INVALID_CONFIG, "an unknown setting")
    p.expect(replace([("flush.ms", None)]), INVALID_REQUEST, "a null value")
    p.expect(replace([("flush.ms", "1"), ("flush.ms", "2")]), INVALID_REQUEST, "a repeated setting")
    p.expect(replace([], topic=p.topic + "-missing"), 3, "a missing topic")
    p.expect(own_settings(p), {"flush.ms": "7"}, "the settings after refused changes")
    if not p.is_graven:
        return
    # Kafka 4.4 never answers this request.
    p.expect(p.error("AlterConfigs", resources=[{"name": p.topic}] * 2), INVALID_REQUEST, "a repeated topic")
    for option, keep in (("--keep=until-read", "until-read"), ("--keep=log --keep-bytes=5000", "forever")):
        p.test.cluster.graven("stream", "set", p.topic, *option.split())
        described = own_settings(p)
        p.expect(replace([("retention.ms", described["retention.ms"])]), 0, "the described retention")
        info = "".join(p.test.cluster.graven("stream", "info", p.topic, "--json"))
        p.expect(f'"keep":"{keep}"' in info, True, f"whether {option} became {keep}")


def edited_settings(p: Probe) -> None:
    def edit(*edits: tuple[str, int, str | None]) -> int:
        changes = [dict(zip(("name", "operation", "value"), edit, strict=True)) for edit in edits]
        return p.error("IncrementalAlterConfigs", resources=[{"name": p.topic, "configs": changes}])

    p.expect(edit(("cleanup.policy", APPEND, "compact,delete")), 0, "APPEND")
    await_settings(p, {"cleanup.policy": "delete,compact"})
    p.expect(edit(("cleanup.policy", SUBTRACT, "delete"), ("segment.ms", DELETE, None)), 0, "SUBTRACT and DELETE")
    await_settings(p, {"cleanup.policy": "compact"})
    p.expect(edit(("segment.ms", APPEND, "5")), INVALID_CONFIG, "APPEND to a number")
    p.expect(edit(("segment.ms", SET, None)), INVALID_REQUEST, "SET without a value")
    p.expect(edit(("segment.ms", SET, "5"), ("segment.ms", DELETE, None)), INVALID_REQUEST, "a repeated setting")
    keys = ["cleanup.policy", "max.message.bytes", "message.timestamp.type", "retention.ms"]
    [topic] = p.connection.call("DescribeConfigs", resources=[{"name": p.topic, "keys": keys}])["resources"]
    p.expect({it["name"]: it["type"] for it in topic["configs"]}, dict(zip(keys, (7, 3, 2, 5), strict=True)), "types")


def setting_ranges(p: Probe) -> None:
    def create(name: str, value: str | None) -> int:
        topics = [{"name": p.topic + "-2", "configs": configs([(name, value)])}]
        return p.error("CreateTopics", 4, topics=topics, validate=1)

    for name, (valid, invalid) in RANGES.items():
        expected = dict.fromkeys(valid.split(), 0) | dict.fromkeys(invalid.split(), INVALID_CONFIG)
        p.expect({value: create(name, value) for value in expected}, expected, name)
    p.expect(create("segment.ms", None), INVALID_CONFIG, "a null value")
    p.differs("promise that is not kept", create("max.decompressed.message.bytes", "1000"))


def internal_names(p: Probe) -> None:
    p.expect(p.error("CreateTopics", 4, topics=[{"name": "__cluster_metadata"}]), INVALID_REQUEST, "Kafka's Raft log")
    if not p.is_graven:  # Kafka has the other topics, or creates them for its own use.
        return
    for name in ("__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata"):
        created = [p.error("CreateTopics", topics=[{"name": name}], validate=trial) for trial in (0, 1)]
        p.expect((created, p.error("Metadata", topics=[name], create=1)), ([INVALID_REQUEST] * 2, 3), name)
    p.expect(p.error("CreateTopics", topics=[{"name": f"__{p.topic}"}]), 0, "another name with two underscores")


def described_cluster(p: Probe) -> None:
    metadata = p.connection.call("Metadata", topics=[])
    nodes = sorted(broker["node"] for broker in metadata["brokers"])
    for version in versions("DescribeCluster"):
        answer = p.call("DescribeCluster", version)
        p.expect(answer["cluster"], metadata["cluster"], "the cluster's id")
        p.expect(*(sorted(it["brokers"], key=str) for it in (answer, metadata)), "the brokers")
        p.expect(answer["controller"] in nodes, True, "whether the controller is a broker")
    p.differs("operations on the cluster", p.call("DescribeCluster", operations=1)["operations"])
    p.expect([p.error("DescribeCluster", endpoints=kind) for kind in (2, 3)], [114, 115], "other endpoints")
    for version in versions("DescribeQuorum"):
        log = only(p.call("DescribeQuorum", version, topics=METADATA_LOG))
        p.expect((log["error"], sorted(it["node"] for it in log["voters"])), (0, nodes), "the voters")
        [leader] = [it for it in log["voters"] if it["node"] == log["leader"]]
        p.expect(min(leader["position"], log["position"]) > 0, True, "whether the leader has entries")
        for voter in log["voters"]:
            voter.update(fetched=None, caught_up=None)
    p.expect(p.error("DescribeQuorum", topics=one(p.topic)), 3, "the quorum of a topic")


def sizes(connection: Connection, topics: Any = None) -> dict[tuple[str, int], int]:
    directories = connection.call("DescribeLogDirs", topics=topics)["directories"]
    found = [topic for directory in directories for topic in directory["topics"]]
    return {(topic["name"], it["index"]): it["size"] for topic in found for it in topic["partitions"]}


def log_directories(p: Probe) -> None:
    p.produce(batch([Record(bytes(10_000))]))
    asked = [{"name": p.topic, "partitions": [0, 7]}, {"name": p.topic + "-missing", "partitions": [0]}]

    def knows_space() -> bool:  # graven reports -1 if the disk does not answer within a second.
        return p.connection.call("DescribeLogDirs", topics=asked)["directories"][0]["usable"] >= 0

    p.test.wait("the free space", knows_space)
    for version in versions("DescribeLogDirs"):
        [directory] = p.call("DescribeLogDirs", version, topics=asked)["directories"]
        p.expect(10_000 <= only(directory)["size"] < 10_200, True, f"the size in DescribeLogDirs v{version}")
        p.expect(0 < directory.get("usable", 1) <= directory.get("total", 1), True, "the free space")
    if p.is_graven:  # Kafka deletes whole segments, and a broker has only some partitions.
        wide = wire.create(p.test, f"{p.topic}-3", 3)
        p.call("DeleteRecords", topics=one(p.topic, offset=-1))
        own = {key: size for key, size in sizes(p.connection).items() if key[0].startswith(p.topic)}
        p.expect(own, dict.fromkeys([(p.topic, 0), (wide, 0), (wide, 1), (wide, 2)], 0), "all sizes after a trim")


def described_producers(p: Probe) -> None:
    def describe(index: int = 0) -> Any:
        return only(p.call("DescribeProducers", topics=[{"name": p.topic, "partitions": [index]}]))

    p.expect((describe()["producers"], describe(7)["error"]), ([], 3), "a new partition, and a missing one")
    p.eventually("a producer id", lambda: p.error("InitProducerId") == 0)
    producer = p.call("InitProducerId")["producer"]
    p.produce(batch([Record(b"a")] * 3, producer=producer, epoch=2, sequence=0))
    [found] = describe()["producers"]
    p.expect((found["producer"], found["epoch"], found["sequence"]), (producer, 2, 2), "the producer")
    found["time"] = None  # graven does not store it.


def renewed_producer(p: Probe) -> None:
    """Without a transactional id, a producer that names its old id gets a new one."""
    p.eventually("a producer id", lambda: p.error("InitProducerId") == 0)
    old = p.call("InitProducerId")["producer"]
    for version in (3, 4):
        new = p.call("InitProducerId", version, producer=old, epoch=0)
        p.expect((new["error"], new["producer"] != old, new["epoch"]), (0, True, 0), f"InitProducerId v{version}")


def absent_features(p: Probe) -> None:
    for topics in (None, [{"name": p.topic, "partitions": [0]}]):
        p.expect(p.call("ListPartitionReassignments", topics=topics)["topics"], [], "reassignments")
    p.expect({p.error("DescribeAcls", version) for version in versions("DescribeAcls")}, {54}, "ACLs")
    for version in versions("DescribeClientQuotas"):
        p.expect(p.call("DescribeClientQuotas", version)["entries"], [], "quotas")
    p.expect(p.call("DescribeUserScramCredentials", users=None)["users"], [], "SCRAM users")
    p.expect(p.error("DescribeUserScramCredentials", users=[{"name": "alice"}]), 91, "a SCRAM user")
    for version in versions("ListTransactions"):
        answer = p.call("ListTransactions", version, states=["PrepareAbort", "Odd"])
        p.expect((answer["unknown"], answer["transactions"]), (["Odd"], []), "transactions")


def verify_rights(test: Test, team: Connection, own: str, foreign: str) -> None:
    """A restricted caller with the role `append` sees and changes only its own topic."""
    both = [{"name": name, "partitions": [0]} for name in (own, foreign)]
    equal([list(sizes(team)), list(sizes(team, both))], [[(own, 0)]] * 2, "the partitions in DescribeLogDirs")
    [directory] = team.call("DescribeLogDirs", topics=[])["directories"]
    equal(str(test.home) in directory["path"], False, "whether a team sees the path of the data")
    described = team.call("DescribeProducers", topics=both)["topics"]
    equal([topic["partitions"][0]["error"] for topic in described], [0, 29], "DescribeProducers")
    replaced = team.call("AlterConfigs", resources=[{"name": own}, {"name": foreign}])["resources"]
    equal([topic["error"] for topic in replaced], [0, 29], "AlterConfigs")
    equal(team.call("DescribeCluster", operations=1)["operations"] & 1 << 5, 0, "the right to create any topic")


SCENARIOS = (
    replaced_settings,
    edited_settings,
    setting_ranges,
    internal_names,
    described_cluster,
    log_directories,
    described_producers,
    renewed_producer,
    absent_features,
)
