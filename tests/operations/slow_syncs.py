"""What a cluster does when every sync takes longer than its timeouts."""

import contextlib
from collections.abc import Iterable, Iterator

from nodes import Cluster, wait_for

DEFAULT_ELECTIONS = "raft.election_ms=150"


@contextlib.contextmanager
def slow_disks(cluster: Cluster, nodes: Iterable[str], seconds: float) -> Iterator[None]:
    with contextlib.ExitStack() as tracers:
        for node in nodes:
            tracers.enter_context(cluster.slow_disk(node, seconds))
        yield


def terms(cluster: Cluster) -> set[int]:
    return {node["term"] for node in cluster.status()["nodes"]}


def election_on_slow_disks(cluster: Cluster) -> None:
    """Two nodes elect a leader, although a vote takes several election timeouts."""
    cluster.launch(DEFAULT_ELECTIONS)

    with slow_disks(cluster, ("n2", "n3"), 0.8):
        cluster.kill("n1")
        cluster.must("append", b"record\n")


def leader_among_slow_disks(cluster: Cluster) -> None:
    """The leader stays, also while a new segment and a checkpoint take several syncs in a row."""
    cluster.launch()
    cluster.must("append", b"record\n")
    before = terms(cluster)

    with slow_disks(cluster, cluster.names, 2):
        for _ in range(6):
            cluster.must("append --whole --timeout=90s", bytes(500_000))

    assert terms(cluster) == before


def learner_on_a_slow_disk(cluster: Cluster) -> None:
    """A new node gets its vote under load, although it is never within an election timeout of the log's end."""
    cluster.launch(DEFAULT_ELECTIONS)
    cluster.must("init --dir=cluster --join n4=127.0.0.1:5500")
    cluster.start("n4")

    with cluster.slow_disk("n4", 0.5), cluster.load():
        wait_for("the load", lambda: cluster.must("read"))
        cluster.must("member replace n3 n4 --address=127.0.0.1:5500")
