"""The programs under measurement: running them, and clusters of `graven dev`."""

import json
import os
import random
import select
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, TypeVar

from figures import Failed, Skipped

# The longest time for one command.
PATIENCE_S = 180
# Nodes are idle if they use less than a tenth of a processor for this long.
IDLE_FOR_S, IDLE_WAIT_MAX_S = 0.3, 4

Command = list[str | Path]
T = TypeVar("T")


@dataclass(frozen=True)
class Bench:
    """The programs and sizes of a run."""

    programs: Path
    scratch: Path
    rounds: int
    is_tiny: bool

    def program(self, name: str) -> Path:
        if not (self.programs / name).exists():
            raise Skipped(f"{name} is not in {self.programs}")
        return self.programs / name

    def size(self, full: int, tiny: int = 1) -> int:
        return tiny if self.is_tiny else full

    def segment_mib(self) -> int:
        return self.size(64)

    def measure(self, arguments: str) -> Any:
        """The JSON of a `graven bench` command that starts its own processes."""
        self.settle()
        return checked(output([self.program("graven"), "bench", *arguments.split(), "--json", "-q"], cwd=self.scratch))

    def settle(self) -> None:
        """Waits for the disk to finish earlier writes and deletions, which would delay the next syncs."""
        if not self.is_tiny:
            output(["sync", "--file-system", self.scratch])

    @contextmanager
    def directory(self) -> Iterator[Path]:
        with tempfile.TemporaryDirectory(dir=self.scratch) as name:
            yield Path(name)

    @contextmanager
    def cluster(self, *settings: str) -> Iterator["Cluster"]:
        self.settle()
        with self.directory() as home, ExitStack() as running:
            cluster = Cluster(self.program("graven"), home, running, self.segment_mib())
            cluster.options += [f"--set={setting}" for setting in settings]
            cluster.restart()
            cluster.wait_until_idle()
            yield cluster


def in_turn(round_number: int, rivals: Sequence[T]) -> list[T]:
    """The order of a round. Each round begins with another rival, because a run can slow down the next one."""
    first = round_number % len(rivals)
    return [*rivals[first:], *rivals[:first]]


def checked(text: str) -> Any:
    """Parses the JSON of `graven bench`. A run in which clients gave up is invalid."""
    figures = json.loads(text)
    if figures.get("errors"):
        raise Failed(f"{figures['errors']} clients ended with an error")
    return figures


@contextmanager
def started(
    command: Command, cwd: Path | None = None, path: str = "", log: IO[str] | None = None
) -> Iterator["subprocess.Popen[str]"]:
    """Runs a program in a process group of its own, and ends the group afterwards."""
    environment = os.environ | {"PATH": path + os.environ["PATH"]} | ({"TMPDIR": str(cwd)} if cwd else {})
    with subprocess.Popen(
        command,
        cwd=cwd,
        env=environment,
        text=True,
        stdin=subprocess.DEVNULL,
        stdout=log or subprocess.PIPE,
        stderr=log or subprocess.PIPE,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(15)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def finish(process: "subprocess.Popen[str]", patience_s: float = PATIENCE_S) -> str:
    printed, errors = process.communicate(timeout=patience_s)
    if process.returncode != 0:
        raise Failed(f"{process.args!r} ended with {process.returncode}: {errors.strip()[-600:]}")
    return printed


def output(command: Command, cwd: Path | None = None, path: str = "", patience_s: float = PATIENCE_S) -> str:
    with started(command, cwd, path) as process:
        return finish(process, patience_s)


class Process:
    """A process that answers each line with one line. It is killed when `running` closes."""

    def __init__(self, command: Command, running: ExitStack, environment: dict[str, str]) -> None:
        pipe = subprocess.PIPE
        self.errors = running.enter_context(tempfile.TemporaryFile("a+"))  # noqa: SIM115
        process = subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=self.errors, text=True, env=os.environ | environment
        )
        self.process = running.enter_context(process)
        running.callback(process.kill)

    def ask(self, line: str) -> str:
        assert self.process.stdin and self.process.stdout
        print(line, file=self.process.stdin, flush=True)
        is_ready = select.select([self.process.stdout], [], [], PATIENCE_S)[0]
        if not is_ready or not (answer := self.process.stdout.readline()):
            self.errors.seek(0)
            raise Failed(f"{self.process.args!r} did not answer {line!r}: {self.errors.read()[-600:]}")
        return answer.strip()

    def cpu_seconds(self) -> float:
        """Of all threads, also those that have ended."""
        # Linux derives the id of a process's clock in this way, as clock_getcpuclockid(3) does.
        return time.clock_gettime(~self.process.pid << 3 | 2)


