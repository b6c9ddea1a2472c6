"""File systems that refuse writes into preallocated space. No node may end, or lose a record."""

import contextlib
import json
import os
import random
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from nodes import MIB, Cluster, Skipped, need, shell, wait_for

BALLAST = Path("cluster/n1/ballast")
BLOCK_BYTES = 4096


def shared_blocks(cluster: Cluster) -> None:
    def copy_and_fill() -> None:
        # A running node may delete a file during the copy.
        shell("cd cluster/n1 && rm -rf copy && cp -a --reflink=always data copy 2>/dev/null; true")
        fill()

    need("mkfs.xfs")
    Trial(cluster, "mkfs.xfs -q -m reflink=1 image && mount -o loop image cluster/n1", copy_and_fill).run()


def used_up_quota(cluster: Cluster) -> None:
    need("mkfs.btrfs")
    mount = (
        "mkfs.btrfs -q image && mount -o loop image cluster/n1 && chattr +C cluster/n1 && btrfs quota enable cluster/n1"
        " && btrfs quota rescan -w cluster/n1 && btrfs qgroup limit 150M cluster/n1"
    )
    Trial(cluster, mount, fill).run()


def fill(ballast: Path = BALLAST) -> None:
    """Takes all free space. A sync returns the space that the file system has reserved for pending writes."""
    with contextlib.suppress(OSError), ballast.open("ab", buffering=0) as file:
        for step in (16 * MIB, MIB, BLOCK_BYTES, BLOCK_BYTES):
            with contextlib.suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), ballast.stat().st_size, step)
            shell(f"sync -f {ballast}")

        while True:
            file.write(bytes(BLOCK_BYTES))


class Trial:
    """Takes the space of n1 at random moments, and uses and restarts the node meanwhile."""

    def __init__(self, cluster: Cluster, mount: str, take_space: Callable[[], None]) -> None:
        seed = int(os.environ.get("GRAVEN_SEED") or random.getrandbits(32))
        print(f"GRAVEN_SEED={seed}")
        self.random = random.Random(seed)
        self.cluster = cluster
        self.take_space = take_space
        self.acknowledged: set[bytes] = set()

        sync = self.random.choice(["fdatasync", "dsync", "direct"])
        cluster.create(f"wal.sync={sync}", "raft.election_ms=1000", nodes=self.random.choice([1, 3]))
        shell("truncate -s 512M image && mv cluster/n1 made && mkdir cluster/n1")
        if subprocess.run(mount, shell=True, stdout=subprocess.DEVNULL, check=False).returncode:
            raise Skipped("the file system cannot be mounted")
        shell("cp -a made/. cluster/n1")
        cluster.start_all()

    def run(self) -> None:
        for _ in range(10 if os.environ.get("GRAVEN_LONG") == "1" else 2):
            wait_for("an append", self.append)
            with self.cluster.load(record_bytes=20_000):
                time.sleep(self.random.random())
                self.take_space()

            steps: list[Callable[[], object]] = [self.append, self.append, self.archive, self.restart, fill]
            for step in self.random.sample(steps, 4):
                step()
                self.check_runs()

            BALLAST.unlink()
            wait_for("n1 to be healthy", self.is_healthy)
            wait_for("an append", self.append)
            wait_for("the records at n1", self.has_all_records)

    def briefly(self, line: str, data: bytes = b"") -> bool:
        command = [word.replace("--timeout=30s", "--timeout=2s") for word in self.cluster.command(line)]
        try:
            return subprocess.run(command, input=data, capture_output=True, timeout=4, check=False).returncode == 0
        except subprocess.TimeoutExpired:
            return False

    def append(self) -> bool:
        record = self.random.randbytes(self.random.choice([20, 300_000])).hex().encode()
        is_acknowledged = self.briefly("append --stream=kept", record + b"\n")
        if is_acknowledged:
            self.acknowledged.add(record)
        return is_acknowledged

    def archive(self) -> None:
        self.briefly("archive now")

    def restart(self) -> None:
        """The node starts, unless it must first cut off an unfinished write. Then it waits for space."""
        self.cluster.kill("n1")
        log = Path("n1.log")
        with log.open("wb") as file:
            command = [str(self.cluster.program), "start", "--config=cluster/n1/graven.toml"]
            self.cluster.processes["n1"] = subprocess.Popen(command, stdout=file, stderr=file, process_group=0)

        def has_settled() -> bool:
            self.check_runs()
            return any(words in log.read_text() for words in ("ready in", "keeps trying"))

        wait_for("n1 to start or wait", has_settled)

    def check_runs(self) -> None:
        assert self.cluster.processes["n1"].poll() is None, "n1 has ended"

    def is_healthy(self) -> bool:
        self.check_runs()
        nodes = json.loads(self.cluster.run("status --json").stdout or "{}").get("nodes", [])
        return any(node["name"] == "n1" and node.get("state") == "ok" for node in nodes)

    def has_all_records(self) -> bool:
        return self.acknowledged <= set(self.cluster.run("read --stream=kept --node=n1").stdout.splitlines())
