"""The settings under `[kafka]`, and rules for fetches, offsets and producers, with raw requests to one node."""

import json
import select
from typing import Any

import brokers
import wire
from harness import Process, Skipped, Test, equal, free_ports, require
from transactions import Producer
from wire import Connection, Record, batch, one, only

PROTOCOLS = [{"name": "range", "data": b""}]


class Node:
    def __init__(self, test: Test, name: str, *settings: str) -> None:
        if test.options.bootstrap:
            raise Skipped("needs graven, not --bootstrap")

        self.test = test
        self.home = test.home / name
        self.port = free_ports(4)
        test.bootstrap = brokers.start_graven(test, self.port, *settings, directory=name)
        self.process: Process = test.processes[-1]
        self.connection: Connection = wire.coordinator(test, "any")

    def graven(self, *arguments: object) -> str:
        command = [self.test.options.graven, "--client", self.home / "client.toml", *arguments]
        return "\n".join(self.test.run("graven", command).lines)

    def call(self, api: str, version: int | None = None, **fields: Any) -> dict[str, Any]:
        return self.connection.call(api, version, **fields)

    def produce(self, topic: str, count: int = 1, **producer: int) -> tuple[int, int]:
        answer = only(self.call("Produce", topics=one(topic, records=batch([Record(b"a")] * count, **producer))))
        return answer["error"], answer["offset"]

    def commit(self, topic: str, offset: int) -> None:
        equal(only(self.call("OffsetCommit", group=topic, topics=one(topic, offset=offset)))["error"], 0, "a commit")

    def settings(self, name: str, kind: int = 2) -> dict[str, str]:
        [resource] = self.call("DescribeConfigs", resources=[{"type": kind, "name": name}])["resources"]
        return {config["name"]: config["value"] for config in resource["configs"]}


def cautious_settings(node: Node) -> None:
    equal(node.call("Metadata", topics=["used"], create=1)["topics"][0]["error"], 3, "a topic that is only used")
    equal(node.settings("1", 4)["auto.create.topics.enable"], "false", "the described setting")


def eager_settings(node: Node) -> None:
    equal(len(node.call("Metadata", topics=["used"], create=1)["topics"][0]["partitions"]), 3, "partitions by use")
    equal(node.call("CreateTopics", topics=[{"name": "made", "count": -1}])["topics"][0]["count"], 3, "partitions")

    for timeout_ms, error in ((999, 26), (1000, 79), (600_000, 79), (600_001, 26)):
        answer = node.call("JoinGroup", group="limits", protocols=PROTOCOLS, session_timeout=timeout_ms)
        equal(answer["error"], error, f"a join with a session of {timeout_ms} ms")

    # Without a delay, the first join completes the rebalance at once.
    equal(first_state(node, wire.coordinator(node.test, "new")), "CompletingRebalance", "a group without a delay")
    other = [{"name": "other", "data": b""}]
    equal(node.call("JoinGroup", group="new", protocols=other)["error"], 23, "the first join with another protocol")


def first_state(node: Node, member: Connection) -> str:
    """Joins a new group, and returns the first state in which the group is seen."""
    member.send("JoinGroup", 3, group="new", protocols=PROTOCOLS, session_timeout=600_000)

    def state() -> str | None:
        [group] = node.call("DescribeGroups", groups=["new"])["groups"]
        return group["state"] if group["members"] else None

    return node.test.wait("the first member", state)


def full_fetches_may_name_any_session(node: Node, topic: str) -> None:
    node.produce(topic)
    for session, epoch in ((0, -1), (-1, -1), (7, -1), (7, 0)):
        answer = node.call("Fetch", 11, session=session, session_epoch=epoch, wait=30_000, topics=one(topic))
        equal(answer["error"], 0, f"a fetch in session {session}, epoch {epoch}")
        equal(len(wire.unbatch(only(answer)["records"])), 1, "its records")
    equal(node.call("Fetch", session=7, session_epoch=1, topics=one(topic))["error"], 70, "an incremental fetch")


