"""Small pipelines in the software that people run on Kafka, each with an exact result."""

import json
import re
import shutil
import signal
import urllib.request
from collections import Counter
from pathlib import Path
from typing import Any

import fetch
import wire
from harness import PATIENCE_S, Process, Skipped, Test, equal, free_ports, require
from keys import fetch_all
from programs import follow
from wire import Record, batch, one, only

# The methods of Java's `Admin` that belong to the rows of "What is missing" in docs/use/kafka.md.
MISSING_CALLS = re.compile(
    "abortTransaction|describeTransactions"
    "|.*(Share|Streams)Group.*"
    "|createAcls|deleteAcls|alterClientQuotas|alterUserScramCredentials|.*DelegationToken"
    "|alterPartitionReassignments|alterReplicaLogDirs|electLeaders|.*RaftVoter|unregisterBroker|updateFeatures"
    "|clientInstanceId|listClientMetricsResources|.*Metric(For|From)Subscription|listConfigResources"
)


def produce(test: Test, topic: str, records: list[Record], index: int = 0) -> None:
    answer = wire.leader(test, topic, index).call("Produce", topics=one(topic, index, records=batch(records)))
    equal(only(answer)["error"], 0, f"the error of a batch for {topic}")


def await_commits(test: Test, topic: str, ends: list[int]) -> None:
    """Waits until the group with the topic's name has committed these offsets."""
    expected = dict(enumerate(ends))
    test.wait(f"commits at {ends}", lambda: wire.committed(test, topic, topic, len(ends)) == expected)


def check_flink(test: Test) -> None:
    """A job copies every record and commits its offsets, before and after the leader is killed."""
    test.connect()
    source, sink = wire.create(test, test.prefix, 3), wire.create(test, f"{test.prefix}-upper")
    reader, expected = follow(test, sink, "%s"), set()
    test.spawn(
        "flink", [*fetch.flink(test.work), f"-Djava.io.tmpdir={test.home}", "Upper", test.bootstrap, source, sink]
    )
    for turn in (1, 2):
        for index in range(3):
            values = [f"record-{turn}-{index}-{n}" for n in range(100)]
            produce(test, source, [Record(value.encode()) for value in values], index)
            expected.update(map(str.upper, values))
        if turn == 2:
            test.maybe_kill_leader()
        test.wait("the copies", lambda: expected.issubset(reader.lines[:]))
        equal(set(reader.lines[:]), expected, "the copies")
        await_commits(test, source, [100 * turn] * 3)


def check_spark(test: Test) -> None:
    """Queries by time return the rows of that time, although all were appended just now."""
    test.connect()
    topic, start = wire.create(test, test.prefix, 2), 1_700_000_000_000
    for first in range(0, 1000, 250):
        for index in (0, 1):
            numbers = range(first + index, first + 250, 2)
            produce(test, topic, [Record(b"%d" % n, time=start + 1000 * n) for n in numbers], index)
    java = [*fetch.spark(test.work), f"-Djava.io.tmpdir={test.home}"]
    arguments = ["Window", test.bootstrap, topic, start + 600_000, start + 800_000]
    spark = test.spawn("spark", ["env", "SPARK_LOCAL_IP=127.0.0.1", *java, *arguments], cwd=test.home)
    rows = [sorted(map(int, line.split())) for line in spark.finish(patience_s=3 * PATIENCE_S)]
    equal([len(values) for values in rows], [400, 200], "the numbers of rows")
    equal(rows, [list(range(600, 1000)), list(range(600, 800))], "the rows")


def check_spring(test: Test) -> None:
    """A record of 70 KB that the listener rejects becomes a dead letter, and its partition goes on."""
    test.connect()
    topic, dead, poison = wire.create(test, test.prefix), wire.create(test, f"{test.prefix}-dlt"), b"x" * 70_000
    produce(test, topic, [Record(b"1"), Record(poison, b"key"), Record(b"2")])
    listener = test.spawn("spring", [*fetch.spring(test.work), "Listener", test.bootstrap, topic])
    await_commits(test, topic, [3])
    equal(listener.finish(), ["1", "2"], "the accepted records")
    [letter] = fetch_all(test, dead, 1)
    equal((letter.key, letter.value), (b"key", poison), "the dead letter")
    require(poison in dict(letter.headers)[b"kafka_dlt-exception-stacktrace"], "the stack trace lacks the value")
    test.notes.append(f"{sum(len(value) for _, value in letter.headers)} bytes of headers")


