#!/usr/bin/env python3
"""Fills real disks with each kind of dead bytes alone, and frees nothing by hand. See tests/README.md."""

import argparse
import base64
import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path

# Each load writes this many times the size of a disk.
TURNS = 5
REFUSED_MAX_S = 30
RECORD_BYTES = 100_000
UNSHARE = ("unshare", "--net", "--mount", "--propagation", "private")


class Cluster:
    """Nodes on small disks of slightly different sizes, which already keep one old record."""

    def __init__(self, options: argparse.Namespace, home: Path) -> None:
        self.program = options.program.resolve()
        self.home = home
        self.disk_bytes: int = options.megabytes * 10**6
        # One request has a fiftieth of a disk.
        self.count = max(self.disk_bytes // 50 // RECORD_BYTES, 1)
        self.longest_refusal_s = 0.0
        self.random = random.Random(options.seed)
        self.lines = [
            base64.b64encode(self.random.randbytes(RECORD_BYTES // 4 * 3)) for _ in range(max(self.count, 40))
        ]

    def run(self, *arguments: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        command = [self.program, "--client", self.home / "cluster/client.toml", "--timeout=60s", *arguments]
        return subprocess.run(command, input=data, capture_output=True, check=False)

    def must(self, *arguments: str, data: bytes = b"") -> bytes:
        done = self.run(*arguments, data=data)
        assert done.returncode == 0, f"graven {' '.join(arguments)}: {done.stderr.decode()}"
        return done.stdout

    def persist(self, attempt: Callable[[], bool]) -> None:
        """Repeats a request until it is accepted."""
        refused_since = None
        while not attempt():
            refused_since = refused_since or time.monotonic()
            self.longest_refusal_s = max(self.longest_refusal_s, time.monotonic() - refused_since)
            assert self.longest_refusal_s < REFUSED_MAX_S, f"refused for too long:\n{self.describe()}"
            time.sleep(0.2)

    def describe(self) -> str:
        files = subprocess.run(["ls", "-sh", self.home / "disk0/n0/data"], capture_output=True, check=False).stdout
        return (self.must("space") + self.must("status") + files).decode()

    def batch(self) -> list[bytes]:
        return self.random.sample(self.lines, self.count)

    def append(self, *options: str, lines: list[bytes] | None = None) -> int:
        data = b"\n".join(lines or self.batch())
        self.persist(lambda: self.run("append", *options, data=data).returncode == 0)
        return len(data)

    def put(self, key: str, value: bytes) -> int:
        def attempt() -> bool:
            with contextlib.closing(HTTPConnection("127.0.0.1", 5472, timeout=60)) as connection:
                connection.request("PUT", f"/v1/keys/{key}", value)
                return connection.getresponse().status < 300

        self.persist(attempt)
        return len(value)

    def create_short(self) -> None:
        self.must("stream", "create", "short", f"--keep-bytes={self.disk_bytes // 20}")


# A load yields the bytes that each of its steps has written.
Load = Callable[[Cluster], Iterator[int]]


def retention(cluster: Cluster) -> Iterator[int]:
    """Records that the log's retention trims, beside large checkpoints and a distant scheduled record."""
    cluster.append("--stream=old", "--in=24h", lines=[b"later"])
    for key in range(cluster.count):
        cluster.put(str(key), cluster.lines[key])
    while True:
        yield cluster.append()


def trimmed(cluster: Cluster) -> Iterator[int]:
    cluster.create_short()
    while True:
        yield cluster.append("--stream=short")


def dropped(cluster: Cluster) -> Iterator[int]:
    while True:
        yield cluster.append("--stream=gone")
        cluster.must("stream", "drop", "gone")


def compacted(cluster: Cluster) -> Iterator[int]:
    cluster.must("stream", "create", "table", "--compact")
    while True:
        keys = cluster.random.sample(range(4 * cluster.count), cluster.count)
        lines = [b'{"key":"%d","text":"%s"}' % pair for pair in zip(keys, cluster.batch(), strict=True)]
        yield cluster.append("--topic=table", "--format=json", lines=lines)


def keys(cluster: Cluster) -> Iterator[int]:
    while True:
        yield cluster.put("setting", b"".join(cluster.lines[:5]))


def queue(cluster: Cluster) -> Iterator[int]:
    """The consumer begins only when the disks are filled."""
    cluster.must("stream", "create", "jobs", "--keep=until-read")
    while True:
        yield cluster.append("--stream=jobs")
        while cluster.run("append", "--stream=jobs", data=b"\n".join(cluster.batch())).returncode == 0:
            yield cluster.count * RECORD_BYTES

        end = json.loads(cluster.must("stream", "info", "jobs", "--json"))["next_offset"]
        cluster.must("cursor", "set", "worker", str(end), "--stream=jobs")


def scheduled(cluster: Cluster) -> Iterator[int]:
    cluster.create_short()
    while True:
        yield 2 * cluster.append("--stream=short", "--in=1s")


def staged(cluster: Cluster) -> Iterator[int]:
    cluster.create_short()
    command = ["kcat", "-P", "-b127.0.0.1:5473", "-tshort", "-Xtransactional.id=loader", "-m30"]
    data = b"\n".join(cluster.batch())
    while True:
        # The producer retries by itself, so the whole transaction counts as the refusal.
        began = time.monotonic()
        cluster.persist(lambda: subprocess.run(command, input=data, capture_output=True, check=False).returncode == 0)
        cluster.longest_refusal_s = max(cluster.longest_refusal_s, time.monotonic() - began)
        yield 2 * len(data)


LOADS: dict[str, Load] = {
    load.__name__: load for load in (retention, trimmed, dropped, compacted, keys, queue, scheduled, staged)
}


@contextlib.contextmanager
def started(options: argparse.Namespace, load: Load) -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        cluster = Cluster(options, Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="graven-space-"))))
        settings = ["http.plain=true", "raft.election_ms=2000", f"wal.segment_bytes={options.segment}"]
        settings += [f"retention.bytes={cluster.disk_bytes // 20}"] if load is retention else []
        nodes = [f"--node=n{number}=127.0.0.1:{5470 + 10 * number}" for number in range(options.nodes)]
        cluster.must("init", f"--dir={cluster.home}/cluster", *nodes, *(f"--set={setting}" for setting in settings))

        for number in range(options.nodes):
            disk = cluster.home / f"disk{number}"
            disk.mkdir()
            size = cluster.disk_bytes + cluster.disk_bytes // 50 * number
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", disk], check=True)
            stack.callback(subprocess.check_call, ["umount", str(disk)])
            shutil.move(cluster.home / f"cluster/n{number}", disk)

            command = [
                "setpriv",
                "--pdeathsig=KILL",
                cluster.program,
                "start",
                f"--config={disk}/n{number}/graven.toml",
            ]
            node = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            stack.callback(node.kill)

        # This record keeps the log from simply being trimmed.
        cluster.append("--stream=old", lines=[b"old"])
        yield cluster


def fill(options: argparse.Namespace, name: str) -> None:
    began = time.monotonic()
    with started(options, LOADS[name]) as cluster:
        written = 0
        for size in LOADS[name](cluster):
            written += size
            if written >= TURNS * cluster.disk_bytes:
                break

        assert cluster.longest_refusal_s < REFUSED_MAX_S
        assert all(node["reachable"] for node in json.loads(cluster.must("status", "--json"))["nodes"])
        assert name == "retention" or cluster.must("read", "--stream=old") == b"old\n"
        took_s = time.monotonic() - began
        print(f"{name}: {written // 10**6} MB in {took_s:.0f} s, refused for at most {cluster.longest_refusal_s:.1f} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the graven program")
    parser.add_argument("loads", nargs="*", default=list(LOADS), help=f"some of: {', '.join(LOADS)}")
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the smallest disk")
    parser.add_argument("--segment", default="64M", help="wal.segment_bytes")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--in-namespaces", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    if not options.in_namespaces:
        if not shutil.which("kcat") or subprocess.run([*UNSHARE, "true"], check=False).returncode:
            print("SKIPPED: filling disks needs root, namespaces and kcat")
            return int(os.environ.get("GRAVEN_NO_SKIP") == "1")
        os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, "-Bu", *sys.argv, "--in-namespaces"])

    print(f"seed {options.seed}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for name in options.loads:
        fill(options, name)
    return 0


if __name__ == "__main__":
    sys.exit(main())