def settings_are_described_like_kafkas(node: Node, topic: str) -> None:
    def alter(settings: dict[str, str]) -> int:
        configs = [{"name": name, "value": value} for name, value in settings.items()]
        return node.call("AlterConfigs", resources=[{"name": topic, "configs": configs}])["resources"][0]["error"]

    defaults = node.settings(topic)
    expected = {"delete.retention.ms": "86400000", "min.compaction.lag.ms": "0", "segment.bytes": "1073741824"}
    equal({name: defaults.get(name) for name in expected}, expected, "settings that were never set")
    equal(alter(defaults), 0, "sending the defaults back")

    given = {"preallocate": "TRUE", "segment.ms": " +5 ", "cleanup.policy": "delete, delete", "retention.bytes": "0"}
    equal(alter(given), 0, "unusual spellings")
    equal([node.settings(topic)[name] for name in given], ["true", "5", "delete", "0"], "their descriptions")
    equal(alter({"min.compaction.lag.ms": "2", "max.compaction.lag.ms": "1"}), 40, "contradicting lags")


def the_offset_sent_last_wins(node: Node, topic: str) -> None:
    node.produce(topic, 30)
    producer = Producer(node.connection, topic, topic)

    # The second plain commit repeats the stored offset.
    for plain, expected in ((20, 20), (20, 20), (None, 5)):
        equal([producer.begin(), producer.commit_offset(5)], [0, 0], "a staged offset")
        if plain:
            node.commit(topic, plain)
        equal(producer.end(True), 0, "the end of the transaction")
        equal(wire.committed(node.test, topic, topic, 1), {0: expected}, f"the offset after the plain commit {plain}")


def stale_commits_release_no_records(node: Node, topic: str) -> None:
    node.graven("stream", "set", topic, "--keep", "until-read")
    node.produce(topic, 10)
    node.commit(topic, 3)
    node.test.wait("a warning", lambda: "first commit skips records" in node.process.log.read_text())

    node.commit(topic, 500)
    equal(wire.committed(node.test, topic, topic, 1), {0: 500}, "the offset beyond the end")
    [cursor] = json.loads(node.graven("cursor", "list", "--topic", topic, "--partition=0", "--json"))["cursors"]
    equal(cursor["offset"], 3, "the group's cursor")


def producers_outlast_a_restore(node: Node, topic: str) -> None:
    def send(*sequences: int) -> list[tuple[int, int]]:
        return [node.produce(topic, producer=7, epoch=0, sequence=sequence) for sequence in sequences]

    test = node.test
    send(0)
    node.graven("backup", test.home / "backup")
    equal(send(1, 2), [(0, 1), (0, 2)], "the batches that will be lost")
    node.process.kill()

    home = test.home / "restored"
    options = ("--set=http.plain=true", "--set=wal.segment_bytes=16M", f"--node=n1=127.0.0.1:{node.port}")
    test.run("restore", [test.options.graven, "restore", test.home / "backup", "--dir", home, *options])
    test.spawn("restored", [test.options.graven, "start", "--config", home / "n1/graven.toml"])
    node.connection = wire.leader(test, topic)
    equal(send(0), [(0, 0)], "the repetition of a restored batch")
    equal(send(4, 3, 4, 3), [(6, -1), (0, 1), (0, 2), (0, 1)], "batches that are resent from the oldest one")

    node.connection = wire.leader(test, topic)
    equal(send(9, 9), [(45, -1)] * 2, "a later gap")


def check_rules(test: Test) -> None:
    cautious = Node(test, "cautious", "kafka.auto_create_topics=false", "kafka.group_initial_delay=1h")
    cautious_settings(cautious)
    delayed = wire.coordinator(test, "new")
    equal(first_state(cautious, delayed), "PreparingRebalance", "a group with a delay")

    settings = ("partitions=3", "group_initial_delay=0s", "group_min_session=1s", "group_max_session=10m")
    node = Node(test, "eager", *(f"kafka.{setting}" for setting in settings))
    eager_settings(node)
    for scenario in (
        full_fetches_may_name_any_session,
        settings_are_described_like_kafkas,
        the_offset_sent_last_wins,
        stale_commits_release_no_records,
        producers_outlast_a_restore,
    ):
        scenario(node, wire.create(test, scenario.__name__))
    require(not select.select([delayed.socket], [], [], 0)[0], "a join was answered before the delay")


def check_eviction(test: Test) -> None:
    """A node warns when it forgets producers that may still retry."""
    node = Node(test, "cluster")
    node.call("CreateTopics", topics=[{"name": "wide", "count": 1024}])
    for producer in range(1, 66):
        data = batch([Record(b"a")], producer=producer, epoch=0, sequence=0)
        partitions = [{"index": index, "records": data} for index in range(1024)]
        node.call("Produce", topics=[{"name": "wide", "partitions": partitions}])
    test.wait("a warning", lambda: "may be stored twice" in node.process.log.read_text())
