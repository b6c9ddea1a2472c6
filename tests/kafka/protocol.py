"""Raw requests whose responses must match those of a real Kafka. With --compare, they go to one as well."""

import contextlib
import time

import admin
import transactions
import wire
from harness import LONG, STEADY, require
from probe import Probe, flatten
from versions import SCENARIOS as VERSION_SCENARIOS
from versions import versions
from wire import APIS, Record, batch, one, only

# The same for both brokers of a comparison, and recent enough for Kafka's retention.
RECENT_MS = time.time_ns() // 10**6 - 60_000


def values(*items, **options):
    return batch([Record(item) for item in items], **options)


def api_versions(p):
    window = {api.key: (0 if name == "Produce" else api.first, api.last) for name, api in APIS.items()}
    for version in versions("ApiVersions"):
        offered = {row["key"]: (row["first"], row["last"]) for row in p.call("ApiVersions", version).pop("apis")}
        if p.is_graven:
            p.expect(offered, window, "the offered versions")
        else:
            p.expect(
                [key for key, (first, last) in window.items() if offered[key][0] > first or offered[key][1] < last],
                [],
                "APIs of which Kafka lacks a version",
            )
    refusal = p.connection.receive(("ApiVersions", 0, p.connection.send_raw(18, 99, b"\0\x05test\x021\0")))
    p.expect((refusal["error"], 18 in [row["key"] for row in refusal["apis"]]), (35, True), "the refusal of version 99")


def unknown_requests(p):
    for what, key, version, body in (
        ("an unknown API", 999, 0, b""),
        ("an unknown version", 3, 99, b""),
        ("a truncated request", 3, 1, b"\0\0"),
        ("an array beyond the request", 3, 1, b"\x7f\xff\xff\xff"),
        ("a flexible array beyond the request", 3, 9, b"\0\xff\xff\xff\xff\x07"),
        ("a varint of six bytes", 3, 9, b"\0\x81\x80\x80\x80\x80\0\0\0\0\0"),
        ("a tagged field beyond the request", 3, 9, b"\x01\x05\x7f"),
    ):
        connection = wire.leader(p.test, p.topic)
        with contextlib.suppress(ConnectionError):
            p.expect(connection.receive_raw(connection.send_raw(key, version, body)).data, "a closed connection", what)


def every_version(p):
    records = [Record(b"v", b"k", ((b"h", b"1"), (b"h", None))), Record(None, b"", time=5), Record(b"")]
    for at, version in enumerate(versions("Produce")):
        p.expect(p.produce(batch(records), version), (0, 3 * at), f"Produce v{version}")
    stored = records * len(versions("Produce"))
    end = len(stored)
    for version in versions("Fetch"):
        answer = p.fetch(0, version, isolation=version % 2)
        p.expect(
            answer["records"],
            [record._replace(offset=at) for at, record in enumerate(stored)],
            f"Fetch v{version}",
        )
        p.expect(
            (answer["end"], answer["stable"], answer.get("preferred", -1)),
            (end, end, -1),
            f"offsets of Fetch v{version}",
        )
    for version in versions("ListOffsets"):
        p.expect([p.offset_at(-2, version), p.offset_at(-1, version)], [(0, 0), (0, end)], f"ListOffsets v{version}")
    for version in versions("Metadata"):
        answer = p.call("Metadata", version, topics=[p.topic])
        p.expect(
            only(answer)["leader"] in [broker["node"] for broker in answer["brokers"]],
            True,
            f"leader in Metadata v{version}",
        )
        everything = p.connection.call("Metadata", version, topics=None if version else [])["topics"]
        p.expect(p.topic in [topic["name"] for topic in everything], True, f"all topics in Metadata v{version}")
    p.expect(p.call("Metadata", topics=[])["topics"], [], "Metadata for no topics")
    p.call("Fetch", session_epoch=0, topics=one(p.topic, offset=end))
    p.differs("fetch session opened", p.responses[-1][1]["session"] != 0)


