"""Produce requests with many partitions, at the leader and at a follower, on ports with several threads."""

import json
import urllib.request
from pathlib import Path
from typing import Any

import wire
from harness import NODES, STEADY, Test, equal, require
from wire import Record, batch

PARTITIONS, THREADS = 24, 3
CORRUPT, UNKNOWN_PARTITION, TOO_LARGE, OUT_OF_ORDER = 2, 3, 10, 45


def send(connection: wire.Connection, topic: str, batches: list[tuple[int, bytes]]) -> Any:
    partitions = [{"index": index, "records": data} for index, data in batches]
    return connection.send("Produce", topics=[{"name": topic, "partitions": partitions}])


def results(connection: wire.Connection, ticket: Any) -> list[tuple[int, int, int]]:
    partitions = connection.receive(ticket)["topics"][0]["partitions"]
    return [(answer["index"], answer["error"], answer["offset"]) for answer in partitions]


def own_results(connection: wire.Connection, topic: str) -> None:
    """The port refuses three batches, the leader refuses one and knows another, and the rest is stored."""
    producer = connection.call("InitProducerId")["producer"]
    first, gap = (batch([Record(b"a"), Record(b"b")], producer, 0, sequence) for sequence in (0, 9))
    huge = batch([Record(bytes(2 << 20))], zipped=True)
    batches = [(0, first), (1, first[:-2] + b"X\0"), (PARTITIONS, first), (0, gap), (1, huge), (0, first), (1, first)]
    expected = [(0, 0), (CORRUPT, -1), (UNKNOWN_PARTITION, -1), (OUT_OF_ORDER, -1), (TOO_LARGE, -1), (0, 0), (0, 0)]
    equal([answer[1:] for answer in results(connection, send(connection, topic, batches))], expected, "the results")


def order(connection: wire.Connection, topic: str) -> None:
    """Requests keep their order, also behind one that exceeds what a caller may have in flight."""
    small, large = batch([Record(b"small")]), batch([Record(bytes(300_000))], zipped=True)
    indexes = range(2, PARTITIONS)
    sizes = [small] * 10 + [large] + [small] * 20
    tickets = [send(connection, topic, [(index, data) for index in indexes]) for data in sizes]
    for offset, ticket in enumerate(tickets):
        equal(results(connection, ticket), [(index, 0, offset) for index in indexes], f"request {offset}")


def one_entry_each(test: Test, connection: wire.Connection, topic: str) -> None:
    def last_indexes() -> list[int]:
        """Empty unless all nodes have answered in time."""
        status = json.loads("".join(test.cluster.graven("status", "--json", check=False)) or "{}")
        indexes = [node.get("last_index") for node in status.get("nodes", [])]
        return [] if None in indexes else indexes

    def entries() -> int:
        return max(test.wait("the status of all nodes", last_indexes))

    before, data, requests = entries(), batch([Record(b"x")]), 20
    for _ in range(requests):
        results(connection, send(connection, topic, [(index, data) for index in range(PARTITIONS)]))
    # The leader may log a little of its own meanwhile.
    taken = entries() - before
    require(taken <= requests + 2, f"{requests} requests took {taken} entries")


def check_units(test: Test) -> None:
    test.connect(needs_graven=True, settings=[*STEADY, f"limits.port_threads={THREADS}"])
    cluster = test.cluster
    leader = cluster.leader()
    for node in (next(node for node in NODES if node != leader), leader):
        topic = wire.create(test, f"{test.prefix}-{node}", PARTITIONS)
        connection = wire.Connection(f"127.0.0.1:{cluster.port(node) + 3}")
        own_results(connection, topic)
        order(connection, topic)
        url = f"http://127.0.0.1:{cluster.port(node) + 2}/v1/log"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, b"over HTTP") as response:
            require("first" in json.load(response), "an append over HTTP")
    one_entry_each(test, connection, topic)
    names = [file.read_text().strip() for file in Path(f"/proc/{cluster.nodes[leader].child.pid}/task").glob("*/comm")]
    for name in ("graven-kafka", "graven-http"):
        require(not names or names.count(name) >= THREADS, f"{names.count(name)} threads are called {name}")
