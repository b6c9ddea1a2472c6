"""Nodes in a network namespace, and the requests that the writer and the check of stored clusters send them."""

import hashlib
import importlib
import json
import os
import shlex
import signal
import ssl
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[2]
STORED = ROOT / "bin/testdata/clusters"
# The stored members have fixed ports. All processes end with the PID namespace.
UNSHARE = ("unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child")
PATIENCE_S = 60
HOST = "127.0.0.1"
# The distances of a node's ports from its first one.
PEER, CLIENT, HTTP, KAFKA = range(4)
EXIT_UNAVAILABLE = 3
# Kafka's errors that ask the client to look for the leader or coordinator, or to wait.
KAFKA_RETRIABLE = {5, 6, 7, 14, 15, 16, 51}
# A longer text is stored as its digest.
TEXT_LENGTH_MAX = 200

# The Kafka checks' implementation of the wire format, which has no types.
sys.path.append(str(ROOT / "tests/kafka"))
wire: Any = importlib.import_module("wire")

T = TypeVar("T")


class Unavailable(Exception):
    """A request has failed in a way that a client retries."""


@dataclass(frozen=True)
class Request:
    """`line` is `graven ARGUMENT..`, `METHOD PATH HEADER:VALUE..`, or `kafka API FIELDS_AS_JSON`."""

    line: str
    data: str = ""


@dataclass(frozen=True)
class Answer:
    """An exit code or HTTP status, and the lines of a successful request's output. JSON is decoded."""

    status: int
    lines: list[Any]

    @property
    def is_ok(self) -> bool:
        return self.status == 0 or 200 <= self.status < 300


def port(node: str, kind: int = PEER) -> int:
    return 5460 + 10 * int(node[1:]) + kind


def retry(attempt: Callable[[], T]) -> T:
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return attempt()
        except (Unavailable, ConnectionError):
            if time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def wait_until(what: str, holds: Callable[[], object]) -> None:
    def attempt() -> None:
        if not holds():
            raise Unavailable(f"waited in vain for {what}")

    retry(attempt)


def shortened(value: Any) -> Any:
    """`value` as JSON, with digests in place of long texts."""
    if isinstance(value, dict):
        return {name: shortened(field) for name, field in value.items()}
    if isinstance(value, list | tuple):
        return [shortened(item) for item in value]
    if isinstance(value, bytes):
        return shortened(value.decode("latin-1"))
    if isinstance(value, str) and len(value) > TEXT_LENGTH_MAX:
        return f"sha256:{hashlib.sha256(value.encode()).hexdigest()}"
    return value


def decode_lines(output: bytes) -> list[Any]:
    def decode(line: str) -> Any:
        try:
            return json.loads(line)
        except ValueError:
            return line

    return [decode(line) for line in output.decode().splitlines()]


def kafka_errors(response: Any) -> set[int]:
    if isinstance(response, list):
        return {error for item in response for error in kafka_errors(item)}
    if isinstance(response, dict):
        return ({response.get("error", 0)} | kafka_errors(list(response.values()))) - {0}
    return set()


class Cluster:
    """`home` has a directory for each node, and the admin's `client.toml` with its certificate."""

    def __init__(self, program: Path, home: Path) -> None:
        self.program = program
        self.home = home
        self.environment = dict(os.environ)
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, names: Iterable[str]) -> None:
        for name in names:
            command = [str(self.program), "start", f"--config={self.home / name}/graven.toml"]
            with Path(f"{name}.log").open("ab") as log:
                process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=self.environment)
            assert process.stdout and process.stdout.readline() == b"ready\n", f"{name} did not start"
            self.running[name] = process

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        for process in self.running.values():
            process.send_signal(how)
        for process in self.running.values():
            process.communicate(timeout=PATIENCE_S)
        self.running.clear()

    def statuses(self) -> list[dict[str, Any]]:
        """The status of each running node."""
        # A command waits for the stopped nodes until its timeout.
        nodes = self.ask(Request("graven status --json --timeout 1s")).lines[0]["nodes"]
        return [node for node in nodes if node["name"] in self.running]

    def wait_until_replicated(self) -> None:
        def is_caught_up() -> bool:
            indexes = {node[index] for node in self.statuses() for index in ("commit_index", "durable_index")}
            return len(indexes) == 1 and None not in indexes

        wait_until("all nodes to have all entries", is_caught_up)

    def ask(self, request: Request) -> Answer:
        kind, *words = shlex.split(request.line)
        if kind == "graven":
            return retry(lambda: self._run(words, request.data))
        if kind == "kafka":
            return retry(lambda: self._call_kafka(*words))
        return retry(lambda: self._send_http(kind, words[0], words[1:], request.data))

    def _run(self, words: list[str], data: str) -> Answer:
        command = [str(self.program), *words]
        environment = self.environment | {"GRAVEN_CLIENT": str(self.home / "client.toml")}
        done = subprocess.run(
            command, input=data.encode(), capture_output=True, env=environment, timeout=PATIENCE_S, check=False
        )
        if done.returncode == EXIT_UNAVAILABLE:
            raise Unavailable(f"graven {shlex.join(words)}: {done.stderr.decode()}")
        return Answer(done.returncode, decode_lines(done.stderr if done.returncode else done.stdout))

    def _tls(self, *, as_admin: bool) -> ssl.SSLContext:
        client = tomllib.loads((self.home / "client.toml").read_text())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.home / client["ca"])
        if as_admin:
            context.load_cert_chain(self.home / client["certificate"], self.home / client["key"])
        return context

    def _send_http(self, method: str, path: str, header_lines: list[str], body: str) -> Answer:
        headers = dict(line.split(":", 1) for line in header_lines)
        tls = self._tls(as_admin="authorization" not in headers)
        connection = HTTPSConnection(HOST, port(next(iter(self.running)), HTTP), timeout=PATIENCE_S, context=tls)
        try:
            connection.request(method, path, body.encode(), headers)
            response = connection.getresponse()
            output = response.read()
        finally:
            connection.close()

        if response.status == 503:
            raise Unavailable(f"{method} {path}: {output.decode()}")
        return Answer(response.status, decode_lines(output))

    def _call_kafka(self, api: str, fields_json: str) -> Answer:
        """Asks each node until one is the leader or coordinator. Record batches are JSON in both directions."""

        def encode_records(fields: dict[str, Any]) -> Any:
            if "values" not in fields:
                return fields
            records = [wire.Record(value.encode(), b"key") for value in fields.pop("values")]
            return wire.batch(records, **fields)

        fields = json.loads(fields_json, object_hook=encode_records)
        for name in self.running:
            connection = wire.Connection(f"{HOST}:{port(name, KAFKA)}", self._tls(as_admin=True))
            with connection.socket, connection.input:
                response = connection.call(api, **fields)

            errors = kafka_errors(response)
            if not errors & KAFKA_RETRIABLE:
                if api == "Fetch":
                    partition = wire.only(response)
                    partition["records"] = wire.unbatch(partition["records"])
                return Answer(max(errors, default=0), [shortened(response)])
        raise Unavailable(f"{api} {fields_json}: {response}")
