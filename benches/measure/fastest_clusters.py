"""Clusters of graven, ultima_cluster and Aeron Cluster behind one interface, for the section `fastest`."""

import base64
import json
import os
import struct
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench import PATIENCE_S, Bench, Command, Process, free_ports, output
from figures import Failed
from peers import Peers

# Where a load comes from: the leader's process, or a fourth one.
INSIDE, NETWORK = "inside", "network"
# The microseconds for which a peer's idle threads sleep, to which Linux adds about 50.
IDLE_MODES = {"yielding": 0, "napping": 50}
JAVA_OPTIONS = [
    "-Xms256m",
    "-Xmx256m",
    "-XX:+UseSerialGC",
    "-XX:-UsePerfData",
    "-Dagrona.disable.bounds.checks=true",
    "-Daeron.driver.timeout=60000",
    *(
        f"--add-opens=java.base/{package}=ALL-UNNAMED"
        for package in ("jdk.internal.misc", "sun.nio.ch", "java.util.zip")
    ),
]


@dataclass(frozen=True)
class Variant:
    """One way to load a cluster. `mode` is one of graven's calls, or one of a peer's `IDLE_MODES`."""

    place: str
    system: str
    mode: str


@dataclass(frozen=True)
class Load:
    in_flight: int
    size: int


@dataclass(frozen=True)
class Result:
    rate: float
    p50_us: float
    p99_us: float
    # The processor time of all processes for one record.
    cpu_us: float


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"waited in vain for {what}")
        time.sleep(0.1)


class Cluster(ABC):
    """Three nodes on loopback. They are the first three of `processes`."""

    variants: tuple[Variant, ...]

    def __init__(self, bench: Bench, peers: Peers, home: Path, running: ExitStack) -> None:
        self.bench = bench
        self.peers = peers
        self.home = home
        self.running = running
        self.port = free_ports(40)
        self.processes: list[Process] = []

    @classmethod
    @contextmanager
    def started(cls, bench: Bench, peers: Peers) -> Iterator["Cluster"]:
        bench.settle()
        with bench.directory() as home, ExitStack() as running:
            cluster = cls(bench, peers, home, running)
            cluster.start()
            # Lets the nodes create their first files.
            cluster.select(cls.variants[0])
            cluster.run(cls.variants[0], Load(64, 64), bench.size(2000, 100))
            yield cluster

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def select(self, variant: Variant) -> None:
        """Prepares the processes for the loads of `variant`."""

    @abstractmethod
    def run(self, variant: Variant, load: Load, milliseconds: int) -> Result: ...

    def spawn(self, command: Command, **environment: str) -> Process:
        self.processes.append(Process(command, self.running, environment))
        return self.processes[-1]

    def nodes(self) -> list[Process]:
        """The nodes, with the leader first."""
        wait_until(lambda: any(node.ask("leads") == "true" for node in self.processes[:3]), "a leader")
        return sorted(self.processes[:3], key=lambda node: node.ask("leads") != "true")

    def timed(self, process: Process, command: str) -> Result:
        before = self.cpu_seconds()
        found = json.loads(process.ask(command))
        cpu_us = 1e6 * (self.cpu_seconds() - before) / found["records"]
        return Result(found["rate"], found["p50_us"], found["p99_us"], cpu_us)

    def cpu_seconds(self) -> float:
        return sum(process.cpu_seconds() for process in self.processes)


class Graven(Cluster):
    """The first variant has a task for each record, and the second has one task that keeps the window."""

    source: Process
    settings: tuple[str, ...] = ()

    def wrapper(self) -> Command:
        """The command that precedes each node's."""
        return []

    def init(self) -> Path:
        addresses = [f"--node=n{node}=127.0.0.1:{self.port + 10 * (node - 1)}" for node in (1, 2, 3)]
        settings = [f"--set={it}" for it in (f"wal.segment_bytes={self.bench.segment_mib()}M", *self.settings)]
        output([self.bench.program("graven"), "init", "--dir", self.home / "nodes", *settings, *addresses])
        return self.home / "nodes"

    def run(self, variant: Variant, load: Load, milliseconds: int) -> Result:
        return self.timed(self.source, f"timed {variant.mode} {load.in_flight} {load.size} {milliseconds}")


class Embedded(Graven):
    variants = (Variant(INSIDE, "graven", "submit"), Variant(INSIDE, "graven", "submit_window"))

    def start(self) -> None:
        nodes = self.init()
        for node in (1, 2, 3):
            self.spawn([*self.wrapper(), self.bench.program("embedded"), "graven", nodes, str(node), str(self.port)])

    def select(self, variant: Variant) -> None:
        self.source = self.nodes()[0]


