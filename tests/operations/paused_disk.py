"""What callers can do while a sync of the leader's disk does not return."""

import contextlib
import json
import ssl
import subprocess
from http.client import HTTPSConnection

from nodes import HTTP, Cluster, port, wait_for

# Longer than the scenario. The pause ends when the tracer does.
PAUSE_S = 600
KEYED = b"".join(b'{"key":"k%d","text":"v"}\n' % number for number in range(40))
TO_TOPIC = "POST /v1/log?topic=orders&format=json"


def append_with_token(cluster: Cluster, token: str) -> int:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(cluster.credentials("admin")["ca"])
    with contextlib.closing(HTTPSConnection("127.0.0.1", port("n1", HTTP), context=tls)) as connection:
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
