"""The rules of transactions, with raw requests."""

import json
import select
import time
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any

import wire
from harness import LONG, NODES, Test, equal, require
from probe import Probe
from versions import versions
from wire import Connection, Record, batch, one, only

UNKNOWN_TOPIC, NOT_LEADER, NOT_COORDINATOR, UNKNOWN_MEMBER, OLD_EPOCH, WRONG_STATE = 3, 6, 16, 25, 47, 48
UNKNOWN_PRODUCER, BAD_TIMEOUT, CONCURRENT, FOREIGN_ID, NOT_ATTEMPTED = 49, 50, 51, 53, 55
TOPIC_FORBIDDEN, NOT_AVAILABLE, UNSTABLE, FENCED = 29, 78, 88, 90


def every_transaction_version(p: Probe) -> None:
    """A scenario of `protocol`. Kafka writes its markers after it has answered, so requests wait for that."""
    name = p.topic

    def send(api: str, version: int | None = None, **fields: Any) -> int:
        request = partial(p.error, api, version, transaction=name, **fields)
        # The repetition of an EndTxn waits for the markers of the first one.
        for _ in range(2 if api == "EndTxn" else 1):
            p.eventually(api, lambda: request() not in (14, 15, 16, CONCURRENT))
        return request()

    def find() -> bool:
        found = p.connection.call("FindCoordinator", key=name, type=1)
        if found["error"] == 0:
            p.connection = Connection(f"{found['host']}:{found['port']}")
        return found["error"] == 0

    p.test.wait("the coordinator of a transaction", find)
    p.expect(send("InitProducerId", timeout=7_200_000), BAD_TIMEOUT, "a timeout of two hours")
    send("InitProducerId")
    answer = p.call("InitProducerId", transaction=name)
    now = {"producer": answer["producer"], "epoch": answer["epoch"]}
    old, partition = now | {"epoch": now["epoch"] - 1}, [{"name": name, "partitions": [0]}]
    for version in versions("EndTxn"):
        fenced = FENCED if version >= 2 else OLD_EPOCH
        for api, fields in (
            ("AddPartitionsToTxn", {"topics": partition}),
            ("AddOffsetsToTxn", {"group": name}),
            ("EndTxn", {"commit": version % 2}),
        ):
            errors = [send(api, version, **it, **fields) for it in (old, now)]
            p.expect(errors, [fenced, 0], f"{api} v{version} in the last and the current epoch")
        p.expect(send("EndTxn", version, commit=1 - version % 2, **now), WRONG_STATE, "the opposite outcome")
    errors = [send("InitProducerId", version, **old) for version in (3, 4)]
    p.expect(errors, [OLD_EPOCH, FENCED], "the next epoch for a fenced producer")
    p.expect(send("AddOffsetsToTxn", group=name, **now | {"producer": 1 << 62}), UNKNOWN_PRODUCER, "another producer")
    send("AddOffsetsToTxn", group=name, **now)
    coordinator, p.connection = p.connection, wire.coordinator(p.test, name)
    for version in versions("TxnOffsetCommit"):
        p.expect(send("TxnOffsetCommit", version, group=name, topics=one(name), **now), 0, "staged offsets")
    p.expect(send("TxnOffsetCommit", group=name, topics=one(name), **old), OLD_EPOCH, "offsets in the last epoch")
    p.connection = coordinator
    send("EndTxn", **now)


class Producer:
    """A transactional producer of one partition. Its methods return error codes."""

    def __init__(self, connection: Connection, topic: str, name: str, timeout_ms: int = 600_000) -> None:
        self.connection, self.topic, self.sequence = connection, topic, 0
        answer = connection.call("InitProducerId", transaction=name, timeout=timeout_ms)
        self.error = answer["error"]
        self.claim = {"transaction": name, "producer": answer["producer"], "epoch": answer["epoch"]}

    def begin(self) -> int:
        topics = [{"name": self.topic, "partitions": [0]}]
        return only(self.connection.call("AddPartitionsToTxn", topics=topics, **self.claim))["error"]

    def produce(self, *values: bytes) -> tuple[int, int]:
        numbers = self.claim["producer"], self.claim["epoch"], self.sequence
        data = batch([Record(value) for value in values], *numbers, zipped=True, transactional=True)
        answer = only(self.connection.call("Produce", topics=one(self.topic, records=data), **self.claim))
        self.sequence += 0 if answer["error"] else len(values)
        return answer["error"], answer["offset"]

    def commit_offset(self, offset: int, **member: Any) -> int:
        fields = {"group": self.topic, "topics": one(self.topic, offset=offset), **self.claim, **member}
        return only(self.connection.call("TxnOffsetCommit", **fields))["error"]

    def end(self, commit: bool) -> int:
        return self.connection.call("EndTxn", commit=commit, **self.claim)["error"]


