"""Readers on the small side of a partition."""

import contextlib
import time
from http.client import HTTPSConnection

from nodes import HTTP, PATIENCE_S, Cluster, port


def readers_leave_a_minority(cluster: Cluster) -> None:
    """A live read ends although one other member answers, because the missing three may commit."""
    cluster.launch(nodes=5)
    cluster.must("append", b"record\n")

    with contextlib.closing(HTTPSConnection("127.0.0.1", port("n5", HTTP), context=cluster.tls())) as connection:
        connection.request("GET", "/v1/log?live=sse")
        events = connection.getresponse()
        assert any(b'"record"' in line for line in events), "the read did not begin"

        for node in ("n1", "n2", "n3"):
            cluster.kill(node)
        deadline = time.monotonic() + PATIENCE_S
        for _ in events:
            assert time.monotonic() < deadline, "the node keeps its reader with heartbeats"
