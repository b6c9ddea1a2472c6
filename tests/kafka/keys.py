"""Checks that keys, headers and partitions are the same for Kafka's clients as for graven's other ports."""

import json
import urllib.request
from typing import Any

import fetch
import wire
from harness import equal, require
from wire import Record, batch, one, only


def post(test: Any, query: str, lines: list[str]) -> None:
    """Appends lines of JSON through a follower."""
    node = "n2" if test.cluster.leader() == "n1" else "n1"
    url = f"http://127.0.0.1:{test.cluster.port(node) + 2}/v1/log?format=json&{query}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(url, "\n".join(lines).encode(), timeout=30).close()


def fetch_all(test: Any, topic: str, count: int) -> list[Record]:
    found: list[Record] = []

    def has_all() -> bool:
        answer = only(wire.leader(test, topic).call("Fetch", topics=one(topic, offset=len(found))))
        found.extend(wire.unbatch(answer["records"]))
        return len(found) >= count

    test.wait(f"{count} records of {topic}", has_all)
    return found


def compare_copies(test: Any, records: list[Record]) -> None:
    """Produces records, and copies them with and without `meta`. Kafka's consumers must see no difference."""
    records = [*records, Record(b"large", b"key", ((b"stack", b"at line\n" * 20_000), (b"bytes", b"\xff" * 70_000)))]
    topic = wire.create(test, "original")

    def produce(records: list[Record]) -> Any:
        return only(wire.leader(test, topic).call("Produce", topics=one(topic, records=batch(records))))["error"]

    equal(produce(records), 0, "a batch with large headers")
    equal(produce([Record(b"x" * 600_000, None, ((b"h", b"x" * 600_000),))]), 10, "headers and value above the limit")
    lines = test.cluster.graven("read", "--stream", topic, "--format", "json")
    test.cluster.graven("append", "--stream", "piped", "--format", "json", text="\n".join(lines))
    without_meta = [{name: value for name, value in json.loads(line).items() if name != "meta"} for line in lines]
    post(test, "stream=posted", [json.dumps(line) for line in without_meta])
    expected = [record._replace(offset=offset) for offset, record in enumerate(records)]
    for name in (topic, "piped", "posted"):
        require(fetch_all(test, name, len(records)) == expected, f"the records of {name} differ")


def check_partitioner(test: Any) -> None:
    """The command line and HTTP put each key into the partition that the Java client picks."""
    test.connect(needs_graven=True)
    keys = ["", *(f"{'k' * (number % 9)}{'ä' * (number % 3)}{number}" for number in range(300))]
    lines = [json.dumps({"text": "value", "key": key}) for key in keys]
    java, *options = fetch.java(test.work)
    for count in (3, 12):
        topics = [wire.create(test, f"{writer}-{count}", count) for writer in ("java", "command", "http")]
        command = [java, "-Dfile.encoding=UTF-8", *options, "Client", test.bootstrap, "produce", topics[0], "none"]
        test.run("java", command, "".join(f"{key} value\n" for key in keys))
        test.cluster.graven("append", "--topic", topics[1], "--format", "json", text="\n".join(lines))
        post(test, f"topic={topics[2]}", lines)
        for index in range(count):
            partition = ["--partition", str(index), "--format", "json"]
            reads = [test.cluster.graven("read", "--topic", topic, *partition) for topic in topics]
            by_java, *others = [[json.loads(line)["key"] for line in read] for read in reads]
            equal(others, [by_java] * 2, f"the keys in partition {index} of {count}")