def is_closed(request: Any) -> bool:
    try:
        request()
    except ConnectionError:
        return True
    return False


def stored(test: Test, topic: str) -> list[str]:
    return test.cluster.graven("read", "--stream", topic)


def leader_status(test: Test) -> dict[str, Any]:
    status = json.loads("".join(test.cluster.graven("status", "--json", check=False)))
    return next((node for node in status["nodes"] if node["name"] == status["leader"]), {})


def verify_foreign_ids(team: Connection, other: Connection, own: str, foreign: str) -> None:
    """Two restricted callers that may both write `own`, and not `foreign`."""
    producer, stranger = Producer(team, own, "till"), Producer(other, own, "till")
    stranger.claim = producer.claim
    equal([producer.error, stranger.error, stranger.begin()], [0, FOREIGN_ID, FOREIGN_ID], "another caller's id")
    equal([producer.begin(), stranger.produce(b"x")[0]], [0, FOREIGN_ID], "a batch under another caller's id")
    listed = [len(it.call("ListTransactions")["transactions"]) for it in (team, other)]
    equal(listed, [1, 0], "the ids that the two callers see")
    producer.topic = foreign
    errors = [producer.begin(), producer.produce(b"x")[0], producer.commit_offset(0), producer.end(False)]
    equal(errors, [TOPIC_FORBIDDEN] * 3 + [0], "a transaction in another caller's topic")


def verify_offsets_and_ends(test: Test, producer: Producer) -> None:
    """Readers wait for a transaction with offsets, and nobody else does."""
    topic, reader = producer.topic, wire.leader(test, producer.topic)

    def offset(stable: bool) -> tuple[int, int]:
        topics = [{"name": topic, "partitions": [0]}]
        answer = only(reader.call("OffsetFetch", group=topic, topics=topics, stable=stable))
        return answer["error"], answer["offset"]

    def end(version: int | None = None, isolation: int = 0) -> tuple[int, int]:
        answer = only(reader.call("ListOffsets", version, topics=one(topic, time=-1), isolation=isolation))
        return answer["error"], answer["offset"]

    equal([producer.produce(b"early")[0], producer.begin()], [WRONG_STATE, 0], "a batch before its transaction")
    equal([producer.produce(b"a", b"b"), producer.produce(b"c"), end()], [(0, 0), (0, 2), (0, 0)], "staged batches")
    equal(producer.commit_offset(7, generation=3, member="gone"), UNKNOWN_MEMBER, "the offsets of a former member")
    equal([producer.commit_offset(2), offset(False), offset(True)], [0, (0, -1), (UNSTABLE, -1)], "staged offsets")
    equal([end(isolation=1), stored(test, topic)], [(0, 0), []], "the records before the commit")
    if LONG:
        equal([end(), end(4)], [(NOT_AVAILABLE, -1), (5, -1)], "an end that stays open")
    waiting = reader.send("ListOffsets", topics=one(topic, time=-1))
    equal(select.select([reader.socket], [], [], 0.1)[0], [], "an answer about the end before the commit")
    equal([producer.end(True), only(reader.receive(waiting))["offset"]], [0, 3], "the end after the commit")
    equal([offset(True), stored(test, topic)], [(0, 2), ["a", "b", "c"]], "the commit")


def verify_delayed_requests(test: Test, producer: Producer) -> None:
    """A request that was repeated on a newer connection does not reach the next transaction."""
    for request in (lambda: producer.end(True), lambda: producer.commit_offset(3)):
        old, new = wire.leader(test, producer.topic), wire.leader(test, producer.topic)
        producer.connection = new
        equal([producer.begin(), request(), producer.end(True)], [0, 0, 0], "a transaction on a new connection")
        equal([producer.begin(), producer.produce(b"aborted")[0]], [0, 0], "the next transaction")
        producer.connection = old
        require(is_closed(request), "a delayed request was answered")
        producer.connection = new
        equal(producer.end(False), 0, "the abort")


def verify_timeout(test: Test, topic: str) -> None:
    slow = Producer(wire.leader(test, topic), topic, "slow", timeout_ms=100)
    slow.begin()
    test.wait("the timeout", lambda: slow.produce(b"late")[0] == OLD_EPOCH)
    equal(slow.end(True), FENCED, "a commit after the timeout")


def verify_reports(test: Test) -> None:
    """The leader has one open transaction with batches."""
    status = test.wait("the status", lambda: (it := leader_status(test)).get("transactions_hold_offset") == 3 and it)
    require(status["open_transactions"] == 1 and status["staged_bytes"] > 0, f"the status is {status}")
    require("open Kafka transactions: 1," in "".join(test.cluster.graven("status")), "the status lacks the transaction")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{status['http_address']}/metrics") as response:
        require(b"\ngraven_open_transactions 1\n" in response.read(), "the metrics lack the transaction")