def missing_topics(p):
    for where in ({"topic": p.topic + "-missing"}, {"index": 7}):
        p.expect(
            (p.produce(values(b"a"), **where)[0], p.fetch(0, **where)["error"]), (3, 3), f"Produce and Fetch at {where}"
        )
    p.expect(p.offset_at(-1, topic=p.topic + "-missing"), (3, -1), "ListOffsets")
    p.expect(p.error("Metadata", topics=[p.topic + "-missing"]), 3, "Metadata without creation")
    p.expect(p.error("Metadata", topics=["not legal"], create=1), 17, "Metadata for an illegal name")
    p.expect(p.error("DeleteTopics", topics=[p.topic + "-missing"]), 3, "DeleteTopics")
    p.expect(p.error("DescribeConfigs", resources=[{"name": p.topic + "-missing"}]), 3, "DescribeConfigs")
    p.eventually("creation by Metadata", lambda: p.error("Metadata", topics=[p.topic + "-new"], create=1) == 0)


def offsets_out_of_range(p):
    p.produce(values(b"a", b"b", b"c", b"d"))
    p.expect(p.values(2), [b"c", b"d"], "a fetch inside a batch")
    p.expect([p.fetch(offset)["error"] for offset in (4, 5, -1)], [0, 1, 1], "fetches at 4, 5 and -1 of 4 records")
    p.expect(p.error("DeleteRecords", 0, topics=one(p.topic, offset=5)), 1, "DeleteRecords beyond the end")
    p.expect(only(p.call("DeleteRecords", topics=one(p.topic, offset=3)))["start"], 3, "DeleteRecords")
    p.expect((p.fetch(2)["error"], p.values(3), p.offset_at(-2)), (1, [b"d"], (0, 3)), "reads after DeleteRecords")
    p.expect(only(p.call("DeleteRecords", topics=one(p.topic, offset=-1)))["start"], 4, "DeleteRecords up to the end")
    p.expect((p.values(4), p.produce(values(b"e"))), ([], (0, 4)), "the emptied partition")


def offsets_by_time(p):
    def found(time_ms, version=None):
        answer = only(p.call("ListOffsets", version, topics=one(p.topic, time=time_ms)))
        return answer["error"], answer["offset"], answer["time"] - start if answer["time"] >= 0 else None

    start = RECENT_MS
    p.expect([found(0), found(-3)], [(0, -1, None)] * 2, "offsets by time in an empty partition")
    for times in ((20, 10), (15,), (30, 50, 50), (40, 45, 5)):
        p.produce(batch([Record(b"a", time=start + ms) for ms in times]))
    for version in versions("ListOffsets"):
        p.expect(found(start + 21, version), (0, 3, 30), f"the offset of a time in ListOffsets v{version}")
    expected = [(0, 0, 20), (0, 4, 50), (0, -1, None), (0, 4, 50)]
    p.expect([found(time_ms) for time_ms in (0, start + 40, start + 51, -3)], expected, "offsets by time")
    p.call("DeleteRecords", topics=one(p.topic, offset=6))
    p.expect([found(start + 41), found(start + 46)], [(0, 7, 45), (0, -1, None)], "offsets by time after a trim")


def bad_batches(p):
    good = values(b"abc")
    p.expect(p.produce(good[:-2] + b"X\0")[0], 2, "a wrong CRC")
    p.expect(p.produce(values(bytes(1_100_000)))[0], 10, "an oversized record")
    p.expect(p.produce(good, acks=2)[0], 21, "acks=2")
    p.expect(p.offset_at(-1), (0, 0), "the end after refused batches")
    p.expect(p.produce(values(b"a", b"b", zipped=True)), (0, 0), "gzip")
    p.expect(p.values(0), [b"a", b"b"], "records sent with gzip")
    p.expect(p.produce(batch([Record(b"v", bytes(70_000))]))[0], 0, "a large key")
    p.differs("inflated record", p.produce(values(bytes(20 << 20), zipped=True))[0])


