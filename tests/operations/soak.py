"""An hour of steady work, in which connections, streams, groups and locks come and go. Nothing may pile up."""

import contextlib
import json
import os
import statistics
import subprocess
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPSConnection
from pathlib import Path

from reserves import begin

from nodes import HTTP, KAFKA, PATIENCE_S, Cluster, port

DURATION_S = int(os.environ.get("GRAVEN_SOAK_SECONDS", "3600"))
GROWTH_MAX = 0.1
TURN_S = 2
HISTORY_MAX = 10_000
WORKERS = 20


def fill_histories(cluster: Cluster) -> None:
    """Fills the tables that keep the latest sessions, audit events and changes, which would take the turns hours."""

    def fill(worker: int) -> None:
        connection = HTTPSConnection("127.0.0.1", port("n1", HTTP), timeout=PATIENCE_S, context=cluster.tls())
        stream = f"/v1/stream/fill{worker}"
        key = f"/v1/keys/fill{worker}"
        requests = [("POST", "/v1/append-sessions"), ("PUT", stream), ("DELETE", stream), ("PUT", key), ("DELETE", key)]

        for method, path in requests * (HISTORY_MAX // WORKERS):
            connection.request(method, path)
            response = connection.getresponse()
            body = response.read()
            assert response.status < 300, f"{method} {path}: {body!r}"

    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(fill, range(WORKERS)))


def turn(cluster: Cluster, number: int) -> None:
    """Creates one of everything under a new name, uses it, and removes or abandons it."""
    node = cluster.names[number % len(cluster.names)]
    name = f"turn{number}"

    def request(line: str, body: bytes = b"") -> bytes:
        answer = cluster.request(node, line, body)
        assert answer.status < 300, f"{line}: {answer}"
        return answer.body

    cluster.must("append --chunk=1K", os.urandom(200_000))
    request(f"POST /v1/log?stream={name}", b"one\ntwo\n")
    follower = begin(cluster, node, f"GET /v1/log?stream={name}&live=sse", cluster.tls())
    request(f"POST /v1/work/queue?stream={name}")
    cluster.must(f"read --stream={name} --node={node}")

    # Every second session is left to expire, with its lock and its key.
    session = json.loads(request(f"POST /v1/locks/{name}?ttl=30s"))["session"]
    request(f"PUT /v1/keys/{name}?session={session}", b"value")
    if number % 2:
        request(f"DELETE /v1/sessions/{session}")

    cluster.connect(node, KAFKA, cluster.tls()).close()
    if number % 3 == 0:
        kcat = [*cluster.kcat(), "-q"]
        subprocess.run([*kcat, "-P", f"-t{name}", "-Xenable.idempotence=true"], input=b"three", check=True, timeout=90)
        group = [*kcat, "-G", name, "-c3", "-Xauto.offset.reset=earliest", name]
        subprocess.run(group, stdout=subprocess.DEVNULL, check=True, timeout=90)

    follower.close()
    request(f"DELETE /v1/stream/{name}")


def usage(cluster: Cluster, node: str) -> dict[str, int]:
    disk_bytes = 0
    for file in Path(f"cluster/{node}/data").iterdir():
        with contextlib.suppress(FileNotFoundError):
            disk_bytes += file.stat().st_size

    return {
        "memory in KiB": cluster.process_number(node, "RssAnon"),
        "open files": len(list(Path(f"/proc/{cluster.processes[node].pid}/fd").iterdir())),
        "threads": cluster.process_number(node, "Threads"),
        "disk in KiB": disk_bytes // 1024,
    }


def soak(cluster: Cluster) -> None:
    cluster.launch("retention.bytes=32M", "kafka.group_initial_delay=0s", "raft.disk_stall_ms=30000")
    fill_histories(cluster)
    middle: defaultdict[str, list[int]] = defaultdict(list)
    end: defaultdict[str, list[int]] = defaultdict(list)

    began = time.monotonic()
    turns = 0
    while (done := (time.monotonic() - began) / DURATION_S) < 1:
        turn(cluster, turns)
        turns += 1

        # Means over a tenth of the run even out segments and the allocator's caches.
        if 0.4 <= done < 0.5 or done >= 0.9:
            for node in cluster.names:
                for what, amount in usage(cluster, node).items():
                    (middle if done < 0.5 else end)[f"{node}, {what}"].append(amount)
        time.sleep(max(began + turns * TURN_S - time.monotonic(), 0))

    print(f"{turns} turns in {DURATION_S} s")
    grown = []
    for what in middle:
        before = statistics.mean(middle[what])
        after = statistics.mean(end[what])
        print(f"{what}: {before:.0f} after half of the time, {after:.0f} at the end ({after / before - 1:+.1%})")
        if after >= before * (1 + GROWTH_MAX):
            grown.append(what)
    assert not grown, f"these have grown: {grown}"