class Daemons(Graven):
    variants = (Variant(NETWORK, "graven", "append"), Variant(NETWORK, "graven", "appender"))

    def start(self) -> None:
        nodes = self.init()
        for node in (1, 2, 3):
            config = nodes / f"n{node}/graven.toml"
            self.spawn([*self.wrapper(), self.bench.program("graven"), "start", "-q", "--config", config])
        wait_until(lambda: self.status().returncode == 0, "a leader")

    def status(self) -> "subprocess.CompletedProcess[bytes]":
        client = self.home / "nodes/client.toml"
        command: Command = [self.bench.program("graven"), "--client", client, "status", "--json"]
        return subprocess.run(command, capture_output=True, check=False)

    def nodes(self) -> list[Process]:
        leader = self.processes[int(json.loads(self.status().stdout)["leader"].removeprefix("n")) - 1]
        return sorted(self.processes[:3], key=lambda node: node is not leader)

    def select(self, variant: Variant) -> None:
        if len(self.processes) == 3:
            self.source = self.spawn([self.bench.program("embedded"), "client", self.home / "nodes"])


class Peer(Cluster):
    """A peer's load comes from its leader's process, or from its fourth one."""

    source: Process

    def run(self, variant: Variant, load: Load, milliseconds: int) -> Result:
        return self.timed(self.source, f"load {load.in_flight} {load.size} {milliseconds}")


class Ultima(Peer):
    variants = tuple(Variant(INSIDE, "ultima", mode) for mode in IDLE_MODES)
    role = "node"
    durability = "consistent"
    # The size of its datagrams once it has probed the path.
    DATAGRAM_BYTES = 8960

    def start(self) -> None:
        self.nap_file = self.running.enter_context((self.home / "nap").open("wb", buffering=0))
        self.set_nap(1000)
        for node in range(3):
            self.spawn_program(self.role, str(self.home), str(node), str(self.port))

        self.source = self.nodes()[0]
        wait_until(lambda: int(self.source.ask("datagram")) == self.DATAGRAM_BYTES, "large datagrams")

    def spawn_program(self, *arguments: str) -> Process:
        return self.spawn(
            [self.peers.ultima(), *arguments],
            LD_PRELOAD=str(self.peers.naps()),
            NAP_FILE=str(self.home / "nap"),
            UC2_JOURNAL_DURABILITY=self.durability,
            UC2_APPLY_IDLE="yield",
        )

    def set_nap(self, microseconds: int) -> None:
        os.pwrite(self.nap_file.fileno(), struct.pack("I", microseconds), 0)

    def select(self, variant: Variant) -> None:
        self.set_nap(IDLE_MODES[variant.mode])


class ServedUltima(Ultima):
    variants = tuple(Variant(NETWORK, "ultima", mode) for mode in IDLE_MODES)
    role = "served"

    def start(self) -> None:
        (self.home / "allowlist").write_text("".join(f"{node} {self.create_key(node)}\n" for node in range(3)))
        super().start()

        gateway_port = self.port + 9
        self.source.ask(f"gateway {gateway_port}")
        self.source = self.spawn_program("client", str(gateway_port))

    def create_key(self, node: int) -> str:
        """Returns the public key."""
        file = self.home / f"key{node}"
        file.touch(0o600)
        file.write_bytes(os.urandom(32))
        return base64.b64encode(bytes(json.loads(output([self.peers.ultima(), "key", file])))).decode()


class Aeron(Peer):
    # The client's process starts after the loads from inside, so that it takes no time from them.
    variants = tuple(Variant(place, "aeron", mode) for place in (INSIDE, NETWORK) for mode in IDLE_MODES)
    sync_level = 1

    def start(self) -> None:
        self.memory = self.running.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        nodes = [self.spawn_java(number) for number in range(3)]
        wait_until(lambda: all(node.ask("settled") == "true" for node in nodes), "the election")

        self.source = self.nodes()[0]
        self.train_compiler(self.bench.size(2000, 100))

    def spawn_java(self, number: int) -> Process:
        java = ["java", *JAVA_OPTIONS, f"-Dsync.level={self.sync_level}", "-cp", self.peers.aeron()]
        return self.spawn([*java, "Main", str(number), str(self.port), self.home, self.memory])

    def train_compiler(self, milliseconds: int) -> None:
        """Lets the JIT compiler see each load and idle mode. Naps leave it a core."""
        for mode, in_flight in (("yielding", 1024), ("napping", 1), ("napping", 1024), ("napping", 64)):
            self.set_mode(mode)
            self.source.ask(f"load {in_flight} 32 {milliseconds}")

    def set_mode(self, mode: str) -> None:
        for process in self.processes:
            process.ask(f"nap {IDLE_MODES[mode]}")

    def select(self, variant: Variant) -> None:
        if variant.place == NETWORK and len(self.processes) == 3:
            self.source = self.spawn_java(3)
            self.train_compiler(self.bench.size(1000, 100))
        self.set_mode(variant.mode)