def acks(p):
    # A response to acks=0 would show as a wrong correlation id.
    p.connection.send("Produce", acks=0, topics=one(p.topic, records=values(b"0")))
    p.expect([p.produce(values(b"1"), acks=1), p.produce(values(b"all"))], [(0, 1), (0, 2)], "acks=1 and acks=all")
    p.expect(p.values(0), [b"0", b"1", b"all"], "the records")


def long_polls(p):
    start = time.monotonic()
    p.expect(
        (p.values(0, wait=300), time.monotonic() - start >= 0.28), ([], True), "an idle fetch, and whether it waited"
    )
    waiting, start = wire.leader(p.test, p.topic), time.monotonic()
    ticket = waiting.send("Fetch", wait=20_000, topics=one(p.topic))
    following = waiting.send("Metadata", topics=[])
    p.produce(values(b"a"))
    p.expect(
        (len(wire.unbatch(only(waiting.receive(ticket))["records"])), time.monotonic() - start < 10),
        (1, True),
        "the records of a waiting fetch, and whether an append woke it",
    )
    waiting.receive(following)
    start = time.monotonic()
    p.expect(
        (p.values(0, wait=300, min_bytes=10_000), time.monotonic() - start >= 0.28),
        ([b"a"], True),
        "a fetch below min_bytes, and whether it waited",
    )


def fetch_limits(p):
    items = [bytes([n]) * 10_000 for n in range(5)]
    for item in items:
        p.produce(values(item))
    for limit in ("limit", "max_bytes"):
        p.expect(p.values(1, **{limit: 1}), items[1:2], f"a record larger than {limit}")
        p.expect(p.values(0, **{limit: 25_000}), items[:2], f"records within {limit}")
    both = [{"name": p.topic, "partitions": [{"index": 0, "offset": 5}, {"index": 1}]}]
    answers = p.connection.call("Fetch", topics=both)["topics"][0]["partitions"]
    p.expect({part["index"]: part["error"] for part in answers}, {0: 0, 1: 3}, "an idle partition beside a missing one")


def backlogs(p: Probe) -> None:
    """Answers that were prepared ahead meet other limits, offsets and partitions than they were made for."""
    topic = wire.create(p.test, f"{p.topic}-3", 3)
    written = [[b"%20000d" % n for n in range(150)], [b"small", b"l" * 400_000, b"last"], [b"late"]]
    for index, items in enumerate(written):
        connection = wire.leader(p.test, topic, index)
        for at in range(0, len(items), 30):
            connection.call("Produce", topics=one(topic, index, records=values(*items[at : at + 30])))
    if not p.is_graven:  # Kafka spreads the partitions over its brokers.
        return
    # Waits until the leader can read all acknowledged records.
    p.connection.call("ListOffsets", topics=one(topic, time=-1))
    read: list[list[bytes]] = [[], [], []]
    for turn in range(60):
        if turn == 8:
            p.expect(read[1:], written[1:], "newer partitions beside a long backlog")
            del read[0][5:]
        limit, indexes = 300_000 if turn % 7 < 6 else 50_000, (0, 1, 2) if turn % 5 < 4 else (1, 2)
        partitions = [{"index": index, "offset": len(read[index]), "limit": limit} for index in indexes]
        answer = p.connection.call("Fetch", topics=[{"name": topic, "partitions": partitions}], max_bytes=500_000)
        for part in answer["topics"][0]["partitions"]:
            records = wire.unbatch(part["records"])
            p.expect(len(part["records"]) <= limit or len(records) == 1, True, "whether the limit holds")
            read[part["index"]] += [record.value for record in records]
    p.expect(read == written, True, "whether all records came once and in order")