def free_ports(count: int) -> int:
    """The first of `count` free TCP ports, below those that the kernel gives to clients."""
    for _ in range(100):
        first = random.randrange(21_000, 32_000, 10)
        with suppress(OSError), ExitStack() as sockets:
            for port in range(first, first + count):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return first
    raise Failed("no ports are free")


class Cluster:
    """Three nodes of `graven dev`, with n1 as their leader."""

    def __init__(self, program: Path, home: Path, running: ExitStack, segment_mib: int) -> None:
        self.program, self.home, self.running = program, home, running
        self.base_port = free_ports(30)
        self.http_port, self.broker = self.base_port + 2, f"127.0.0.1:{self.base_port + 3}"
        self.options = ["--base-port", str(self.base_port), "--set", f"wal.segment_bytes={segment_mib}M"]
        self.pids: list[int] = []

    def stop(self) -> None:
        self.running.close()

    def restart(self) -> None:
        self.stop()
        dev = self.running.enter_context(started([self.program, "dev", "-q", *self.options], self.home))
        assert dev.stdout
        if not select.select([dev.stdout], [], [], PATIENCE_S)[0] or not dev.stdout.readline().startswith("ready"):
            raise Failed(f"`graven dev` did not start: {finish(dev, 5)}")
        self.pids = [int((self.home / f"graven-dev/n{node}/graven.pid").read_text()) for node in (1, 2, 3)]
        self.run("transfer n1")

    def command(self, arguments: str) -> Command:
        client = self.home / "graven-dev/client.toml"
        return [self.program, "--client", client, "--timeout", "60s", *arguments.split()]

    def run(self, arguments: str) -> str:
        return output(self.command(arguments), self.home)

    def seconds_of(self, arguments: str) -> float:
        begun = time.monotonic()
        self.run(arguments)
        return time.monotonic() - begun

    def measure(self, arguments: str) -> Any:
        return checked(self.run(f"bench {arguments} --live --json"))

    def wait_until_idle(self) -> None:
        """A node prepares segments after its start and after a load, which must not count for the next phase."""
        deadline, before = time.monotonic() + IDLE_WAIT_MAX_S, -1.0
        while time.monotonic() < deadline:
            used = sum(sum(thread_seconds(pid).values()) for pid in self.pids)
            if used - before < IDLE_FOR_S / 10:
                return
            before = used
            time.sleep(IDLE_FOR_S)


def thread_files(pid: int, file: str) -> dict[tuple[str, str], str]:
    """A file in /proc of each thread, by the thread's name and id."""
    files = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            files[(task / "comm").read_text().strip(), task.name] = (task / file).read_text()
    return files


def thread_seconds(pid: int) -> dict[tuple[str, str], float]:
    return {thread: int(text.split()[0]) / 1e9 for thread, text in thread_files(pid, "schedstat").items()}


def field_of(text: str, name: str) -> int:
    """The number in the line `name: NUMBER` of a file in /proc."""
    return int(dict(line.split(":", 1) for line in text.splitlines())[name].split()[0])


def callers(count: int, connections: int) -> str:
    """The arguments of `graven bench` for callers with one record of 256 bytes in flight each."""
    return f"append --clients {count} --connections {connections} --in-flight 1 --batch 1"