def check_quixstreams(test: Test) -> None:
    """A word count is exact, also in a second process that must rebuild its state from the changelog."""
    test.connect()
    words, counts = wire.create(test, test.prefix), wire.create(test, f"{test.prefix}-counts")
    reader, expected = follow(test, counts, "%s"), Counter[str]()
    for turn in (1, 2):
        chosen = [f"w{test.random.randrange(20)}" for _ in range(200)]
        expected.update(chosen)
        produce(test, words, [Record(json.dumps({"word": word}).encode(), b"key") for word in chosen])
        command = [*fetch.quixstreams(test.work), test.bootstrap, words, counts, test.home / f"state-{turn}"]
        application = test.spawn("quixstreams", [*command, "at-least-once"])
        test.wait("the counts", lambda: len(reader.lines) >= expected.total())
        application.child.send_signal(signal.SIGTERM)
        application.finish()
        latest = {row["word"]: row["count"] for row in map(json.loads, reader.lines[:])}
        equal((latest, len(reader.lines)), (dict(expected), expected.total()), f"the counts of process {turn}")


def check_registry(test: Test) -> None:
    """Karapace elects its writer in a group, and a second process finds the schemas in the topic `_schemas`."""
    if not shutil.which("karapace"):
        raise Skipped("needs karapace on the PATH; PyPI does not have it")
    test.connect(needs_graven=True)
    port, opener = free_ports(1), urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def start() -> Process:
        settings = {"BOOTSTRAP_URI": test.bootstrap, "PORT": port, "ADVERTISED_HOSTNAME": "127.0.0.1"}
        variables = [f"KARAPACE_{name}={value}" for name, value in settings.items()]
        return test.spawn("karapace", ["env", *variables, "karapace"], cwd=test.home)

    def ask(path: str, schema: Any = None) -> Any:
        """Returns the answer, or `None` while the registry starts."""
        body = schema and json.dumps({"schema": json.dumps(schema)}).encode()
        headers = {"content-type": "application/vnd.schemaregistry.v1+json"}
        try:
            with opener.open(urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers)) as response:
                return json.load(response)
        except OSError:
            return None

    def register(*names: str) -> Any:
        fields = [{"name": name, "type": "int", "default": 0} for name in names]
        schema = {"type": "record", "name": "Order", "fields": fields}
        return test.wait("a schema's id", lambda: ask("/subjects/orders/versions", schema))["id"]

    first = start()
    equal([register("a"), register("a", "b")], [1, 2], "the ids of two schemas")
    first.child.send_signal(signal.SIGTERM)
    first.finish(check=False)
    test.maybe_kill_leader()
    start()
    equal([register("a", "b", "c"), register("a")], [3, 1], "the ids of a new and an old schema after a restart")
    equal(ask("/subjects/orders/versions"), [1, 2, 3], "the versions")


def check_round_trip(test: Test, command: list[str | Path]) -> None:
    """A client creates a topic, sets its retention with AlterConfigs, writes, reads in a group, and commits."""
    test.connect()
    topic, count = test.prefix, 60
    lines = test.run("client", [*command, test.bootstrap, topic, count]).lines
    equal(sorted(lines), sorted(f"k{n} v{n} h{n}" for n in range(count)), "the records")
    equal(sum(wire.committed(test, topic, topic, 3).values()), count, "the committed records")
    answer = wire.leader(test, topic).call("DescribeConfigs", resources=[{"name": topic, "keys": ["retention.ms"]}])
    equal(answer["resources"][0]["configs"][0]["value"], "86400000", "the retention")


def check_kafka_go(test: Test) -> None:
    check_round_trip(test, fetch.kafka_go(test.work))


def check_platformatic(test: Test) -> None:
    check_round_trip(test, fetch.platformatic(test.work))


def check_admin(test: Test) -> None:
    """Every method of Java's `Admin` gives the right result, unless the manual lists its feature as missing."""
    test.connect(needs_graven=True)
    uncalled = test.run("admin", [*fetch.java(test.work), "AdminCalls", test.bootstrap, test.prefix]).lines
    equal([name for name in uncalled if not MISSING_CALLS.fullmatch(name)], [], "methods that were not called")
    test.notes.append(f"{len(uncalled)} methods are missing")
