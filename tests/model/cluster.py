"""Three real nodes, each on a small tmpfs. The process must have its own network and mount namespaces."""

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import s3
from rules import PATIENCE_S, Rule, Violation, require
from s3_proxy import Proxy

NODES = ("n1", "n2", "n3")
# The size of the smallest disk. The others have one and two MiB more.
DISK_BYTES = 29 << 20
# An empty node takes this much, mostly for preallocated segments.
EMPTY_BYTES = 18 << 20
SEGMENT_BYTES = 128 << 10
# The disks and segments of a cluster that never lacks space.
ROOMY_DISK_BYTES = 512 << 20
ROOMY_SEGMENT_BYTES = 2 << 20
HOST = "127.0.0.1"
NATIVE, HTTP, KAFKA = 1, 2, 3
BUCKET_PORT = 9000
RETENTION_BYTES = 6 << 20
# The settings of regular archiving, by seed. With the defaults, a run archives only to free space or on request.
ARCHIVING: tuple[list[str], ...] = ([], ["archive.after=4s"], [], ["archive.log_bytes=512K"], [])


def port_of(node: str, protocol: int = 0) -> int:
    return 5470 + 10 * NODES.index(node) + protocol


class Cluster:
    def __init__(self, program: Path, home: Path, seed: int, has_bucket: bool, is_roomy: bool = False) -> None:
        self.program, self.home = program, home
        self.retention_bytes = RETENTION_BYTES if seed % 4 == 0 and not is_roomy else None
        self.archiving = [] if is_roomy else ARCHIVING[seed % len(ARCHIVING)]
        self.segment_bytes = ROOMY_SEGMENT_BYTES if is_roomy else SEGMENT_BYTES
        self.dir = home / "cluster"
        self.bucket = s3.Server(home, BUCKET_PORT) if has_bucket else None
        self.proxy = Proxy(BUCKET_PORT)
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        # Counts starts and kills. Connections from an earlier epoch may be dead.
        self.epoch = 0
        for number, node in enumerate(NODES, seed):
            size = ROOMY_DISK_BYTES if is_roomy else DISK_BYTES + (number % len(NODES) << 20)
            self.disk(node).mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", self.disk(node)], check=True)

    def close(self) -> None:
        self.kill(*NODES)
        self.proxy.stop()
        if self.bucket:
            self.bucket.stop()
        for node in NODES:
            subprocess.run(["umount", self.disk(node)], check=True)

    def save_data(self) -> None:
        """Copies the nodes' files from their disks, which end with this process."""
        self.kill(*NODES)
        for node in NODES:
            if self.data(node).exists():
                shutil.copytree(self.data(node), self.home / f"{node}.data")

    def create(self, *command: str | Path) -> None:
        """Replaces the cluster by the one that `init` or `restore BACKUP` makes, and starts it."""
        self.kill(*NODES)
        shutil.rmtree(self.dir, ignore_errors=True)
        settings = [f"wal.segment_bytes={self.segment_bytes}", "raft.election_ms=500", "raft.heartbeat_ms=100"]
        # The threads of a server with many processors.
        settings += ["limits.sender_threads=4", "limits.port_threads=3"]
        settings += self.archiving
        if self.retention_bytes:
            settings.append(f"retention.bytes={self.retention_bytes}")
        if self.bucket:
            settings += [*self.bucket.settings(self.proxy.endpoint), "bucket.every=1s", "archive.local_bytes=0"]
        nodes = [f"--node={node}={HOST}:{port_of(node)}" for node in NODES]
        self.offline(*command, "--dir", self.dir, *nodes, *(f"--set={setting}" for setting in settings))
        for node in NODES:
            shutil.rmtree(self.data(node), ignore_errors=True)
            shutil.move(self.dir / node / "data", self.data(node))
            config = self.dir / node / "graven.toml"
            config.write_text(re.sub(r"(?m)^data_dir = .*", f'data_dir = "{self.data(node)}"', config.read_text()))
        self.start_all()

    def offline(self, *arguments: str | Path) -> None:
        """Runs a command that needs no cluster."""
        env = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        env |= self.bucket.env(self.proxy.endpoint) if self.bucket else {}
        command = [self.program, *arguments]
        done = subprocess.run(command, env=env, capture_output=True, timeout=PATIENCE_S, check=False)
        require(done.returncode == 0, Rule.ACCEPTED, f"graven {arguments[0]}: {done.stderr.decode()}")

    def start_all(self) -> None:
        self.start(*NODES)

    def start(self, *nodes: str) -> None:
        for node in sorted(set(nodes) - set(self.running)):
            self.epoch += 1
            # With `setpriv`, the node ends even if this process is killed.
            command = ["setpriv", "--pdeathsig", "KILL", str(self.program), "start", "--config"]
            with (self.home / f"{node}.log").open("ab") as log:
                self.running[node] = subprocess.Popen(
                    [*command, self.dir / node / "graven.toml"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )

    def kill(self, *nodes: str) -> None:
        self.epoch += 1
        victims = [self.running.pop(node) for node in nodes if node in self.running]
        for victim in victims:
            victim.kill()
        for victim in victims:
            victim.wait()

    def require_running(self) -> None:
        for node, process in list(self.running.items()):
            if process.poll() is not None and node in self.running:
                last = (self.home / f"{node}.log").read_text(errors="replace").splitlines()[-3:]
                raise Violation(Rule.LIVE, f"{node} ended with {process.returncode}: {last}")

    def disk(self, node: str) -> Path:
        return self.home / f"disk-{node}"

    def data(self, node: str) -> Path:
        return self.disk(node) / "data"

    def free_bytes(self, node: str) -> int:
        disk = os.statvfs(self.disk(node))
        return disk.f_bavail * disk.f_frsize

    def archive_files(self, node: str) -> list[Path]:
        return sorted(self.data(node).glob("archive-*"))

    @contextlib.contextmanager
    def without_archive(self) -> Iterator[None]:
        """Restarts all nodes without their archive files, and at the end with them."""
        self.kill(*NODES)
        hidden = {file: file.read_bytes() for node in NODES for file in self.archive_files(node)}
        for file in hidden:
            file.unlink()
        self.start_all()
        yield
        self.kill(*NODES)
        for file, content in hidden.items():
            file.write_bytes(content)
        self.start_all()

    def fill_disks(self) -> None:
        """Takes all free space, as another program on the hosts might."""
        for node in NODES:
            with (self.disk(node) / "filler").open("ab", buffering=0) as filler, contextlib.suppress(OSError):
                while True:
                    filler.write(bytes(1 << 16))

    def remove_fillers(self) -> None:
        for node in NODES:
            (self.disk(node) / "filler").unlink(missing_ok=True)
