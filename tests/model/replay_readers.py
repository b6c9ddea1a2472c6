"""Readers that load a compacted topic, and stand still between two calls of `advance`."""

import base64
import http.client
import json
import socket
import subprocess
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Generator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from languages import remote, reply_of
from model import ADMIN
from ports import Port, Reply, failure, wire
from rules import PATIENCE_S, Rule, patiently, require
from world import World

# The serial number of each key's value.
Table = dict[str, int]


@dataclass(frozen=True)
class Change:
    key: str
    # `None` for a tombstone.
    serial: int | None

    def apply(self, table: Table) -> None:
        if self.serial is None:
            table.pop(self.key, None)
        else:
            table[self.key] = self.serial


class Reader(ABC):
    def __init__(self, world: World, topic: str, selection: str, node: str | None) -> None:
        self.world = world
        self.topic = topic
        # "partition", which is partition 0, "topic" or "prefix".
        self.selection = selection
        self.node = node
        self.table: Table = {}
        self.position = 0
        # The code of the error that ended the read.
        self.error: str | None = None
        self.is_done = False
        self.changes = self.connect()

    def __str__(self) -> str:
        return f"{type(self).__name__} of {self.selection} {self.topic} at {self.node or 'any node'}"

    def parameters(self) -> list[str]:
        is_partition = self.selection == "partition"
        source = [f"topic={self.topic}", "partition=0"] if is_partition else [f"{self.selection}={self.topic}"]
        return [*source, f"from={self.position or 'start'}"]

    @abstractmethod
    def connect(self) -> Generator[Change, None, None]:
        """Reads from `position`. Sets `is_done`, unless the connection is lost."""

    def advance(self, count: int) -> None:
        """Reads `count` records, or up to the end."""
        for _ in patiently(Rule.LIVE, f"{self} to get on"):
            for change in islice(self.changes, count):
                change.apply(self.table)
                count -= 1
            if self.is_done or count == 0:
                break
            self.disconnect()
        self.world.log(f"{self} is at {self.position}, done: {self.is_done}, error: {self.error}")

    def disconnect(self) -> None:
        """The next call of `advance` resumes, at any node."""
        self.changes.close()
        self.node = None
        self.changes = self.connect()

    def on_line(self, line: Any) -> Change:
        require("trimmed" not in line, Rule.RESUMES, f"{self} takes compaction for a loss: {line}")
        offset = line["offset" if self.selection == "partition" else "log_offset"]
        require(offset >= self.position, Rule.SAME, f"{self} repeats offset {offset}")
        self.position = offset + 1
        text = line["text"] if "text" in line else base64.b64decode(line.get("base64", ""))
        return Change(line["key"], None if line.get("null") else int(text))

    def on_failure(self, reply: Reply) -> None:
        self.world.log(f"{self} -> {reply}")
        if not reply.is_transient:
            self.is_done = True
            self.error = reply.code


class CommandReader(Reader):
    """`graven read`, and thereby the Rust library."""

    def connect(self) -> Generator[Change, None, None]:
        cluster = self.world.cluster
        command = [str(cluster.program), "--json", "--client", str(cluster.dir / "client.toml"), "read"]
        command += [f"--{parameter}" for parameter in self.parameters()]
        command += [f"--node={self.node}"] if self.node else []

        with (
            tempfile.TemporaryFile() as stderr,
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr) as process,
        ):
            assert process.stdout
            try:
                for line in process.stdout:
                    yield self.on_line(json.loads(line))
                process.wait(PATIENCE_S)
            finally:
                process.kill()
                stderr.seek(0)
                notes = stderr.read()

        if process.returncode:
            self.on_failure(failure(notes))
        else:
            self.is_done = True


class HttpReader(Reader):
    def connect(self) -> Generator[Change, None, None]:
        node = self.node or self.world.random.choice(sorted(self.world.cluster.running))
        try:
            connection = self.world.ports.connection(Port.HTTP, ADMIN, node)
            try:
                # A fixed size keeps the kernel from buffering the whole response.
                connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 << 10)
                connection.request("GET", f"/v1/log?{'&'.join(self.parameters())}")
                yield from self.receive(connection.getresponse())
            finally:
                connection.close()
        except (OSError, http.client.HTTPException) as error:
            self.world.log(f"{self} -> {error!r}")

    def receive(self, response: http.client.HTTPResponse) -> Generator[Change, None, None]:
        if response.status != 200:
            self.on_failure(failure(response.read()))
            return

        # Unlike `readline`, `read` raises an error if the body is cut.
        rest = b""
        while chunk := response.read(1 << 16):
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                yield self.on_line(json.loads(line))
        self.is_done = True


class ClientReader(Reader):
    """A client for Python or JavaScript. Unlike the others, it resumes by itself when its connection is lost."""

    def __init__(self, world: World, topic: str, selection: str, node: str | None) -> None:
        self.kind = world.languages.random.choice(world.languages.kinds)
        super().__init__(world, topic, selection, node)

    def __str__(self) -> str:
        return f"{self.kind} {super().__str__()}"

    def connect(self) -> Generator[Change, None, None]:
        with self.world.languages.client(self.kind, ADMIN, self.node) as client:
            is_partition = self.selection == "partition"
            source = client.topic(self.topic, 0) if is_partition else getattr(client, self.selection)(self.topic)
            records = source.read(start=self.position or "start")
            try:
                for line in records.lines():
                    yield self.on_line(json.loads(line))
                self.is_done = True
            except remote.ClientError as error:
                self.on_failure(reply_of(error))
            finally:
                records.leave_loop()


class KafkaReader(Reader):
    """Fetches partition 0 up to the high watermark. Kafka's contract promises nothing once tombstones expire."""

    def connect(self) -> Generator[Change, None, None]:
        while not self.is_done:
            reply = self.world.kafka(ADMIN, "Fetch", topics=wire.one(self.topic, 0, offset=self.position), wait=0)
            if reply.is_transient:
                return
            require(reply.is_done, Rule.RESUMES, f"{self} at {self.position}: {reply}")

            for record in wire.unbatch(reply.fields["records"]):
                if record.offset >= self.position:
                    self.position = record.offset + 1
                    yield Change(record.key.decode(), None if record.value is None else int(record.value.rstrip()))
            self.is_done = self.position >= reply.fields["end"]
