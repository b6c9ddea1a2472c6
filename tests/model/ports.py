"""The command line, HTTP and Kafka. Each call returns a `Reply` in the same terms, and is logged."""

import enum
import http.client
import importlib
import json
import ssl
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from cluster import HOST, HTTP, KAFKA, Cluster, port_of
from model import ADMIN, Caller
from rules import PATIENCE_S, Rule, patiently

sys.path.append(str(Path(__file__).resolve().parents[1] / "kafka"))
# Imported by name because the module has no type annotations.
wire: Any = importlib.import_module("wire")


class Port(enum.Enum):
    CLI = "command line"
    HTTP = "HTTP"
    KAFKA = "Kafka"


class Outcome(enum.Enum):
    DONE = "done"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass
class Reply:
    outcome: Outcome
    code: str = ""
    message: str = ""
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    # The decoded response of Kafka's protocol, or the part of it that has the error code.
    fields: Any = None

    @property
    def is_done(self) -> bool:
        return self.outcome is Outcome.DONE

    @property
    def is_transient(self) -> bool:
        return self.outcome is Outcome.UNKNOWN or self.code in ("unavailable", "timeout", "unauthenticated")

    def json(self) -> Any:
        return json.loads(self.body)

    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.body.splitlines()]

    def __str__(self) -> str:
        if self.is_done:
            text = brief(self.fields) if self.fields else self.body[:140].decode(errors="replace")
            return text[:140] or "done"
        return f"{self.outcome.value} {self.code}: {self.message:.300}"


# Kafka's error codes in graven's terms. Other codes are refusals named `kafka-N`.
KAFKA_REFUSALS = {
    1: "out_of_range",
    3: "not_found",
    5: "unavailable",
    14: "unavailable",
    15: "unavailable",
    29: "forbidden",
    30: "forbidden",
    31: "forbidden",
    51: "unavailable",
    53: "forbidden",
    41: "unavailable",
    44: "conflict",
    56: "disk_full",
}
# Kafka's protocol does not say whether a request with one of these codes took effect.
KAFKA_UNKNOWN = (-1, 6, 7, 16)
# Nodes close idle connections after a minute.
IDLE_S = 20


