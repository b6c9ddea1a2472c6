"""The only writer: appends, changes of keys, snapshots, trims and drops."""

import json
import threading
from collections.abc import Callable
from random import Random

from consumers.history import BUSY, KEY_PREFIX, PARTITIONS, REUSED, SECRET, STREAMS, TOPIC, History, Source
from model import ADMIN
from ports import Ports, Reply
from rules import Rule, equal, patiently, require
from world import World

SNAPSHOT = "state"


class Writer:
    def __init__(self, world: World, history: History) -> None:
        self.world = world
        self.history = history
        self.random = Random(f"{world.seed} writer")
        self.ports = Ports(world.cluster, world.log, world.counts)
        # Held during each write. A phase holds it to pause the background writes.
        self.lock = threading.RLock()
        self.hung_node: str | None = None

    def create_streams(self) -> None:
        for name in STREAMS:
            self.request(f"PUT /v1/stream/{name}")
        self.request(f"PUT /v1/stream/{TOPIC}", headers={"stream-partitions": str(len(PARTITIONS))})

    def write_randomly(self) -> None:
        if self.random.random() < 0.2:
            self.put(self.random.choice((KEY_PREFIX, "unrelated/")) + self.random.choice("abc"))
        else:
            name = self.random.choice((None, BUSY, BUSY, SECRET, REUSED, *PARTITIONS))
            self.append(name, self.random.choice((1, 1, 1, 2, 7)), self.random.choice((12, 40, 300)))

    def write_to_all_sources(self) -> None:
        with self.lock:
            for name in (*STREAMS, self.random.choice(PARTITIONS), None):
                self.append(name)
            self.put(f"{KEY_PREFIX}a")

    def append(self, name: str | None, count: int = 1, size: int = 40) -> None:
        with self.lock:
            if name and self.history.streams[name].is_closed:
                return
            entries = [self.history.add_record(name, size) for _ in range(count)]
            first = entries[0]
            headers = {"content-type": "application/x-ndjson", "idempotency-key": f"record-{first.serial}"}
            path = f"/v1/log?stream={name}" if name else "/v1/log"

            reply = self.request(f"POST {path}", "\n".join(entry.text() for entry in entries), headers)
            equal(reply.json()["first"], first.stream_offset if name else first.serial, Rule.SAME, "the first offset")
            for entry in entries:
                entry.is_acknowledged = True

    def put(self, key: str) -> None:
        with self.lock:
            entry = self.history.add_change(key)
            headers = {"content-type": "application/x-ndjson", "idempotency-key": f"key-{entry.serial}"}
            reply = self.request("POST /v1/transactions", json.dumps({"key": key, "value": entry.text()}), headers)
            equal(reply.json()["revision"], entry.serial, Rule.SAME, "the revision")
            entry.is_acknowledged = True

    def snapshot_and_trim(self, before: int) -> None:
        entries = self.history.log.entries
        file = self.world.cluster.home / SNAPSHOT
        file.write_text(str(entries[before].state_before))
        self.command("snapshot", "put", SNAPSHOT, f"--offset={before}", file)

        for entry in entries[:before]:
            entry.is_trimmed_from_log = True
        self.command("trim", f"--before={before}")

    def trim_stream(self, stream: Source, before: int) -> None:
        for entry in stream.entries[:before]:
            entry.is_trimmed_from_stream = True
        self.command("stream", "trim", stream.name, f"--before={before}")

    def close_stream(self, stream: Source) -> None:
        with self.lock:
            stream.is_closed = True
            self.command("stream", "close", stream.name)

    def recreate_stream(self, stream: Source) -> None:
        with self.lock:
            stream.is_dropped = True
            self.request(f"DELETE /v1/stream/{stream.name}")
            self.request(f"PUT /v1/stream/{stream.name}")
            self.history.streams[stream.name] = Source("stream", stream.name)

    def request(self, line: str, body: str = "", headers: dict[str, str] | None = None) -> Reply:
        def send() -> Reply:
            node = self.ports.random.choice(sorted(set(self.world.cluster.running) - {self.hung_node}))
            return self.ports.http(ADMIN, line, body.encode(), {"content-type": "text/plain", **(headers or {})}, node)

        reply = final_reply(send)
        is_deleted = line.startswith("DELETE") and reply.code == "not_found"
        require(reply.is_done or is_deleted, Rule.ACCEPTED, f"{line}: {reply}")
        return reply

    def command(self, *arguments: object) -> None:
        reply = final_reply(lambda: self.ports.cli(ADMIN, *arguments))
        require(reply.is_done, Rule.ACCEPTED, f"{arguments}: {reply}")


def final_reply(send: Callable[[], Reply]) -> Reply:
    for _ in patiently(Rule.LIVE, "an answer to a write"):
        if not (reply := send()).is_transient:
            break
    return reply
