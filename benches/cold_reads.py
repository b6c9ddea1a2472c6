#!/usr/bin/env python3
"""Measures three nodes whose history is in a bucket: disks, reads of old records, and a new node.

The bucket is a MinIO on loopback (see tests/README.md), behind a proxy that delays each request.
The records are random text, which compresses by only a quarter.
"""

import argparse
import base64
import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/model"))
import s3

MB = 1_000_000
RECORD_BYTES = 1000
NODES = ("n1", "n2", "n3")
# Appends that outrun the uploads are refused until those catch up.
MAX_REFUSAL_S = 30


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", type=Path, help="the graven program")
    parser.add_argument("--megabytes", type=int, default=10_000, help="the size of all records")
    parser.add_argument("--append-rate", type=float, default=40, help="MB/s while they are appended")
    parser.add_argument("--streams", type=int, default=4)
    parser.add_argument("--local-bytes", default="128M")
    parser.add_argument("--log-bytes", default="128M")
    parser.add_argument("--segment-bytes", default="32M")
    parser.add_argument("--disk-megabytes", type=int, help="gives each node a loop device of this size; needs root")
    parser.add_argument("--delay-ms", type=float, default=50)
    parser.add_argument("--seconds", type=int, default=10, help="the length of each measurement of appends")
    parser.add_argument("--base-port", type=int, default=25470, help="the first of 50 ports")
    parser.add_argument("--dir", type=Path, help="where the temporary directory is made")
    return parser.parse_args()