class Ports:
    def __init__(self, cluster: Cluster, log: Callable[[str], None], counts: Counter[str]) -> None:
        self.cluster, self.log, self.counts = cluster, log, counts
        self.tokens: dict[Caller, str] = {}
        self.random = Random(0)
        # Whether to avoid followers, which may lag for as long as their disks are full.
        self.prefers_leader = False
        self.known_leader: str | None = None
        self.connections: dict[tuple[Port, Caller, str], tuple[Any, float]] = {}
        self.epoch = 0

    def cli(self, caller: Caller, *arguments: object, file: str = "client.toml") -> Reply:
        home = self.cluster.dir if caller is ADMIN else self.cluster.dir / f"client-{caller.name}"
        words = [str(argument) for argument in arguments]
        command = [str(self.cluster.program), "--json", "--quiet", "--client", str(home / file), *words]
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, timeout=PATIENCE_S, check=False
            )
            reply = failure(done.stderr) if done.returncode else Reply(Outcome.DONE, body=done.stdout)
        except subprocess.TimeoutExpired:
            reply = Reply(Outcome.UNKNOWN, "timeout", "the command did not end")
        return self.logged(Port.CLI, f"{caller.name}: graven {' '.join(words)}", reply)

    def http(
        self,
        caller: Caller,
        request: str,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        node: str | None = None,
    ) -> Reply:
        """Sends `request`, a method and a path, to `node` or to any running one."""
        node = node or (self.leader() if self.prefers_leader else self.random.choice(sorted(self.cluster.running)))
        text = f"{caller.name}: {request} at {node} {headers or ''} {body[:24].decode(errors='replace')}"
        return self.logged(Port.HTTP, text, self.exchange(caller, node, request, body, headers or {}))

    def exchange(self, caller: Caller, node: str, request: str, body: bytes, headers: Mapping[str, str]) -> Reply:
        if caller is not ADMIN:
            headers = {**headers, "authorization": f"Bearer {self.tokens[caller]}"}
        try:
            connection = self.connection(Port.HTTP, caller, node)
        except OSError as error:
            return Reply(Outcome.REFUSED, "unavailable", repr(error))
        try:
            connection.request(*request.split(), body, headers)
            response = connection.getresponse()
            answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            return Reply(Outcome.UNKNOWN, "unavailable", repr(error))
        if response.status >= 300:
            # The node may close the connection if it has not read the request's body.
            connection.close()
            return failure(answer)
        self.connections[Port.HTTP, caller, node] = connection, time.monotonic()
        return Reply(Outcome.DONE, body=answer, headers={name.lower(): text for name, text in response.getheaders()})

    def kafka(self, caller: Caller, api: str, version: int | None = None, **fields: object) -> Reply:
        """Sends a request about at most one group, topic and partition to the leader."""
        node = self.leader()
        text = f"{caller.name}: {api} at {node} {brief(fields)}"
        try:
            connection = self.connection(Port.KAFKA, caller, node)
        except OSError as error:
            return self.logged(Port.KAFKA, text, Reply(Outcome.REFUSED, "unavailable", repr(error)))
        try:
            response = connection.call(api, version, **fields)
        except OSError as error:
            return self.logged(Port.KAFKA, text, Reply(Outcome.UNKNOWN, "unavailable", repr(error)))
        self.connections[Port.KAFKA, caller, node] = connection, time.monotonic()
        return self.logged(Port.KAFKA, text, kafka_reply(response))

    def leader(self) -> str:
        for _ in patiently(Rule.LIVE, "a leader"):
            self.forget_stale()
            if self.known_leader not in self.cluster.running:
                self.cluster.require_running()
                node = self.random.choice(sorted(self.cluster.running))
                status = self.exchange(ADMIN, node, "GET /v1/status", b"", {})
                self.known_leader = status.json()["leader"] if status.is_done else None
            if self.known_leader in self.cluster.running:
                break
        return str(self.known_leader)

    def logged(self, port: Port, request: str, reply: Reply) -> Reply:
        self.counts[port.value] += 1
        self.log(f"{request.strip()} -> {reply}")
        if reply.is_transient or reply.code == "disk_full":
            self.known_leader = None
        return reply

    def forget_stale(self) -> None:
        if self.epoch != self.cluster.epoch:
            self.epoch, self.known_leader = self.cluster.epoch, None
            self.connections.clear()

    def connection(self, port: Port, caller: Caller, node: str) -> Any:
        """Takes a connection out of the pool, or opens one."""
        self.forget_stale()
        connection, used = self.connections.pop((port, caller, node), (None, 0.0))
        if connection and time.monotonic() < used + IDLE_S:
            return connection
        return self.connect(port, caller, node)

    def connect(self, port: Port, caller: Caller, node: str) -> Any:
        """Opens a connection. The admin has a certificate, the others tokens."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.cluster.dir / "ca.crt")
        if caller is ADMIN:
            tls.load_cert_chain(self.cluster.dir / "client.crt", self.cluster.dir / "client.key")
        if port is Port.HTTP:
            connection = http.client.HTTPSConnection(HOST, port_of(node, HTTP), timeout=PATIENCE_S, context=tls)
            connection.connect()
            return connection
        connection = wire.Connection(f"{HOST}:{port_of(node, KAFKA)}", tls)
        if caller is not ADMIN:
            connection.call("SaslHandshake", mechanism="PLAIN")
            login = connection.call("SaslAuthenticate", data=f"\0any\0{self.tokens[caller]}".encode())
            if login["error"]:
                raise ConnectionError(login["message"])
        return connection


def brief(value: object) -> str:
    """A Kafka request or response for the log, with sizes in place of bytes."""
    if isinstance(value, dict):
        return " ".join(f"{name}={brief(item)}" for name, item in value.items())
    if isinstance(value, list):
        return f"[{', '.join(map(brief, value))}]"
    return f"({len(value)} bytes)" if isinstance(value, bytes) else str(value)


def failure(output: bytes) -> Reply:
    """Decodes the error object of the command line or of HTTP."""
    try:
        error = json.loads(output.splitlines()[-1])["error"]
    except (ValueError, LookupError):
        return Reply(Outcome.REFUSED, "malformed", output.decode(errors="replace"))
    code = "share" if "share" in error["details"] else error["code"]
    return Reply(Outcome(error["outcome"]), code, error["message"])


def kafka_reply(part: Any) -> Reply:
    """Descends to the only partition of a response, or to the first error on the way. Keeps the topic's id."""
    while not part.get("error"):
        inner = next((part[name] for name in ("groups", "resources", "topics", "partitions") if part.get(name)), None)
        if not inner:
            return Reply(Outcome.DONE, fields=part)
        part = inner[0] | ({"id": part["id"]} if "id" in part else {})
    number = part["error"]
    message = f"error {number} {part.get('message') or ''}"
    if number in KAFKA_UNKNOWN:
        return Reply(Outcome.UNKNOWN, "unavailable", message, fields=part)
    return Reply(Outcome.REFUSED, KAFKA_REFUSALS.get(number, f"kafka-{number}"), message, fields=part)
