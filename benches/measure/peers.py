"""Finds or installs NATS, Raft libraries, ultima_cluster, Aeron, Kafka and its client, and runs Kafka's brokers."""

import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench import PATIENCE_S, Bench, Command, free_ports, output, started
from figures import Failed, Skipped

HERE = Path(__file__).resolve().parent
NATS_MODULE = "github.com/nats-io/nats-server/v2@v2.15.1"
AERON_VERSION = "1.47.4"
CLIENT_PACKAGE = "confluent-kafka==2.16.2"
# Enough for a download from a slow mirror, or a build on one core.
INSTALL_S = 1800
BROKER = """process.roles=broker,controller
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
default.replication.factor={count}
min.insync.replicas={majority}
offsets.topic.replication.factor={count}
transaction.state.log.replication.factor={count}
transaction.state.log.min.isr={majority}
transaction.state.log.num.partitions=3
node.id={node}
controller.quorum.voters={voters}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{port}
log.dirs={data}
"""


@dataclass(frozen=True)
class Peers:
    """Programs that the user has named, and the directory into which the others are installed."""

    home: Path
    nats: Path | None = None
    nats_load: Path | None = None
    kafka_jars: Path | None = None
    kafka_python: Path | None = None

    def install(self, name: str, *commands: Command) -> Path:
        """Runs the commands once, in a new directory."""
        directory = self.home / name
        if not (directory / "installed").exists():
            print(f"installing {name}", file=sys.stderr)
            directory.mkdir(parents=True, exist_ok=True)
            try:
                for command in commands:
                    output(command, directory, patience_s=INSTALL_S)
            except (Failed, OSError, subprocess.TimeoutExpired) as error:
                raise Skipped(f"{name} cannot be installed: {error}") from None
            (directory / "installed").touch()
        return directory

    def nats_server(self) -> Path:
        """Not from the PATH: Debian's version has no `sync_interval`."""
        build: Command = ["env", f"GOBIN={self.home / 'nats'}", "go", "install", NATS_MODULE]
        return self.nats or self.install("nats", build) / "nats-server"

    def nats_readers(self) -> Path:
        build: Command = ["go", "build", "-C", HERE / "nats-readers", "-o", self.home / "nats-readers", "."]
        return self.nats_load or self.install("nats-readers", build) / "nats-readers"

    def raft_libraries(self) -> Path:
        build: Command = ["go", "build", "-C", HERE / "raft-libraries", "-o", self.home / "raft-libraries/node", "."]
        return self.install("raft-libraries", build) / "node"

    def ultima(self) -> Path:
        build: Command = ["cargo", "build", "-q", "--release", "--locked", "--target-dir", ".", "--manifest-path"]
        return self.install("ultima", [*build, HERE / "ultima/Cargo.toml"]) / "release/ultima"

    def naps(self) -> Path:
        build: Command = ["cc", "-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-o", "naps.so", HERE / "ultima/naps.c"]
        return self.install("naps", build) / "naps.so"

    def aeron(self) -> str:
        """The class path of Aeron and of our program for it."""
        copy: Command = ["mvn", "-q", "-B", "dependency:copy", f"-Dartifact=io.aeron:aeron-all:{AERON_VERSION}"]
        jar = f"aeron-all-{AERON_VERSION}.jar"
        build: Command = ["javac", "-Xlint:all", "-Werror", "-cp", jar, "-d", ".", *(HERE / "aeron").glob("*.java")]
        directory = self.install("aeron", [*copy, "-DoutputDirectory=."], build)
        return f"{directory / jar}:{directory}"

    def jars(self) -> Path:
        if not shutil.which("java"):
            raise Skipped("java is not installed")
        copy: Command = ["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=jars"]
        return self.kafka_jars or self.install("kafka", ["cp", HERE / "pom.xml", "."], copy) / "jars"

    def client(self) -> Command:
        """The command that runs `kafka_client.py`."""
        commands: list[Command] = [[sys.executable, "-m", "venv", "."], ["bin/pip", "install", "-q", CLIENT_PACKAGE]]
        return [self.kafka_python or self.install("client", *commands) / "bin/python", HERE / "kafka_client.py"]

    @contextmanager
    def kafka(self, bench: Bench, count: int) -> Iterator[tuple[str, Path]]:
        """Runs brokers that do not sync, as by default. Yields the address and the data of the first."""
        java: Command = ["java", "-Xmx1g", "-Dorg.slf4j.simpleLogger.defaultLogLevel=info", "-cp", self.jars() / "*"]
        port = free_ports(2 * count)
        voters = ",".join(f"{node}@127.0.0.1:{port + count + node}" for node in range(count))
        with bench.directory() as home, ExitStack() as running:
            brokers = []
            for node in range(count):
                ports = {"port": port + node, "controller": port + count + node, "voters": voters}
                config = home / f"{node}.properties"
                config.write_text(
                    BROKER.format(count=count, majority=count // 2 + 1, node=node, data=home / str(node), **ports)
                )
                formatting: Command = ["kafka.tools.StorageTool", "format", "-t", "4L6g3nShT-eMCtK--X86sw", "-c"]
                output([*java, "-XX:TieredStopAtLevel=1", *formatting, config])
            for node in range(count):
                log = running.enter_context((home / f"{node}.log").open("w"))
                brokers.append(
                    running.enter_context(started([*java, "kafka.Kafka", f"{node}.properties"], home, log=log))
                )
                # After SIGTERM, the last brokers would wait for a quorum.
                running.callback(brokers[-1].kill)
            deadline = time.monotonic() + PATIENCE_S
            for node, broker in enumerate(brokers):
                while "Kafka Server started" not in (text := (home / f"{node}.log").read_text()):
                    if broker.poll() is not None or time.monotonic() > deadline:
                        raise Failed(f"Kafka did not start: {text[-600:]}")
                    time.sleep(0.2)
            yield f"127.0.0.1:{port}", home / "0"
