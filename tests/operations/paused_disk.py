"""What callers can do while a sync of one node's disk does not return."""

import contextlib
import json
import ssl
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPSConnection

from nodes import HTTP, KAFKA, MIB, Cluster, port, wait_for

# Longer than the scenario. The pause ends when the tracer does.
PAUSE_S = 600
# The time within which the manual promises a revocation.
REVOCATION_S = 1
KEYED = b"".join(b'{"key":"k%d","text":"v"}\n' % number for number in range(40))
TO_TOPIC = "POST /v1/log?topic=orders&format=json"
SLOW_SYNC_S = 1
# Kafka's requests in version 0. The header has the API, the version, a correlation id and an empty client id.
SASL_HANDSHAKE = struct.pack(">hhihh5s", 17, 0, 1, 0, 5, b"PLAIN")
API_VERSIONS = struct.pack(">hhih", 18, 0, 2, 0)


def anonymous_tls(cluster: Cluster) -> ssl.SSLContext:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(cluster.credentials("admin")["ca"])
    return tls


def append_with_token(cluster: Cluster, token: str, node: str = "n1") -> int:
    tls = anonymous_tls(cluster)
    with contextlib.closing(HTTPSConnection("127.0.0.1", port(node, HTTP), context=tls)) as connection:
        connection.request("POST", "/v1/log", b"record", {"authorization": f"Bearer {token}"})
        return connection.getresponse().status


def append_by_every_way(cluster: Cluster) -> None:
    for target in ("", "--stream events", "--topic orders"):
        cluster.must(f"append {target}", b"record\n")

    for line in ("POST /v1/log", "POST /v1/log?stream=events", TO_TOPIC):
        answer = cluster.request("n1", line, KEYED)
        assert answer.status == 200, f"{line}: {answer}"

    produce = [*cluster.kcat(), "-P", "-torders", "-Xenable.idempotence=true", "-Xmessage.timeout.ms=9000"]
    subprocess.run(produce, input=b"record\n", check=True)


def paused_leader(cluster: Cluster) -> None:
    """Appends and revocations go on. Reads, and appends to a topic that has just grown, wait."""
    cluster.launch("raft.disk_stall_ms=30000")
    cluster.must("stream create events")
    cluster.must("stream create orders --partitions 2")
    token = cluster.must("certs token writer --role append").decode().strip()
    cluster.must("stream info orders")

    with cluster.slow_disk("n1", PAUSE_S):
        # A change of another stream must not delay the appends either.
        cluster.must("stream create other")
        append_by_every_way(cluster)

        assert append_with_token(cluster, token) == 200
        cluster.must("certs token revoke writer")
        wait_for("the revocation", lambda: append_with_token(cluster, token) == 401, seconds=5)

        cluster.must("stream set orders --partitions 3")
        answer = cluster.request("n1", TO_TOPIC, KEYED)
        assert answer.status == 503, f"the leader used the old partitions, or its disk did not pause: {answer}"

    assert len(json.loads(cluster.request("n1", TO_TOPIC, KEYED).body)["partitions"]) == 3


def outdated_answers(cluster: Cluster) -> None:
    """A node that has not synced a change does not answer as if that change had not happened."""
    cluster.launch("raft.disk_stall_ms=30000")
    cluster.must("stream create retyped --type application/json")
    cluster.must("stream create orders --partitions 2")
    token = cluster.must("certs token writer --role append").decode().strip()

    with cluster.slow_disk("n2", PAUSE_S):
        assert append_with_token(cluster, token, "n2") == 200
        # This fills the follower's window, so the revocation does not reach it.
        cluster.must("append --chunk=500K", bytes(6 * MIB))
        cluster.must("certs token revoke writer")
        time.sleep(REVOCATION_S)
        assert append_with_token(cluster, token, "n2") == 503

    with cluster.slow_disk("n1", PAUSE_S), ThreadPoolExecutor() as pool:
        assert cluster.request("n3", "DELETE /v1/stream/retyped").status == 204
        cluster.must("stream create retyped")
        cluster.must("stream set orders --partitions 3")

        creation = pool.submit(cluster.request, "n1", "PUT /v1/stream/new")
        text = pool.submit(cluster.request, "n1", "POST /v1/log?stream=retyped", b"not JSON")
        metadata = subprocess.check_output([*cluster.kcat(), "-L", "-torders"])

        assert b"with 3 partitions" in metadata or b"leader -1" in metadata, metadata
        assert b'"unknown"' in creation.result().body, creation.result()
        assert text.result().status == 503, text.result()


def revoked_kafka_connection(cluster: Cluster) -> None:
    """A follower that cannot learn of a revocation serves no request of a connection that was open before."""
    cluster.launch("raft.disk_stall_ms=30000")
    token = cluster.must("certs token writer --role append").decode().strip()

    with cluster.connect("n2", KAFKA, anonymous_tls(cluster)) as connection:

        def exchange(request: bytes) -> bytes:
            with contextlib.suppress(OSError):
                connection.sendall(len(request).to_bytes(4) + request)
                return connection.recv(1 << 16)
            return b""

        exchange(SASL_HANDSHAKE)
        exchange(f"\0any\0{token}".encode())
        assert exchange(API_VERSIONS)

        with cluster.slow_disk("n2", PAUSE_S):
            cluster.must("append --chunk=500K", bytes(6 * MIB))
            cluster.must("certs token revoke writer")
            time.sleep(REVOCATION_S)
            assert not exchange(API_VERSIONS)


def fenced_first_appends(cluster: Cluster) -> None:
    """A lock ends while a slow disk delays the creation of streams. Only stored appends leave their streams."""
    cluster.launch("raft.disk_stall_ms=30000", nodes=1)
    hold = cluster.command("lock job --ttl 60s -- sh -c 'echo $GRAVEN_FENCE; cat'")

    def append(way: str, fence: int) -> bool:
        if way == "http":
            return cluster.request("n1", f"POST /v1/log?stream={way}&lock={fence}", b"record").status == 200
        return cluster.run(f"append --{way} {way} --lock {fence}", b"record").returncode == 0

    # The command opens a session before it creates the stream, which takes one sync.
    for way, syncs_before in (("http", 0), ("stream", 1), ("topic", 1)):
        with subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout
            fence = int(holder.stdout.readline())
            with cluster.slow_disk("n1", SLOW_SYNC_S), ThreadPoolExecutor() as pool:
                is_stored = pool.submit(append, way, fence)
                time.sleep((syncs_before + 0.6) * SLOW_SYNC_S)
                holder.communicate()

        assert is_stored.result() == (cluster.run(f"stream info {way}").returncode == 0), way


def skip_of_unsynced_record(cluster: Cluster) -> None:
    """`cursor skip` knows an acknowledged record that the leader has not synced yet."""
    cluster.launch("raft.disk_stall_ms=30000")
    cluster.must("stream create jobs")
    assert cluster.request("n1", "POST /v1/work/mail?stream=jobs").status < 300
    assert cluster.request("n1", "GET /v1/streams").status == 200

    with ThreadPoolExecutor() as pool, cluster.slow_disk("n1", PAUSE_S):
        cluster.must("append --stream jobs", b"record\n")
        skip = pool.submit(cluster.must, "cursor skip mail 0 --stream jobs")
        time.sleep(SLOW_SYNC_S)
    skip.result()
