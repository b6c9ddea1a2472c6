"""A name never means a stream whose drop was acknowledged, even at a node whose disk pauses.

Each write gets a stream of its own, and is made twice: before the drop, which fills the caches, and
after the stream was created again. It must succeed, and its effect must show in the new stream.
"""

import json
import os
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from paused_disk import PAUSE_S
from plain import await_coordinator, http, kafka, must

from nodes import Cluster, wait_for
from ports import wire

LEADER = "n1"
# The node whose disk never pauses.
HEALTHY = "n3"
UNKNOWN_TOPIC = 3
# Kafka's errors after which every client repeats its request.
RETRIABLE = (6, 14, 15, 16, 51)


@dataclass
class Subject:
    """A stream's name, and the node that gets the writes."""

    cluster: Cluster = field(repr=False)
    name: str
    node: str
    payload: str = "1"

    @cached_property
    def connection(self) -> Any:
        return kafka(self.node)


# Returns false if the node has asked for a retry.
Write = Callable[[Subject], bool]


def by_http(line: str, body: str = "", headers: dict[str, str] | None = None) -> Write:
    def write(subject: Subject) -> bool:
        text = body.replace("NAME", subject.name).replace("PAYLOAD", subject.payload)
        answer = http(subject.node, line.replace("NAME", subject.name), text, headers)
        assert answer.status < 300 or answer.status == 503, answer
        return answer.status < 300

    return write


def by_command(line: str, data: str = "") -> Write:
    def write(subject: Subject) -> bool:
        subject.cluster.must(line.replace("NAME", subject.name), data.replace("NAME", subject.name).encode())
        return True

    return write


def is_accepted(response: Any) -> bool:
    assert response["error"] in (0, *RETRIABLE), response
    return not response["error"]


def produce(subject: Subject) -> bool:
    topics = wire.one(subject.name, records=wire.batch([wire.Record(subject.payload.encode())]))
    response = wire.only(subject.connection.call("Produce", topics=topics))
    # As with a Kafka broker that lags, a producer then refreshes its metadata and retries.
    return response["error"] != UNKNOWN_TOPIC and is_accepted(response)


def commit(subject: Subject) -> bool:
    return is_accepted(wire.only(kafka(LEADER).call("OffsetCommit", group="c", topics=wire.one(subject.name))))


def commit_in_transaction(subject: Subject) -> bool:
    call = kafka(LEADER).call
    opened = call("InitProducerId", transaction=subject.name)
    fields = opened | {"transaction": subject.name, "group": "c", "topics": wire.one(subject.name), "commit": 1}
    return (
        is_accepted(opened)
        and is_accepted(call("AddOffsetsToTxn", **fields))
        and is_accepted(wire.only(call("TxnOffsetCommit", **fields)))
        and is_accepted(call("EndTxn", **fields))
    )


def delete_records(subject: Subject) -> bool:
    return is_accepted(wire.only(subject.connection.call("DeleteRecords", topics=wire.one(subject.name))))


