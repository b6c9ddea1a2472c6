"""Slow nodes and waiting callers leave enough for the log, for health checks and for other callers."""

import json
import ssl
import statistics
import time

from nodes import HTTP, MIB, Cluster, wait_for

FOLLOW = "GET /v1/log?from=end&live=sse"


def begin(cluster: Cluster, node: str, line: str, tls: ssl.SSLContext) -> ssl.SSLSocket:
    """Sends a request, and leaves its response unread."""
    connection = cluster.connect(node, HTTP, tls)
    connection.sendall(f"{line} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 0\r\n\r\n".encode())
    return connection


def connections(cluster: Cluster) -> None:
    """One caller cannot take all connections, and all callers cannot take the files of the log."""
    cluster.create(nodes=1)
    cluster.start("n1", ["prlimit", "--nofile=512"])
    cluster.lead("n1")
    cluster.add_client("crowd")
    session = json.loads(cluster.request("n1", "POST /v1/locks/held?ttl=5m").body)["session"]

    # HTTP has 192 of the files, and one caller 144.
    tls = cluster.tls("crowd")
    crowd = [begin(cluster, "n1", FOLLOW, tls) for _ in range(150)]
    for connection in crowd:
        connection.recv(100)
    refusal = cluster.request("n1", "GET /v1/log", client="crowd")
    assert refusal.status == 429 and b"limit of open files" in refusal.body, refusal
    assert cluster.request("n1", "POST /v1/log", b"record").status == 200

    # These name no caller, and are more than the node has files.
    tls = cluster.tls()
    crowd += [cluster.connect("n1", HTTP, tls) for _ in range(350)]
    assert cluster.request("n1", f"PUT /v1/sessions/{session}").status == 200
    assert cluster.request("n1", "POST /v1/log", b"record").status == 200
    assert cluster.request("n1", "GET /v1/log").status == 200
    assert cluster.request("n1", "GET /livez").status == 200
    cluster.must("append --chunk=100K", bytes(4 * MIB))


def unread_responses(cluster: Cluster) -> None:
    """Callers that read nothing hold a bounded amount of memory, and another caller still reads."""
    cluster.launch("limits.queue_bytes=16M", "limits.port_threads=1", nodes=1)
    cluster.add_client("crowd")
    assert cluster.request("n1", "POST /v1/log", (b"x" * MIB + b"\n") * 8).status == 200

    tls = cluster.tls("crowd")
    crowd = [begin(cluster, "n1", "GET /v1/log", tls) for _ in range(50)]
    for connection in crowd:
        connection.recv(100)

    assert cluster.request("n1", "GET /v1/log").body.count(b"\n") == 8
    used_mib = cluster.process_number("n1", "RssAnon") // 1024
    assert used_mib < 250, f"the node takes {used_mib} MiB"


def lagging_node(cluster: Cluster) -> None:
    """A follower that cannot serve reads is not ready until it has caught up."""
    cluster.launch()

    def readiness() -> bytes:
        return cluster.request("n3", "GET /readyz").body

    with cluster.slow_disk("n3", 2):
        cluster.must("append --chunk=100K", bytes(100 * MIB))
        wait_for("n3 to fail its check of reads", lambda: b"reads failed" in readiness())
    wait_for("n3 to be ready", lambda: readiness() == b"ok\n")


def lock_waiters(cluster: Cluster) -> None:
    """A follower refuses waiters before they take all its streams to the leader."""
    cluster.launch()
    cluster.add_client("crowd")
    held = json.loads(cluster.request("n2", "POST /v1/locks/busy?ttl=5m").body)["session"]

    wait = "POST /v1/locks/busy?ttl=5m&wait=5m"
    tls = cluster.tls("crowd")
    crowd = [begin(cluster, "n2", wait, tls) for _ in range(4500)]

    assert b"429" in crowd[-1].recv(100)
    assert cluster.request("n2", f"PUT /v1/sessions/{held}").status == 200
    assert cluster.request("n2", "POST /v1/locks/other").status == 200
    assert cluster.request("n2", "POST /v1/log", b"record").status == 200


def slow_disks(cluster: Cluster) -> None:
    """A leader with a slow disk hands over, unless all disks are slow. Prints the latencies of appends."""
    cluster.launch("raft.election_ms=1000", "wal.segment_bytes=16M")

    def append_ms() -> float:
        began = time.monotonic()
        assert cluster.request("n2", "POST /v1/log", b"record").status == 200
        return (time.monotonic() - began) * 1000

    with cluster.load():
        healthy = statistics.median(append_ms() for _ in range(200))
        with cluster.slow_disk("n1", 0.3):
            began = time.monotonic()
            wait_for("another leader", lambda: cluster.status()["leader"] in ("n2", "n3"))
            took_s = time.monotonic() - began
            beside = statistics.median(append_ms() for _ in range(200))
            print(f"handed over after {took_s:.1f} s; p50 {healthy:.1f} ms before, {beside:.1f} ms after")

            with cluster.slow_disk("n2", 0.3), cluster.slow_disk("n3", 0.3):
                leaders = set()
                for _ in range(40):
                    append_ms()
                    leaders.add(cluster.status()["leader"])
                assert len(leaders) == 1, leaders
