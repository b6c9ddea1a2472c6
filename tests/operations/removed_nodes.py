"""Removed nodes that run again, and a client whose file still names them."""

import json
import re
import shutil

from nodes import Cluster, wait_for


def removed_nodes_are_no_voters(cluster: Cluster) -> None:
    cluster.launch("raft.election_ms=1000", nodes=5)
    shutil.copy("cluster/client.toml", "outdated.toml")
    for name in "n4", "n5":
        cluster.kill(name)
    for name in "n4", "n5":
        cluster.must(f"member remove {name}")
    cluster.must("append", b"after the removals\n")
    shutil.copy("outdated.toml", "cluster/client.toml")

    # n4 still lists five members. n5 stays down, and must not count as a dead voter.
    cluster.start("n4")
    for name in "n2", "n3":
        cluster.kill(name)
    wait_for("the loss of the leader", lambda: cluster.status()["leader"] is None)

    table = cluster.run("status").stdout.decode()
    assert re.findall(r"(?m)^(\S+) +\S+ +ok ", table) == ["n1"], table
    findings = json.loads(cluster.run("doctor --json").stdout)["findings"]
    [finding] = [finding for finding in findings if finding["code"] == "no_leader"]
    assert "1 of 3 nodes answer" in finding["what"] and "Majority lost" in finding["do"], finding
