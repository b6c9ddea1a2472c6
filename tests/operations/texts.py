"""Text that enters or leaves the program: tokens, labels of metrics, and input without an end."""

import shlex
import subprocess

from paused_disk import anonymous_tls

from nodes import KAFKA, Cluster, port, wait_for
from ports import wire


def token_with_line_end(cluster: Cluster) -> None:
    """The content of a token's file is a valid password for Kafka."""
    cluster.launch(nodes=1)
    token = cluster.must("certs token shop --role append").strip()

    for ending, is_valid in ((b"\n", True), (b"\r\n", True), (b"\nx", False)):
        connection = wire.Connection(f"127.0.0.1:{port('n1', KAFKA)}", anonymous_tls(cluster))
        connection.call("SaslHandshake", mechanism="PLAIN")
        login = connection.call("SaslAuthenticate", data=b"\0any\0" + token + ending)
        assert (login["error"] == 0) == is_valid, (ending, login)


def labels_are_escaped_once(cluster: Cluster) -> None:
    cluster.launch(nodes=1)
    name = shlex.quote(r'App\Order"s')
    cluster.must(f"append --stream {name}", b"record\n")
    cluster.must(f"cursor set report 0 --stream {name}")

    def samples() -> list[bytes]:
        return [line for line in cluster.request("n1", "GET /metrics").body.splitlines() if b"Order" in line]

    for sample in wait_for("the cursor's metrics", samples):
        assert rb'"App\\Order\"s"' in sample, sample


def endless_input(cluster: Cluster) -> None:
    """Commands refuse such input before it fills the memory."""
    failures = []
    for line in ("verify -", "verify /dev/stdin", "start --config /dev/stdin"):
        # The source fails if its reader leaves early.
        script = f"head -c 64M /dev/zero | {shlex.quote(str(cluster.program))} {line}; echo ${{PIPESTATUS[@]}}"
        source, command = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout.split()
        if b"0" in (source, command):
            failures.append(line)
    assert not failures, f"these commands read all input: {failures}"


def batch_is_a_maximum(cluster: Cluster) -> None:
    """The help does not promise that all records of `--batch` go into one call."""
    assert "--batch <N> At most" in " ".join(cluster.must("append --help").decode().split())
