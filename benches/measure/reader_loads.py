"""Drives `graven-readers` and `nats-readers`, and starts clusters for them.

`benches/src/bin/graven-readers.rs` describes the arguments and the output of both programs.
"""

import os
import select
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from bench import PATIENCE_S, Bench, output
from figures import Failed, Skipped
from idle_readers import allow_open_files
from peers import HERE, Peers

sys.path.append(str(HERE.parents[1] / "tests/links"))

from hosts import Host, Word, missing_prerequisite
from spread import wait_for

# Enough for 1,000 clients with several sockets each.
OPEN_FILES = 8192
GRAVEN_PORTS = {"n1": 5470, "n2": 5480, "n3": 5490}
# The port for clients and the port for routes of each server.
NATS_PORTS = {4221: 6221, 4222: 6222, 4223: 6223}
NATS_TLS = "tls { cert_file: cert.pem, key_file: key.pem, ca_file: cert.pem, verify: true }"
NATS_CONFIG = """server_name: '{port}'
listen: 127.0.0.1:{port}
{tls}
jetstream {{ store_dir: n{port}, sync_interval: always }}
cluster {{ name: c, listen: 127.0.0.1:{route}, routes: [{routes}], {tls} }}
"""
CREATE_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=n"
    " -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"
)


class Report(NamedTuple):
    p50_ms: float
    p99_ms: float
    seconds: float


@dataclass(frozen=True)
class Job:
    """A running writer, or a running crowd of readers."""

    process: "subprocess.Popen[str]"

    def begin(self) -> None:
        print(file=self.process.stdin, flush=True)

    def report(self, planned_s: float = 0) -> Report:
        """Waits for the last record. The job keeps its connections afterwards."""
        return Report(*map(float, self.next_line(planned_s + PATIENCE_S).split()))

    def next_line(self, timeout_s: float) -> str:
        assert self.process.stdout
        if not select.select([self.process.stdout], [], [], timeout_s)[0]:
            raise Failed(f"{self.process.args!r} has printed nothing for {timeout_s} s")

        line: str = self.process.stdout.readline()
        if not line:
            raise Failed(f"{self.process.args!r} ended with {self.process.wait()}")
        return line


@dataclass(frozen=True)
class Clients:
    """A load program, its host, and the directory with its credentials."""

    program: Path
    host: Host
    home: Path

    @contextmanager
    def job(self, arguments: str) -> Iterator[Job]:
        """Runs the program, and yields once it has connected."""
        process = self.host.start(
            self.program,
            *arguments.split(),
            cwd=self.home,
            env=os.environ | {"GRAVEN_CLIENT": "client.toml"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            job = Job(process)
            job.next_line(PATIENCE_S)
            yield job
        finally:
            process.kill()


class Servers(NamedTuple):
    """A running cluster. In graven's, the first process is the initial leader."""

    pids: list[int]
    clients: Clients


@contextmanager
def loopback_host(bench: Bench) -> Iterator[tuple[Host, Path]]:
    """A network namespace with an MTU of 1,500, and a directory on the measured disk."""
    if reason := missing_prerequisite("openssl"):
        raise Skipped(reason)
    allow_open_files(OPEN_FILES)
    bench.settle()

    with bench.directory() as home, ExitStack() as processes:
        host = Host("127.0.0.1", processes)
        host.run("ip", "link", "set", "lo", "mtu", "1500")
        yield host, home


@contextmanager
def graven_servers(bench: Bench, *settings: str, launcher: Sequence[Word] = ()) -> Iterator[Servers]:
    """Three nodes. `launcher` has the words before each node's command."""
    graven = bench.program("graven")
    nodes = [f"--node={name}=127.0.0.1:{port}" for name, port in GRAVEN_PORTS.items()]
    # A new node prepares small segments sooner.
    options = [f"--set={setting}" for setting in ("wal.segment_bytes=16M", *settings)]

    with loopback_host(bench) as (host, home):
        host.run(graven, "init", "--dir", home, *nodes, *options)

        def start(arguments: str, *before: Word) -> "subprocess.Popen[str]":
            command = [*before, graven, *arguments.split()]
            return host.start(*command, cwd=home, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT)

        pids = [start(f"start --config {name}/graven.toml", *launcher).pid for name in GRAVEN_PORTS]
        wait_for("n1 to lead", lambda: start("--client client.toml transfer n1").wait() == 0, pause_s=0.1)
        yield Servers(pids, Clients(bench.program("graven-readers"), host, home))


@contextmanager
def nats_servers(bench: Bench, peers: Peers) -> Iterator[Servers]:
    """Yields at once, because `nats-readers` waits for a leader."""
    routes = ", ".join(f"nats://127.0.0.1:{route}" for route in NATS_PORTS.values())

    with loopback_host(bench) as (host, home):
        output([*CREATE_CERTIFICATE.split()], home)

        pids = []
        for port, route in NATS_PORTS.items():
            config = home / f"{port}.conf"
            config.write_text(NATS_CONFIG.format(port=port, route=route, routes=routes, tls=NATS_TLS))
            pids.append(host.start(peers.nats_server(), "-c", config, cwd=home, stderr=subprocess.DEVNULL).pid)
        yield Servers(pids, Clients(peers.nats_readers(), host, home))