def relay(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Copies one direction of a connection, and waits before the first line of each request."""
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 20):
            if delay_s and re.match(rb"(GET|PUT|DELETE|HEAD) /", data):
                time.sleep(delay_s)
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def start_proxy(port: int, delay_s: float) -> str:
    listener = socket.create_server(("127.0.0.1", 0))

    def serve(client: socket.socket) -> None:
        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=relay, args=(client, server, delay_s), daemon=True).start()
            relay(server, client, 0)

    def accept() -> None:
        while True:
            threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.2)


class Bench:
    def __init__(self, options: argparse.Namespace, home: Path, stack: contextlib.ExitStack) -> None:
        self.options, self.dir, self.stack = options, home / "cluster", stack
        self.server = s3.Server(home, options.base_port + 49)
        stack.callback(self.server.stop)
        self.proxy = start_proxy(self.server.port, options.delay_ms / 1000)
        sizes = {"archive.local_bytes": options.local_bytes, "archive.log_bytes": options.log_bytes}
        settings = [*self.server.settings(self.proxy), f"wal.segment_bytes={options.segment_bytes}"]
        self.settings = [f"--set={it}" for it in settings + [f"{key}={size}" for key, size in sizes.items()]]
        self.init(*(f"--node={node}={self.address(node)}" for node in NODES))
        for node in NODES:
            self.start(node)

    def address(self, node: str) -> str:
        return f"127.0.0.1:{self.options.base_port + 10 * (int(node[1:]) - 1)}"

    def init(self, *arguments: str) -> None:
        command = [self.options.program, "init", "-q", "--dir", self.dir, *arguments, *self.settings]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    def mount_disk(self, node: str) -> None:
        image, data = self.dir / node / "disk", self.dir / node / "data"
        with image.open("wb") as file:
            file.truncate(self.options.disk_megabytes * MB)
        subprocess.run(["mkfs.ext4", "-q", "-m0", "-d", data, image], check=True)
        subprocess.run(["mount", "-o", "loop", image, data], check=True)
        self.stack.callback(lambda: subprocess.run(["umount", data], check=True))
        (data / "lost+found").rmdir()

    def start(self, node: str) -> None:
        if self.options.disk_megabytes:
            self.mount_disk(node)
        command = [self.options.program, "start", "--config", self.dir / node / "graven.toml"]
        with (self.dir / node / "stderr").open("wb") as log:
            process = self.stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log))
        self.stack.callback(process.kill)
        assert process.stdout and process.stdout.readline() == b"ready\n", f"{node} did not start"

    def command(self, *arguments: str) -> list[str]:
        return [str(self.options.program), "-q", f"--client={self.dir}/client.toml", "--timeout=60s", *arguments]

    def run(self, *arguments: str) -> bytes:
        return subprocess.run(self.command(*arguments), check=True, stdout=subprocess.PIPE).stdout

    def timed(self, *arguments: str) -> float:
        began = time.monotonic()
        self.run(*arguments)
        return time.monotonic() - began

    def disk_bytes(self, node: str, pattern: str = "*") -> int:
        total = 0
        for file in (self.dir / node / "data").rglob(pattern):
            with contextlib.suppress(FileNotFoundError):
                total += file.stat().st_blocks * 512
        return total

    def append(self, stream: str, lines: list[bytes]) -> float:
        """Stores each line once, and returns for how many seconds the cluster refused some as `disk_full`."""
        command = self.command("append", "--json", f"--stream={stream}", "--batch=200")
        began = time.monotonic()
        refused_s = 0.0

        while (done := subprocess.run(command, input=b"".join(lines), capture_output=True, check=False)).returncode:
            error = json.loads(done.stderr.splitlines()[-1])["error"]
            if (error["code"], error["outcome"]) != ("disk_full", "refused") or refused_s > MAX_REFUSAL_S:
                sys.exit(f"an append failed after {refused_s:.0f} s of refusals: {error['message']}")
            if acknowledged := error["details"]["acknowledged"]:
                lines = lines[acknowledged["records"] :]

            time.sleep(0.2)
            refused_s = time.monotonic() - began
        return refused_s

    def fill(self) -> None:
        lines = [base64.b64encode(os.urandom(RECORD_BYTES * 3 // 4)) + b"\n" for _ in range(8 * MB // RECORD_BYTES)]
        chunk_mb = max(1, min(8, self.options.megabytes // self.options.streams))
        chunk, peak, began = lines[: chunk_mb * MB // RECORD_BYTES], 0, time.monotonic()
        longest_refusal_s = 0.0
        for number in range(self.options.megabytes // chunk_mb):
            time.sleep(max(0, began + number * chunk_mb / self.options.append_rate - time.monotonic()))
            longest_refusal_s = max(longest_refusal_s, self.append(f"s{number % self.options.streams}", chunk))
            peak = max(peak, *map(self.disk_bytes, NODES))
        self.run("archive", "now")
        wait_for("the uploads", lambda: json.loads(self.run("bucket", "status", "--json"))["waiting_bytes"] == 0)
        wait_for("a node to drop files", lambda: all(self.disk_bytes(node, "*.index") for node in NODES))
        print(f"records: {self.options.megabytes} MB; most disk space of a node: {peak / MB:.0f} MB")
        print(f"longest refusal of appends: {longest_refusal_s:.1f} s")

    def reads(self) -> None:
        recent = self.timed("read", "--stream=s0", "--from=end", "--node=n1")
        first = [self.timed("read", "--stream=s0", "--count=1", f"--node={node}") * 1000 for node in NODES]
        print(f"first old record: {sorted(first)[1]:.0f} ms, of which the command itself takes {recent * 1000:.0f}")
        for what, node, selection in (("one stream", "n2", ["--stream=s0"]), ("the whole log", "n3", [])):
            began = time.monotonic()
            count = int(self.run("read", *selection, "--format=none", f"--node={node}").split()[0])
            print(f"reading {what}: {count * RECORD_BYTES / MB / (time.monotonic() - began):.1f} MB/s")
        listing = s3.curl(f"{self.proxy}/{s3.BUCKET}?list-type=2").stdout.decode()
        keys = re.findall(r"<Key>([^<]*/archive/[^<]*)</Key>", listing)[:8]
        began = time.monotonic()
        sizes = [s3.curl(f"{self.proxy}/{s3.BUCKET}/{key}", "-o", os.devnull, "-w%{size_download}") for key in keys]
        print(f"plain download: {sum(int(it.stdout) for it in sizes) / MB / (time.monotonic() - began):.1f} MB/s")

    @contextlib.contextmanager
    def reading_history(self) -> Iterator[None]:
        done = threading.Event()

        def read(node: str) -> None:
            while not done.is_set():
                command = self.command("read", "--prefix=s", "--format=none", f"--node={node}")
                with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
                    while process.poll() is None and not done.wait(0.05):
                        pass
                    process.kill()

        reader = threading.Thread(target=read, args=(NODES[0],))
        reader.start()
        try:
            yield
        finally:
            done.set()
            reader.join()

    def appends(self) -> None:
        def measure() -> Any:
            seconds = f"--seconds={self.options.seconds}"
            return json.loads(self.run("bench", "append", "--live", "--json", "--rate=500", "--batch=1", seconds))

        os.sync()
        alone, beside = [], []
        for _ in range(3):
            alone.append(measure()["p99_us"])
            with self.reading_history():
                beside.append(measure()["p99_us"])
        print(f"p99 of appends: {sorted(alone)[1]} us, beside a reader {sorted(beside)[1]} us (of {alone}, {beside})")

    def new_node(self) -> None:
        def indexes(node: str) -> set[str]:
            return {file.name.removesuffix(".index") for file in (self.dir / node / "data").glob("archive-*")}

        self.init(f"--join=n4={self.address('n4')}")
        self.start("n4")
        began = time.monotonic()
        self.run("member", "add", "n4", f"--address={self.address('n4')}")
        wait_for("the new node's archive", lambda: indexes("n4") >= indexes("n1"))
        copied = self.disk_bytes("n4", "archive-*") / MB
        share = f"{copied / self.options.megabytes:.1%} of the records"
        print(f"a new node: {copied:.0f} MB of archive, {share}, in {time.monotonic() - began:.0f} s")


def main() -> None:
    options = parse_options()
    if not s3.program() or not shutil.which("curl"):
        sys.exit("MinIO or curl is not installed; see tests/README.md")
    with tempfile.TemporaryDirectory(prefix="graven-cold-", dir=options.dir) as home, contextlib.ExitStack() as stack:
        bench = Bench(options, Path(home), stack)
        for part in (bench.fill, bench.reads, bench.appends, bench.new_node):
            part()
            sys.stdout.flush()


if __name__ == "__main__":
    main()