def idempotence(p):
    p.eventually("a producer id", lambda: p.error("InitProducerId", 0) == 0)
    producer, stranger = (p.call("InitProducerId")["producer"] for _ in range(2))

    def data(sequence, epoch=0, producer=producer):
        return values(b"%d" % sequence, b"+", producer=producer, epoch=epoch, sequence=sequence)

    for sequences in (range(0, 10, 2), range(0, 10, 2), range(4, 14, 2)):
        tickets = [p.connection.send("Produce", topics=one(p.topic, records=data(sequence))) for sequence in sequences]
        p.expect(
            [(answer["error"], answer["offset"]) for answer in (only(p.connection.receive(t)) for t in tickets)],
            [(0, sequence) for sequence in sequences],
            f"five batches in flight from {sequences[0]}",
        )
    p.differs("old repetition", p.produce(data(0))[0])
    p.expect(p.produce(data(16))[0], 45, "a gap")
    p.expect(p.produce(data(14, epoch=1))[0], 45, "a new epoch that does not begin at 0")
    p.expect(p.produce(data(0, epoch=1)), (0, 14), "a new epoch")
    p.expect(p.produce(data(14))[0], 47, "the old epoch")
    p.expect(p.values(0)[::2], [b"%d" % n for n in (*range(0, 14, 2), 0)], "the records")
    # graven lets a producer begin elsewhere than at 0 only when it sends that batch again.
    p.differs("unknown producer", p.produce(data(2**31 - 1, producer=stranger))[0])
    p.expect(p.produce(data(2**31 - 1, producer=stranger)), (0, 16), "the batch that wraps")
    only(p.responses[-1][1])["append_time"] = None  # For Kafka it is a repetition, which gets the batch's timestamp.
    p.expect(p.produce(data(1, producer=stranger)), (0, 18), "the batch after a wrap")


def recreated_topic(p: Probe) -> None:
    """A producer goes on although the topic has forgotten it, and loses no batch that was in flight."""
    p.eventually("a producer id", lambda: p.error("InitProducerId", 0) == 0)
    producer = p.call("InitProducerId")["producer"]

    def send(*sequences: int) -> set[int]:
        batches = [values(b"%d" % at, producer=producer, epoch=0, sequence=at) for at in sequences]
        tickets = [p.connection.send("Produce", topics=one(p.topic, records=data)) for data in batches]
        return {only(p.connection.receive(ticket))["error"] for ticket in tickets}

    for sequence in (0, 1):
        p.expect((send(sequence), p.error("DeleteTopics", topics=[p.topic])), ({0}, 0), f"topic {sequence}")
        fresh = wire.leader(p.test, wire.create(p.test, p.topic))
        if sequence == 1 or not p.is_graven:  # Kafka may have moved the partition.
            p.connection = fresh
    if p.is_graven:  # The batch 2 has failed elsewhere. Kafka would accept these two, and lose it.
        p.expect(send(3, 4), {6}, "batches that may not be the oldest")
    p.expect([send(2, 3, 4), send(4, 5)], [{0}, {0}], "the batches from the oldest on")
    p.expect(p.values(0), [b"2", b"3", b"4", b"5"], "the records")
    if p.is_graven:  # Kafka tells these topics apart only by their ids.
        p.expect(p.error("DeleteTopics", topics=[p.topic]), 0, "the topic of a running consumer")
        wire.create(p.test, p.topic)
        p.eventually("more records than the consumer had read", lambda: send(6, 7, 8, 9, 10) == {0})
        p.expect(p.fetch(4)["error"], 1, "the consumer's offset in the earlier topic")


def large_requests(p: Probe) -> None:
    data = values(bytes(900_000))
    partitions = [{"index": index, "records": data} for index in range(20)]
    answers = p.connection.call("Produce", topics=[{"name": p.topic, "partitions": partitions}])
    errors = {answer["index"]: answer["error"] for answer in answers["topics"][0]["partitions"]}
    p.expect(errors, dict.fromkeys(range(20), 3) | {0: 0}, "18 MB, mostly for missing partitions")
    answer = p.connection.call("Metadata", topics=["not legal" * 4] * 70_000)
    p.expect({topic["error"] for topic in answer["topics"]}, {17}, "70,000 names in 2.6 MB")


