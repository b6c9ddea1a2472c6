"""A node under a limit of 512 MiB meets the full number of callers on all ports, with the largest records."""

import contextlib
import json
import multiprocessing
import os
import re
import signal
import ssl
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from nodes import HTTP, KAFKA, MIB, Cluster, Skipped, shell

LIMIT_BYTES = 512 * MIB
PHASE_S = 15
MANUAL = Path(__file__).resolve().parents[2] / "docs/install/deployment.md"
RECORD = b"\xfe" * MIB


def documented(pattern: str) -> list[str]:
    """Takes settings from the manual, so that the test runs what users are told."""
    section = MANUAL.read_text().split("### A small machine")[1].split("\n#")[0]
    return re.findall(pattern, section)


@contextlib.contextmanager
def memory_limit(cluster: Cluster, node: str) -> Iterator[None]:
    """Runs a node in a new control group below this process's own."""
    groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = f"memory{groups['memory']}" if "memory" in groups else groups[""]
    group = Path(f"/sys/fs/cgroup/{own}/{Path.cwd().name}")

    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            (group / ("memory.limit_in_bytes" if "memory" in groups else "memory.max")).write_text(str(LIMIT_BYTES))
        except OSError as error:
            raise Skipped(f"cannot limit memory: {error}") from error

        cluster.start(node, ["sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "sh"])
        stack.callback(cluster.kill, node)
        yield


def http1(line: str, body: bytes = b"") -> bytes:
    kind = "content-type: application/x-ndjson\r\n" if body else ""
    return f"{line} HTTP/1.1\r\nhost: 127.0.0.1\r\n{kind}content-length: {len(body)}\r\n\r\n".encode() + body


def http2_reads(path: bytes) -> bytes:
    """The preface of a connection, and as many requests as it may have open."""

    def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
        return len(body).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + body

    # GET, https, the path and the authority, by their places in HPACK's static table.
    headers = b"\x82\x87\x04" + bytes([len(path)]) + path + b"\x01\x09127.0.0.1"
    requests = b"".join(frame(1, 5, 2 * number + 1, headers) for number in range(128))
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"") + requests


def kafka(api: int, version: int, body: bytes) -> bytes:
    return struct.pack(">ihhih", 10 + len(body), api, version, 1, 0) + body


def kafka_fetches(topic: bytes) -> bytes:
    head = struct.pack(">iiiibih", -1, 100, 1, 100 * MIB, 0, 1, len(topic)) + topic
    return b"".join(kafka(1, 4, head + struct.pack(">iiqi", 1, 0, offset, 100 * MIB)) for offset in range(30))


@dataclass
class Manner:
    """How fast callers send and read, in bytes for each tenth of a second."""

    sends: int = MIB
    reads: int = 0
    # The number of bytes at the end of each request that are never sent.
    withholds: int = 0


class Crowd:
    """Callers under one name, who stay until their process ends, or until the node disconnects them."""

    def __init__(self, cluster: Cluster, node: str, manner: Manner) -> None:
        self._cluster = cluster
        self._node = node
        self._manner = manner

    @contextlib.contextmanager
    def present(self, gather: Callable[["Crowd"], None]) -> Iterator[Callable[[], bool]]:
        """Runs the crowd in a process. Yields a function that tells whether all callers have started."""
        forking = multiprocessing.get_context("fork")
        gathered = forking.Event()

        def run() -> None:
            os.setpgrp()
            # Real callers have their own hosts, so these get only the processor time that is left.
            os.nice(19)
            gather(self)
            gathered.set()
            signal.pause()

        process = forking.Process(target=run, daemon=True)
        process.start()
        yield lambda: gathered.is_set() or not process.is_alive()

        assert process.pid and process.is_alive(), "the crowd has failed"
        os.killpg(process.pid, signal.SIGKILL)
        process.join()

    def add_sockets(self, count: int, kind: int, request: bytes) -> None:
        tls = self._cluster.tls("crowd")
        data = memoryview(request)[: len(request) - self._manner.withholds]
        for _ in range(count):
            threading.Thread(target=self._call, args=(kind, tls, data)).start()

    def add_commands(self, count: int, command: list[str], data: bytes = b"") -> None:
        pipe = subprocess.PIPE
        for _ in range(count):
            process = subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL)
            assert process.stdin and process.stdout
            arguments = (memoryview(data), process.stdin.write, process.stdout.read)
            threading.Thread(target=self._exchange, args=arguments).start()

    def _call(self, kind: int, tls: ssl.SSLContext, data: memoryview) -> None:
        with contextlib.suppress(OSError), self._cluster.connect(self._node, kind, tls) as connection:
            self._exchange(data, connection.send, connection.recv)

    def _exchange(self, data: memoryview, send: Callable[[memoryview], int], read: Callable[[int], bytes]) -> None:
        while True:
            time.sleep(0.1)
            try:
                if data:
                    data = data[send(data[: self._manner.sends]) :]
                elif self._manner.reads and not read(self._manner.reads):
                    return
            except OSError:
                return