def memory_kib(test: Test) -> list[int]:
    """The anonymous memory of each running node."""
    found = []
    for node in list(test.cluster.nodes.values()):
        try:
            status = Path(f"/proc/{node.child.pid}/status").read_text()
            found.append(int(status.split("RssAnon:")[1].split()[0]))
        except (OSError, IndexError):  # The node was just killed.
            pass
    return found


def verify_large_commit(test: Test, topic: str) -> None:
    """A transaction is copied in parts. At full size its leader is killed meanwhile."""
    producer, count = Producer(wire.leader(test, topic), topic, "large"), 1100 if LONG else 6
    before, peaks = max(memory_kib(test)), [0]
    stop = test.repeat(0.02, lambda: peaks.extend(memory_kib(test)))
    producer.begin()
    for number in range(count):
        equal(producer.produce(b"%07d" % number + bytes(1_000_000)), (0, number), "a large batch")
    began, commit = time.monotonic(), producer.connection.send("EndTxn", commit=True, **producer.claim)
    if LONG:
        reader = Connection(test.bootstrap.split(",")[0])

        def end() -> int:
            return only(reader.call("ListOffsets", topics=one(topic, time=-1), isolation=1))["offset"]

        require(test.wait("the first part", lambda: max(end(), 0)) < count, "the copy was over before the kill")
        test.maybe_kill_leader()
    else:
        require(producer.connection.receive(commit)["error"] in (0, CONCURRENT), "the commit has failed")

    def commit_again(connection: Connection) -> bool:
        producer.connection = connection
        return producer.end(True) == 0

    wire.ask(test, "the commit", commit_again)
    took_s, extra_mib = time.monotonic() - began, (max(peaks) - before) // 1024
    stop()
    reader = wire.leader(test, topic)
    for number in range(count):
        record = wire.only(reader.call("Fetch", topics=one(topic, offset=number, limit=1)))["records"]
        require(b"%07d\0" % number in record[:100], f"record {number} is {record[:100]!r}")
    equal(only(reader.call("ListOffsets", topics=one(topic, time=-1)))["offset"], count, "the end")
    if LONG:
        require(extra_mib <= 64, f"a node took {extra_mib} MiB more")
        test.notes.append(f"{count} MB committed in {took_s:.1f} s with {extra_mib} MiB more memory")


def verify_time_to_live(test: Test, topic: str) -> None:
    """A topic does not expire under an open transaction, whose commit would leave the records out."""
    producer = Producer(wire.leader(test, topic), topic, "patient")
    equal([producer.begin(), producer.produce(b"a")], [0, (0, 0)], "a staged batch")
    test.cluster.graven("stream", "set", topic, "--ttl=2s")
    test.cluster.graven("stream", "create", "idle", "--ttl=3s")
    test.wait("the expiry", lambda: not test.cluster.graven("stream", "info", "idle", check=False))
    equal([producer.end(True), stored(test, topic)], [0, ["a"]], "a commit after the time to live")


def check_transactions(test: Test) -> None:
    # Elections would close connections, which this check does not expect.
    test.connect(needs_graven=True, settings=["raft.election_ms=1000"])
    cluster, topic = test.cluster, wire.create(test, test.prefix)
    producer = Producer(wire.leader(test, topic), topic, "till")
    both = [{"name": name, "partitions": [0]} for name in (topic, "missing")]
    answer = producer.connection.call("AddPartitionsToTxn", topics=both, **producer.claim)
    equal([it["partitions"][0]["error"] for it in answer["topics"]], [NOT_ATTEMPTED, UNKNOWN_TOPIC], "a missing topic")
    verify_offsets_and_ends(test, producer)
    verify_delayed_requests(test, producer)
    verify_timeout(test, topic)

    equal([producer.begin(), producer.produce(b"d")], [0, (0, 3)], "a transaction before an election")
    verify_reports(test)
    successor = next(node for node in NODES if node != cluster.leader())
    producer.connection = Connection(f"127.0.0.1:{cluster.port(successor) + 3}")
    errors = [producer.begin(), producer.produce(b"e")[0], producer.end(True)]
    equal(errors, [NOT_COORDINATOR, NOT_LEADER, NOT_COORDINATOR], "requests at a follower")
    cluster.graven("transfer", successor)
    test.wait("the new leader", lambda: producer.begin() == 0)
    equal(producer.produce(b"e"), (0, 4), "a batch at the new leader")
    require(is_closed(lambda: producer.end(True)), "a connection from before the election has ended a transaction")
    producer.connection = wire.leader(test, topic)
    equal([producer.end(True), stored(test, topic)], [0, list("abcde")], "the commit at the new leader")
    verify_time_to_live(test, wire.create(test, f"{topic}-expiring"))
    verify_large_commit(test, wire.create(test, f"{topic}-large"))