def topic_settings(p: Probe) -> None:
    def create(topic: str, *pairs: str, validate: int = 0) -> int:
        configs = [dict(zip(("name", "value"), pair.split("="))) for pair in pairs]
        return p.error("CreateTopics", topics=[{"name": topic, "configs": configs}], validate=validate)

    def alter(name: str, value: str) -> int:
        configs = [{"name": name, "value": value}]
        return p.error("IncrementalAlterConfigs", resources=[{"name": p.topic, "configs": configs}])

    new = p.topic + "-2"
    for pair in ("retention.hours=24", "retention.ms=-2", "segment.ms=soon", "message.timestamp.type=Log"):
        p.expect([create(new, pair), create(new, pair, validate=1), alter(*pair.split("="))], [40] * 3, pair)
    p.expect(create(p.topic, "retention.hours=24"), 36, "an existing topic with an unknown setting")
    for pair in ("max.message.bytes=2000000", "min.insync.replicas=3"):
        p.differs("promise that is not kept", create(new, pair, validate=1))
    usual = ("max.message.bytes=1048588", "min.insync.replicas=2", "segment.bytes=52428800", "compression.type=gzip")
    p.expect(create(new, *usual, "message.timestamp.type=LogAppendTime"), 0, "usual settings")
    p.expect(alter("message.timestamp.before.max.ms", "3600000"), 0, "a limit for timestamps")
    p.eventually("the limit to apply", lambda: p.produce(values(b"old"))[0] == 32)
    p.expect(p.produce(batch([Record(b"new", time=time.time_ns() // 10**6)]))[0], 0, "a recent timestamp")
    # The offset is not compared, because Kafka may have stored old records before the limit applied.
    p.responses.pop()
    p.differs("changed timestamp type", alter("message.timestamp.type", "LogAppendTime"))
    if p.is_graven:
        p.test.cluster.graven("stream", "set", p.topic, "--keep", "until-read")
        p.expect(alter("cleanup.policy", "delete"), 0, "the present policy")
        info = "".join(p.test.cluster.graven("stream", "info", p.topic, "--json"))
        p.expect('"keep":"until-read"' in info, True, "a retention that was not edited")

    connection, times = wire.leader(p.test, new), []

    def appends_later() -> bool:
        answer = only(connection.call("Produce", topics=one(new, records=values(b"a", b"b"))))
        times.extend([answer["append_time"]] * 2)
        return times[0] < 0 or times[-1] > times[0]

    p.test.wait("two times of appends", appends_later)
    for asked, first in ((0, 0), (times[-1], len(times) - 2), (-3, len(times) - 2)):
        answer = only(connection.call("ListOffsets", topics=one(new, time=asked)))
        p.expect((answer["offset"], answer["time"] == times[first]), (first, True), "an offset by LogAppendTime")
    data = only(connection.call("Fetch", topics=one(new)))["records"]
    p.expect([(record.offset, record.time) for record in wire.unbatch(data)], list(enumerate(times)), "LogAppendTime")
    p.expect(data[22] & 8, 8, "the attribute of LogAppendTime")


def commits(p):
    group = p.topic
    p.produce(values(*[b"a"] * 10))
    p.connection = wire.coordinator(p.test, group)

    def stored(version=None, topic=p.topic):
        answer = only(p.call("OffsetFetch", version, group=group, topics=[{"name": topic, "partitions": [0]}]))
        return answer["error"], answer["offset"], answer["text"]

    p.expect([stored(), stored(topic=p.topic + "-missing")], [(0, -1, "")] * 2, "offsets before a commit")
    for version in versions("FindCoordinator"):
        p.expect(p.error("FindCoordinator", version, key=group, keys=[group]), 0, f"FindCoordinator v{version}")
    for version in versions("OffsetCommit"):  # The offsets go backwards.
        p.eventually(
            "a commit",
            lambda: (
                p.error(
                    "OffsetCommit", version, group=group, topics=one(p.topic, offset=10 - version, text=f"é{version}")
                )
                == 0
            ),
        )
        p.expect(stored(version - 1), (0, 10 - version, f"é{version}"), f"the offset after OffsetCommit v{version}")
    p.expect(only(p.call("OffsetFetch", group=group, topics=None))["offset"], 2, "all offsets of the group")
    p.expect(p.error("OffsetCommit", group=group, topics=one(p.topic + "-missing")), 3, "a commit to a missing topic")
    p.expect(
        p.error("OffsetCommit", group=group, topics=one(p.topic, text="x" * 5000)), 12, "a commit with a long text"
    )
    p.expect(
        (p.error("OffsetCommit", group=group, topics=one(p.topic, offset=99)), stored()),
        (0, (0, 99, "")),
        "a commit beyond the end",
    )
    p.expect(
        (p.error("OffsetDelete", group=group, topics=[{"name": p.topic, "partitions": [0]}]), stored()),
        (0, (0, -1, "")),
        "OffsetDelete",
    )


def groups(p):
    group, protocols = p.topic, [{"name": "p", "data": b"subscription"}]
    p.connection, other = wire.coordinator(p.test, group), wire.coordinator(p.test, group)
    p.expect(p.error("JoinGroup", group=group, protocols=protocols, session_timeout=1), 26, "a session timeout of 1 ms")
    first = p.call("JoinGroup", group=group, protocols=protocols)
    p.expect(first["error"], 79, "a join without a member id")
    me = {"group": group, "member": first["member"], "generation": 1, "type": "test", "protocol": "p"}
    for version in versions("JoinGroup"):  # Each join of the leader begins a generation.
        joined = p.call("JoinGroup", version, protocols=protocols, **me)
        me["generation"] = joined["generation"]
        p.expect(
            (joined["generation"], joined["leader"], len(joined["members"])),
            (version + 1, me["member"], 1),
            f"JoinGroup v{version}",
        )
        synced = p.call("SyncGroup", min(version, 5), assignments=[{"member": me["member"], "data": b"all"}], **me)
        p.expect(
            (synced["data"], p.error("Heartbeat", min(version, 4), **me)),
            (b"all", 0),
            f"sync after JoinGroup v{version}",
        )
    for version in versions("DescribeGroups"):
        p.expect(
            p.call("DescribeGroups", version, groups=[group])["groups"][0]["state"],
            "Stable",
            f"DescribeGroups v{version}",
        )

    def listed(version: int = 5, **filters: list[str]) -> list[dict[str, str]]:
        answer = p.call("ListGroups", version, **filters)
        answer["groups"] = [it for it in answer["groups"] if it["group"] == group]
        return answer["groups"]

    for version in versions("ListGroups"):
        p.expect([it["type"] for it in listed(version)], ["test"], f"ListGroups v{version}")
    p.expect(
        listed(states=["Empty", "sTABLE"], kinds=["Classic"]),
        [{"group": group, "type": "test", "state": "Stable", "kind": "classic"}],
        "filters that match",
    )
    p.expect([listed(states=["Empty"]), listed(states=["?"]), listed(kinds=["consumer"])], [[]] * 3, "other filters")
    synced = [p.error("SyncGroup", **me | names) for names in ({"type": "?"}, {"protocol": "?"}, {"protocol": "p"})]
    p.expect(synced, [23, 23, 0], "SyncGroup with another type, another protocol, and the right one")
    for wrong, error in (({"generation": 1}, 22), ({"member": "nobody"}, 25)):
        p.expect(
            [p.error(api, **me | wrong, topics=one(p.topic)) for api in ("Heartbeat", "SyncGroup", "OffsetCommit")],
            [error] * 3,
            f"Heartbeat, SyncGroup and OffsetCommit with {wrong}",
        )
    p.expect(p.error("OffsetCommit", group=group, topics=one(p.topic)), 25, "a commit from outside an active group")
    p.expect(
        p.error("JoinGroup", 3, group=group, protocols=[{"name": "other", "data": b""}]),
        23,
        "a join with another protocol",
    )
    p.expect(p.error("DeleteGroups", 0, groups=[group]), 68, "the deletion of an active group")
    static = {"group": group, "instance": "pod", "protocols": protocols}
    ticket = other.send("JoinGroup", **static)
    p.eventually("a rebalance", lambda: p.error("Heartbeat", **me) == 27)
    p.expect(p.error("OffsetCommit", topics=one(p.topic), **me), 0, "a commit before joining again")
    p.expect(p.error("LeaveGroup", 1, **me), 0, "LeaveGroup")
    second = other.receive(ticket)
    p.expect(
        (second["generation"], second["leader"]),
        (me["generation"] + 1, second["member"]),
        "the join of the remaining member",
    )
    p.call("SyncGroup", group=group, **second, assignments=[{"member": second["member"], "data": b"all"}])
    for version, expected in ((8, (False, 0, 0)), (9, (True, 1, 1))):
        joined = p.call("JoinGroup", version, **static)
        leads = (joined["leader"] == joined["member"], joined.get("skip", 0), len(joined["members"]))
        p.expect((joined["generation"], leads), (second["generation"], expected), f"a restarted leader in v{version}")
        p.expect(p.call("SyncGroup", group=group, **joined)["data"], b"all", "its assignment")
    leaver = {"group": group, "member": joined["member"], "members": [joined | {"instance": "pod", "reason": "done"}]}
    left = [p.error("LeaveGroup", version, **leaver) for version in reversed(versions("LeaveGroup"))]
    p.expect(left, [0] + [25] * 5, "leaving in each version")
    p.expect([it["state"] for it in listed(states=["Empty"])], ["Empty"], "the listed group without members")
    p.expect(p.call("DescribeGroups", groups=[group])["groups"][0]["state"], "Empty", "the group without members")
    p.expect([p.error("DeleteGroups", groups=[group]) for _ in range(2)], [0, 69], "deleting the group twice")
    p.expect(p.call("DescribeGroups", groups=[group])["groups"][0]["state"], "Dead", "the deleted group")


def topics(p):
    def create(version=None, validate=0, **fields):
        return p.error(
            "CreateTopics", version, topics=[{"name": p.topic + "-2", "factor": 3, **fields}], validate=validate
        )

    def settings(version=None, keys=None):
        answer = p.connection.call("DescribeConfigs", version, resources=[{"name": p.topic, "keys": keys}])
        return {config["name"]: config["value"] for config in answer["resources"][0]["configs"]}

    p.expect(
        [create(2, name=p.topic), create(3, name="not legal"), create(count=0), create(validate=1)],
        [36, 17, 37, 0],
        "CreateTopics: existing, illegal, without partitions, validated",
    )
    p.expect(p.error("Metadata", topics=[p.topic + "-2"]), 3, "a topic that was only validated")
    p.differs("replication factor 5", create(factor=5))
    p.expect(
        {"cleanup.policy", "retention.ms", "retention.bytes", "max.message.bytes"} - settings().keys(),
        set(),
        "missing settings",
    )
    changes = {"retention.ms": "86400000", "cleanup.policy": "compact", "max.message.bytes": "1000"}
    resources = [{"name": p.topic, "configs": [{"name": name, "value": value} for name, value in changes.items()]}]
    p.expect(p.error("IncrementalAlterConfigs", resources=resources), 0, "IncrementalAlterConfigs")
    for version in versions("DescribeConfigs"):
        p.test.wait("the changed settings", lambda: settings(version, list(changes)) == changes)
    p.eventually("max.message.bytes to apply", lambda: p.produce(batch([Record(bytes(2000), b"k")]))[0] == 10)
    p.expect(
        [
            p.error("CreatePartitions", version, topics=[{"name": p.topic, "count": count, "assignments": None}])
            for version, count in ((0, 3), (1, 2))
        ],
        [0, 37],
        "growing to 3 partitions, and shrinking to 2",
    )
    p.eventually("three partitions", lambda: len(p.call("Metadata", topics=[p.topic])["topics"][0]["partitions"]) == 3)


SCENARIOS = (
    api_versions,
    unknown_requests,
    transactions.every_transaction_version,
    every_version,
    missing_topics,
    offsets_out_of_range,
    offsets_by_time,
    bad_batches,
    acks,
    long_polls,
    fetch_limits,
    backlogs,
    idempotence,
    recreated_topic,
    large_requests,
    topic_settings,
    *admin.SCENARIOS,
    commits,
    groups,
    topics,
    *VERSION_SCENARIOS,
)


def check_protocol(test):
    test.connect(settings=STEADY)
    own, problems = test.bootstrap, []
    unsent = {(api, version) for api in APIS for version in versions(api)}
    for scenario in SCENARIOS:
        test.bootstrap = own
        probe = Probe(test, scenario, is_graven=bool(test.cluster), side="a")
        found = probe.problems
        unsent -= probe.sent
        if test.options.compare:
            test.bootstrap = test.options.compare
            reference = Probe(test, scenario, is_graven=False, side="b")
            found += [f"Kafka: {problem}" for problem in reference.problems]
            for at, ((api, ours), (_, theirs)) in enumerate(zip(probe.responses, reference.responses)):
                ours, theirs = flatten(ours, api), flatten(theirs, api)
                found += [
                    f"response {at}, {path}: {ours[path]!r:.100}, but Kafka has {theirs[path]!r:.100}"
                    for path in ours
                    if path in theirs and ours[path] != theirs[path]
                ]
        problems += [f"{scenario.__name__}: {problem}" for problem in found]
    if test.options.compare and unsent:
        problems.append(f"versions that are not compared: {sorted(unsent)}")
    require(not problems, "\n    ".join([f"{len(problems)} problems", *problems[:60]]))


def check_mutations(test):
    """Sends the requests of `protocol` with changed bytes. No node may panic, and all must still serve."""
    check_protocol(test)
    kinds = [(kind, list(bodies)) for kind, bodies in sorted(wire.samples.items())]
    address, count = f"127.0.0.1:{test.cluster.port(test.cluster.leader()) + 3}", 100_000 if LONG else 20_000
    extremes = (b"\xff\xff", b"\x7f\xff\xff\xff", b"\x80\0\0\0", b"\xff" * 8, b"\x7f" + b"\xff" * 7, b"\0" * 4, b"")
    # The same for varints.
    extremes += (b"\xff\xff\xff\xff\x0f", b"\xff\xff\xff\xff\x07", b"\x81\x80\x02", b"\x80" * 6, b"\0", b"\x01")
    for _ in range(count):
        (key, version), bodies = test.random.choice(kinds)
        body = bytearray(test.random.choice(bodies))
        for _ in range(test.random.randint(1, 3)):
            at, new = test.random.randint(0, len(body)), test.random.choice((*extremes, test.random.randbytes(1)))
            body[at : at + (len(new) or len(body))] = new
        connection = wire.Connection(address)
        connection.socket.settimeout(0.005)  # Fetches and joins may wait for long.
        with connection.socket, connection.input, contextlib.suppress(OSError):
            connection.send_raw(key, version, bytes(body))
            connection.socket.recv(1)
    logs = "".join(node.log.read_text(errors="replace") for node in test.cluster.nodes.values())
    require("panic" not in logs, "a node has panicked")
    wire.create(test, f"{test.prefix}-afterwards")
    test.notes.append(f"{count} requests")
