"""A cluster of real processes with TLS, in the test's own namespaces, and the faults that it can be given."""

import contextlib
import json
import os
import shlex
import shutil
import socket
import ssl
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
MIB = 1 << 20
PATIENCE_S = 90
# The distances of a node's ports from its first one.
PEER, HTTP, KAFKA = 0, 2, 3


class Skipped(Exception):
    """The machine lacks something that a scenario needs."""


@dataclass
class Answer:
    status: int
    body: bytes


def need(*programs: str) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        raise Skipped(f"{', '.join(missing)} is not installed")


def shell(line: str) -> None:
    subprocess.run(line, shell=True, check=True)


def wait_for(what: str, find: Callable[[], T | None], seconds: float = PATIENCE_S, pause_s: float = 0.3) -> T:
    deadline = time.monotonic() + seconds
    while not (found := find()):
        assert time.monotonic() < deadline, f"waited {seconds} s in vain for {what}"
        time.sleep(pause_s)
    return found


def port(node: str, kind: int = PEER) -> int:
    return 5460 + 10 * int(node[1:]) + kind


class Cluster:
    """Its files are in the working directory. All processes end with the scenario's PID namespace."""

    def __init__(self, program: Path) -> None:
        self.program = program
        self.names: list[str] = []
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._clients = {"admin": Path("cluster/client.toml")}

    def create(self, *settings: str, nodes: int = 3, options: str = "") -> None:
        self.names = [f"n{number + 1}" for number in range(nodes)]
        defaults = {"raft.election_ms": "2000", "wal.segment_bytes": "1M"}
        values = defaults | dict(setting.split("=", 1) for setting in settings)

        words = [f"--node={name}=127.0.0.1:{port(name)}" for name in self.names]
        words += [f"--set={key}={value}" for key, value in values.items()]
        self.must(f"init --dir=cluster {shlex.join(words)} {options}")

    def launch(self, *settings: str, nodes: int = 3, options: str = "") -> None:
        self.create(*settings, nodes=nodes, options=options)
        self.start_all()

    def start_all(self) -> None:
        for name in self.names:
            if name not in self.processes:
                self.start(name)
        self.lead("n1")

    def start(self, name: str, wrapper: Sequence[str] = ()) -> None:
        command = [*wrapper, str(self.program), "start", f"--config=cluster/{name}/graven.toml"]
        with Path(f"{Path(name).name}.log").open("ab") as log:
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, process_group=0)
        assert process.stdout and process.stdout.readline() == b"ready\n", f"{name} did not start"
        self.processes[name] = process

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        os.killpg(process.pid, 9)
        process.communicate()

    def restart(self, name: str, wrapper: Sequence[str] = ()) -> None:
        self.kill(name)
        self.start(name, wrapper)

    def lead(self, name: str) -> None:
        wait_for(f"{name} to lead", lambda: self.run(f"transfer {name}").returncode == 0)

    def add_client(self, name: str, options: str = "") -> None:
        self.must(f"certs client {name} --role=append --dir=cluster {options}")
        self._clients[name] = next(path for path in Path("cluster").rglob("*.toml") if name in str(path))

    def command(self, line: str, client: str = "admin") -> list[str]:
        return [str(self.program), f"--client={self._clients[client]}", "--timeout=30s", *shlex.split(line)]

    def run(self, line: str, data: bytes = b"", client: str = "admin") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(self.command(line, client), input=data, capture_output=True, check=False)

    def must(self, line: str, data: bytes = b"", client: str = "admin") -> bytes:
        done = self.run(line, data, client)
        assert done.returncode == 0, f"graven {line}: {done.stderr.decode()}"
        return done.stdout

    def version(self) -> str:
        return self.must("--version").decode().split()[1]

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.run("status --json").stdout))

    def credentials(self, client: str) -> dict[str, Path]:
        file = self._clients[client]
        values = tomllib.loads(file.read_text())
        return {key: file.parent / values[key] for key in ("ca", "certificate", "key")}

    def tls(self, client: str = "admin") -> ssl.SSLContext:
        files = self.credentials(client)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(files["ca"])
        context.load_cert_chain(files["certificate"], files["key"])
        return context

    def connect(self, node: str, kind: int, tls: ssl.SSLContext) -> ssl.SSLSocket:
        plain = socket.create_connection(("127.0.0.1", port(node, kind)), PATIENCE_S)
        return tls.wrap_socket(plain, server_hostname="127.0.0.1")

    def request(self, node: str, line: str, body: bytes = b"", client: str = "admin") -> Answer:
        """Sends a request such as "GET /readyz" on a new connection. Each line of the body is a record."""
        method, path = line.split()
        connection = HTTPSConnection("127.0.0.1", port(node, HTTP), timeout=PATIENCE_S, context=self.tls(client))
        with contextlib.closing(connection):
            connection.request(method, path, body, {"content-type": "application/x-ndjson"} if body else {})
            response = connection.getresponse()
            return Answer(response.status, response.read())

    def kcat(self, client: str = "admin") -> list[str]:
        need("kcat")
        files = [f"-Xssl.{key}.location={path}" for key, path in self.credentials(client).items()]
        return ["kcat", f"-b127.0.0.1:{port('n1', KAFKA)}", "-m30", "-Xsecurity.protocol=ssl", *files]

    def process_number(self, node: str, field: str) -> int:
        """A number from /proc/PID/status."""
        lines = Path(f"/proc/{self.processes[node].pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))

    def thread(self, node: str, name: str) -> Path | None:
        """The directory in /proc of the node's thread with this name."""
        for task in Path(f"/proc/{self.processes[node].pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (task / "comm").read_text() == f"{name}\n":
                    return task
        return None

    @contextlib.contextmanager
    def slow_disk(self, node: str, seconds: float, syncs: str = "1+") -> Iterator[None]:
        """Delays the syncs of a node's log; `syncs` selects some, in strace's notation."""
        need("strace")
        # A thread names itself when it first runs, which may be after the node is ready.
        thread = wait_for(f"the log's thread of {node}", lambda: self.thread(node, "graven-log"))
        fault = f"--inject=fdatasync:delay_enter={round(seconds * 1e6)}:when={syncs}"

        command = ["strace", "-o/dev/null", f"-p{thread.name}", "--trace=fdatasync", fault]
        with subprocess.Popen(command, stderr=subprocess.PIPE) as tracer:
            try:
                if not tracer.stderr or b"attached" not in tracer.stderr.readline():
                    raise Skipped("strace cannot attach to a node")
                yield
            finally:
                tracer.kill()

    @contextlib.contextmanager
    def cut_off(self, *nodes: str) -> Iterator[None]:
        """Drops the packets that go to the ports for peers of these nodes."""
        # The table of local addresses must come after the new rules.
        shell("ip rule add pref 1 lookup local && ip rule del pref 0")
        rules = [f"pref 0 ipproto udp dport {port(node)} blackhole" for node in nodes]
        shell(" && ".join(f"ip rule add {rule}" for rule in rules))
        yield
        shell(" && ".join(f"ip rule del {rule}" for rule in rules))

    @contextlib.contextmanager
    def load(self, record_bytes: int = 100, pause_s: float = 0.02) -> Iterator[None]:
        """Appends records to the log meanwhile."""
        source = f"while head -c {record_bytes} /dev/zero; do sleep {pause_s}; done"
        line = f"{source} | {shlex.join(self.command(f'append -q --chunk={record_bytes}'))} >/dev/null"
        with subprocess.Popen(line, shell=True, process_group=0) as writer:
            try:
                yield
            finally:
                os.killpg(writer.pid, 9)