KEY = {"Idempotency-Key": "key"}
PRODUCER = {"Producer-Id": "p", "Producer-Epoch": "0", "Producer-Seq": "0"}
RECORD_LINE = '{"stream":"NAME","text":"1","expect":0}'
# The old stream of a write named "retyped" takes only JSON.
APPENDS: dict[str, Write] = {
    "append": by_http("POST /v1/log?stream=NAME", "1"),
    "append-retyped": by_http("POST /v1/log?stream=NAME", "PAYLOAD"),
    "append-expect": by_http("POST /v1/log?stream=NAME&expect=0", "1"),
    "append-same-key": by_http("POST /v1/log?stream=NAME", "1", KEY),
    "append-reused-key": by_http("POST /v1/log?stream=NAME", "PAYLOAD", KEY),
    "append-topic": by_http("POST /v1/log?topic=NAME", "1"),
    "durable-expect": by_http("POST /v1/stream/NAME?expect=0", "1"),
    "durable-key": by_http("POST /v1/stream/NAME", "1", KEY),
    "durable-producer": by_http("POST /v1/stream/NAME", "1", PRODUCER),
    "transaction": by_http("POST /v1/transactions", RECORD_LINE),
    "transaction-retyped": by_http("POST /v1/transactions", '{"topic":"NAME","text":"PAYLOAD"}'),
    "produce": produce,
    "produce-retyped": produce,
    "command-append": by_command("append --stream NAME --expect 0", "1"),
    "command-transact": by_command("transact", RECORD_LINE),
}
CURSORS: dict[str, Write] = {
    "take": by_http("POST /v1/work/c?stream=NAME"),
    "take-topic": by_http("POST /v1/work/c?topic=NAME"),
    "cursor-create": by_http("POST /v1/cursors/c?stream=NAME"),
    "cursor-advance": by_http("PUT /v1/cursors/c?stream=NAME", "0"),
    "transaction-cursor": by_http("POST /v1/transactions", '{"stream":"NAME","cursor":"c","offset":0}'),
    "commit": commit,
    "commit-in-transaction": commit_in_transaction,
    "command-cursor": by_command("cursor set c 0 --topic NAME"),
}
WRITES: dict[str, Write] = {
    **APPENDS,
    **CURSORS,
    "schedule": by_http("POST /v1/log?stream=NAME&in=1h", "1"),
    "durable-close": by_http("POST /v1/stream/NAME", "", {"Stream-Closed": "true"}),
    "delete-records": delete_records,
    "command-set": by_command("stream set NAME --keep 1d"),
    "command-compact": by_command("stream set NAME --compact --keep forever"),
    "command-trim": by_command("stream trim NAME --before 0"),
}


def write_and_check(kind: str, subject: Subject) -> None:
    wait_for(kind, lambda: WRITES[kind](subject))
    if kind in APPENDS:
        info = json.loads(must(HEALTHY, f"GET /v1/streams/{subject.name}"))
        assert info["next_offset"] == 1, "the append was confirmed, and not stored once"
    if kind in CURSORS:
        must(HEALTHY, f"GET /v1/cursors/c?stream={subject.name}")


def play_round(cluster: Cluster, paused: str, cases: list[tuple[str, Subject]]) -> list[str]:
    for kind, subject in cases:
        content_type = "application/json" if "retyped" in kind else "text/plain"
        must(HEALTHY, f"PUT /v1/stream/{subject.name}", headers={"Content-Type": content_type})
        write_and_check(kind, subject)
        subject.payload = "not JSON"
    must(paused, "GET /v1/streams")

    with ThreadPoolExecutor(len(cases)) as pool, cluster.slow_disk(paused, PAUSE_S):
        for _, subject in cases:
            must(HEALTHY, f"DELETE /v1/stream/{subject.name}")
            must(HEALTHY, f"PUT /v1/stream/{subject.name}")
        writes = {pool.submit(write_and_check, kind, subject): subject for kind, subject in cases}
        # A correct write may wait for the disk, so the pause must end.
        wait(writes, timeout=0.7)
    return [
        f"{subject.name}, {paused} paused: {done.exception()}" for done, subject in writes.items() if done.exception()
    ]


def reused_names(cluster: Cluster) -> None:
    seed = int(os.environ.get("GRAVEN_SEED", random.randrange(10**9)))
    print(f"GRAVEN_SEED={seed}")
    choices = random.Random(seed)
    cluster.launch("http.plain=true", "raft.disk_stall_ms=30000")
    await_coordinator(LEADER)

    failures = []
    for paused in (LEADER, "n2"):
        others = [node for node in cluster.names if node != paused]
        cases = [
            (kind, Subject(cluster, f"{kind}-{paused}-{node}", node))
            for kind in WRITES
            for node in (paused, choices.choice(others))
        ]
        choices.shuffle(cases)
        # Short rounds, because a node that has lagged for long refuses Kafka's requests anyway.
        for first in range(3):
            failures += play_round(cluster, paused, cases[first::3])
    assert not failures, "\n".join(failures)