class Trial:
    def __init__(self, cluster: Cluster, node: str, settings: dict[str, str]) -> None:
        self.cluster = cluster
        self.node = node
        self.connections = int(settings["limits.connections"])
        self.http_connections = int(settings["http.connections"])

    def readers(self, crowd: Crowd) -> None:
        for path in ("/v1/log?stream=large", "/v1/log?stream=large&live=sse", "/v1/stream/large", "/v1/keys"):
            crowd.add_sockets(self.http_connections // 4, HTTP, http1(f"GET {path}"))
        crowd.add_sockets(self.connections, KAFKA, kafka_fetches(b"large"))
        crowd.add_commands(self.connections, self.cluster.command(f"read --stream=large --node={self.node}", "crowd"))

    def http2_readers(self, crowd: Crowd) -> None:
        crowd.add_sockets(self.http_connections, HTTP, http2_reads(b"/v1/log?stream=large"))

    def workers(self, crowd: Crowd) -> None:
        for queue in range(self.http_connections // 16):
            crowd.add_sockets(16, HTTP, http1(f"POST /v1/work/q{queue}?stream=large&lease=5m"))

    def senders(self, crowd: Crowd) -> None:
        lines = (RECORD + b"\n") * 15
        crowd.add_sockets(self.http_connections, HTTP, http1("POST /v1/log?stream=sink", lines))
        crowd.add_commands(self.connections, self.cluster.command("append --stream=sink", "crowd"), lines)

        # These requests are as long as Kafka allows, and have no valid batch.
        crowd.add_sockets(self.connections // 2, KAFKA, kafka(0, 3, bytes(99 * MIB)))
        producer = [*self.cluster.kcat("crowd"), "-P", "-tsink", "-Xmessage.max.bytes=2000000"]
        crowd.add_commands(self.connections // 2, producer, lines)

    def endure(self, name: str, gather: Callable[[Crowd], None], manner: Manner) -> None:
        """Renews a lock, appends and checks readiness while a crowd is there."""
        cluster = self.cluster
        session = json.loads(cluster.request(self.node, "POST /v1/locks/http?wait=1m").body)["session"]
        peak_mib = 0
        slowest_s = 0.0

        with Crowd(cluster, self.node, manner).present(gather) as has_gathered:
            deadline = time.monotonic() + PHASE_S
            while time.monotonic() < deadline or not has_gathered():
                began = time.monotonic()
                if not has_gathered():
                    deadline = began + PHASE_S

                cluster.must("append --stream=own", b"x")
                for line in ("GET /readyz", "POST /v1/log?stream=own", f"PUT /v1/sessions/{session}"):
                    answer = cluster.request(self.node, line, b"x" if line.startswith("POST") else b"")
                    assert answer.status == 200, f"{name}: {line}: {answer}"

                slowest_s = max(slowest_s, time.monotonic() - began)
                peak_mib = max(peak_mib, cluster.process_number(self.node, "RssAnon") // 1024)
                time.sleep(0.5)

        cluster.request(self.node, f"DELETE /v1/sessions/{session}")
        print(f"{name}: up to {peak_mib} MiB; a renewal, a probe and two appends took up to {slowest_s:.1f} s")


def endure_all(cluster: Cluster, node: str) -> None:
    settings = documented(r"--set (\S+)")
    for line in documented(r"(sysctl -w .*)"):
        shell(f"{line} >/dev/null")
    cluster.create(*settings)
    cluster.add_client("crowd")

    with memory_limit(cluster, node):
        cluster.start_all()
        cluster.must("stream create sink --keep-bytes=16M")
        # The first entry is as large as an entry can be.
        for count in (15, *[1] * 15):
            assert cluster.request(node, "POST /v1/log?stream=large", (RECORD + b"\n") * count).status == 200
        for key in range(4):
            assert cluster.request(node, f"PUT /v1/keys/{key}", os.urandom(MIB)).status == 200
        holder = subprocess.Popen(cluster.command("lock -q native -- sleep 1h"))

        trial = Trial(cluster, node, dict(setting.split("=") for setting in settings))
        trial.endure("stalled readers", trial.readers, Manner())
        trial.endure("slow readers", trial.readers, Manner(reads=16 << 10))
        trial.endure("stalled readers over HTTP/2", trial.http2_readers, Manner())
        trial.endure("stalled workers", trial.workers, Manner())
        cluster.must("archive now")
        trial.endure("stalled readers of the archive", trial.readers, Manner())
        trial.endure("stalled senders", trial.senders, Manner(withholds=1))
        trial.endure("slow senders", trial.senders, Manner(sends=16 << 10))
        trial.endure("fast senders", trial.senders, Manner(reads=1024))

        assert holder.poll() is None, "the native client has lost its lock"


def crowded_leader(cluster: Cluster) -> None:
    endure_all(cluster, "n1")


def crowded_follower(cluster: Cluster) -> None:
    endure_all(cluster, "n2")
