"""What a cluster must do on long, slow, lossy and changing paths."""

import json
import subprocess
import sys
import time
from pathlib import Path

from spread import Cluster, wait_for

LINE = "x" * 999 + "\n"
LARGEST = LINE * 16_700
ALLOW_LARGEST = "--set=limits.max_record_bytes=16M"


def operations(cluster: Cluster, round_trip_ms: int, nodes: int) -> None:
    """With all hosts this far apart and one node down, a leader lasts and every operation finishes."""
    if round_trip_ms >= 600:
        # As docs/install/regions.md advises for this distance.
        cluster.timeout = "30s"

    cluster.create(nodes, ALLOW_LARGEST)
    cluster.create_newcomer("new")
    cluster.network.link(cluster.network.hosts, round_trip_ms=round_trip_ms, megabits=100)
    cluster.start(*cluster.hosts)

    dead = cluster.leader()
    cluster.kill(dead)
    leader = cluster.leader()
    follower = next(name for name in cluster.running if name not in (leader, "new"))
    term = cluster.term()

    use_command_line(cluster, follower)
    use_http_and_kafka(cluster, follower)
    assert cluster.term() <= term + 1, f"the term rose from {term} to {cluster.term()}"

    load = "bench append --live --clients 1 --in-flight 128 --batch 1 --rate 20 --seconds 600"
    appender = cluster.client.start(*cluster.command(load), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    cluster.run(f"member replace {dead} new --address {cluster.address('new')}")
    cluster.run("transfer new")
    assert cluster.run("read --node new --stream orders --linearizable") == "one\n"
    assert appender.poll() is None, "the appends have failed meanwhile"


def use_command_line(cluster: Cluster, follower: str) -> None:
    assert cluster.run("append --whole", LARGEST) == "0..0\n"
    assert cluster.run("append", LINE) == "1..1\n"
    assert cluster.run(f"read --node {follower} --linearizable --from -1") == LINE

    cluster.run("append --stream orders", "one\n")
    assert cluster.run("read --stream orders") == "one\n"
    cluster.run("key put colour red")
    assert cluster.run("key get colour").strip() == "red"
    # Long enough for a renewal.
    cluster.run("lock job --wait 0s -- sleep 5")

    cluster.run("snapshot put state --offset 2", LINE * 1000)
    assert cluster.run("snapshot get state") == LINE * 1000
    # A new node then needs a checkpoint.
    cluster.run("trim --before 2")


def use_http_and_kafka(cluster: Cluster, follower: str) -> None:
    answer = cluster.curl(follower, "/v1/log?stream=web", "-d", "hello")
    assert json.loads(answer).get("first") == 0, answer
    assert "hello" in cluster.curl(follower, "/v1/log?stream=web")

    nodes = json.loads(cluster.curl(follower, "/v1/status"))["nodes"]
    assert sum(not node["reachable"] for node in nodes) == 1, nodes

    cluster.kcat(follower, "-P -t events", "first\n")
    assert cluster.kcat(follower, "-G readers -Xauto.offset.reset=earliest -c1 events") == "first\n"


def zones(cluster: Cluster) -> None:
    """The leader moves into its zone, and a Kafka consumer reads in its own."""
    cluster.create(3, "--zone=n1=home", "--zone=n2=away", "--zone=n3=away", '--set=raft.leader_zones=["home"]')
    cluster.network.link(cluster.hosts.values(), round_trip_ms=100)
    cluster.start("n2", "n3")
    cluster.leader()

    cluster.start("n1")
    wait_for("n1 to lead", lambda: cluster.leader() == "n1", pause_s=1)
    wait_for("the round trip of n2", lambda: (cluster.status()["n2"]["round_trip_ms"] or 0) >= 90)
    wait_for("doctor's warning", lambda: "away has 2 of 3" in cluster.findings().get("zone_majority", ""))

    def reads_in_its_zone() -> bool:
        before = cluster.hosts["n1"].sent_bytes()
        assert cluster.kcat("n1", "-C -t events -o beginning -e -Xclient.rack=away") == LINE * 2000
        return cluster.hosts["n1"].sent_bytes() - before < 500_000

    cluster.run("append --stream events", LINE * 2000)
    wait_for("a consumer that spares the leader", reads_in_its_zone)

    cluster.create_newcomer("n4")
    cluster.start("n4")
    cluster.run(f"member replace n3 n4 --address {cluster.address('n4')} --zone third")
    cluster.kill("n4")
    cluster.start("n4")
    wait_for("n4 to remember its zone", lambda: cluster.status()["n4"]["peer_zones"])
    assert "zone_majority" not in cluster.findings()

    wait_for("n1 to learn that zone", lambda: "n4=third" in (cluster.status()["n1"]["peer_zones"] or ""))
    cluster.kill("n4")
    wait_for("the zone of a dead node", lambda: cluster.status()["n4"]["zone"] == "third")


def slow_links(cluster: Cluster, round_trip_ms: int) -> None:
    """An append that needs half a minute on the links is committed, and the wait is reported meanwhile."""
    cluster.create(3, ALLOW_LARGEST)
    cluster.network.link(cluster.hosts.values(), round_trip_ms=round_trip_ms, megabits=4)
    cluster.start(*cluster.hosts)
    cluster.lead("n1")

    (cluster.home / "large").write_text(LARGEST)
    cluster.timeout = "3m"
    append = cluster.command("append --whole")
    appender = cluster.client.start(*append, cluster.home / "large", stdout=subprocess.DEVNULL)

    finding = wait_for("doctor's error", lambda: cluster.findings().get("cannot_commit"), pause_s=1)
    leader = cluster.leader()
    follower = next(name for name in cluster.hosts if name != leader)
    assert follower in finding and "slow" in finding, finding
    assert "committed nothing" in cluster.curl(leader, "/readyz")
    assert f'graven_commit_stalled_seconds{{To="{follower}",cause=' in cluster.curl(leader, "/metrics")

    assert appender.wait() == 0
    wait_for("the error to end", lambda: "cannot_commit" not in cluster.findings())


def too_distant(cluster: Cluster) -> None:
    """`doctor` tells a follower beyond the supported round trip from one at that limit."""
    cluster.create(3)
    cluster.network.link(cluster.hosts.values(), round_trip_ms=600)
    cluster.start(*cluster.hosts)
    cluster.lead("n1")
    assert "round_trip" not in cluster.findings()

    cluster.network.link([cluster.hosts["n1"], cluster.hosts["n3"]], round_trip_ms=1300)
    wait_for("doctor's warning", lambda: cluster.findings().get("round_trip"), pause_s=1)


def changing_path(cluster: Cluster) -> None:
    """Behind a tunnel and a NAT, appends never wait for a connection to time out, and a lock is kept."""
    cluster.create(1)
    cluster.network.link(cluster.network.hosts, mtu=1300)
    cluster.start("n1")
    # On a busy machine, the first election can take longer than the limits below.
    cluster.run("append", stdin="first\n")

    # Both limits are below the time in which a silent connection is given up.
    cluster.timeout = "6s"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    holder = cluster.client.start(*cluster.command("lock job --ttl 5s -- cat"), **pipes)
    appender = cluster.client.start(*cluster.command("append --acks"), **pipes)

    def use_both(seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            for name, process in (("the lock", holder), ("an append", appender)):
                print("x" * 4000, file=process.stdin, flush=True)
                assert process.stdout and process.stdout.readline(), f"{name} has failed"
            time.sleep(0.05)

    def uses_tcp() -> bool:
        use_both(3)
        return ":5471" in cluster.client.run("ss", "-Htn", "state", "established")

    wait_for("the appends to move to TCP", uses_tcp)
    cluster.client.take_address("10.0.1.3")
    use_both(7)


def beside_tcp(cluster: Cluster, round_trip_ms: int, least_share: float) -> None:
    """A flow of the kernel's TCP keeps `least_share` of a link that bulk appends already fill."""
    cluster.create(2, "--set=raft.election_ms=2000")
    leader, follower = cluster.hosts.values()
    cluster.client = leader
    # So slow that a busy host can fill it.
    cluster.network.link([leader, follower], round_trip_ms=round_trip_ms, megabits=10)
    cluster.start(*cluster.hosts)
    cluster.lead("n1")

    load = "bench append --live --clients 1 --connections 1 --in-flight 32 --size 1000 --batch 32 --seconds 600"
    appender = leader.start(*cluster.command(load), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def await_traffic(megabytes: int) -> int:
        """Returns the bytes that the leader's host has sent meanwhile."""
        before = leader.sent_bytes()
        wait_for(f"{megabytes} MB of traffic", lambda: leader.sent_bytes() - before > megabytes * 1e6)
        return leader.sent_bytes() - before

    def tcp_bytes() -> int:
        print(file=receiver.stdin, flush=True)
        assert receiver.stdout
        return int(receiver.stdout.readline())

    await_traffic(2)
    flow = (sys.executable, str(Path(__file__).with_name("tcp_flow.py")))
    receiver = follower.start(*flow, "receive", follower.address, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert receiver.stdout and receiver.stdout.readline() == "ready\n"
    leader.start(*flow, "send", follower.address, stderr=subprocess.DEVNULL)
    await_traffic(5)

    # The shares of two Cubic flows swing for many seconds, so a short sample would be luck.
    before = tcp_bytes()
    total = sum(await_traffic(20) for _ in range(4))
    share = (tcp_bytes() - before) / total
    print(f"TCP has carried {share:.2f} of the traffic at {round_trip_ms} ms")
    assert appender.poll() is None, "the appends have failed meanwhile"
    assert least_share < share < 0.85, share


def lossy_links(cluster: Cluster, seconds: int) -> None:
    """Two of three nodes, 100 ms apart on a link that loses 1 % of its packets, hold at most one election."""
    cluster.create(3)
    cluster.network.link(cluster.hosts.values(), round_trip_ms=100, loss_percent=1)
    cluster.start("n1", "n2")
    cluster.run("append", "first\n")

    term = cluster.term()
    load = f"--clients 1 --in-flight 64 --batch 1 --rate 20 --seconds {seconds}"
    figures = cluster.run(f"bench append --live --json {load}")
    elections = cluster.term() - term
    print(f"{elections} elections in {seconds} s")
    assert elections <= 1 and not json.loads(figures)["errors"], figures


def large_packets_lost(cluster: Cluster) -> None:
    """A leader whose heartbeats arrive, and whose entries do not, gives way to the other two nodes."""
    cluster.create(3, "--set=raft.election_ms=2000")
    cluster.start(*cluster.hosts)
    cluster.lead("n1")
    cluster.run("append", LINE)

    for follower in ("n2", "n3"):
        cluster.network.link([cluster.hosts["n1"], cluster.hosts[follower]], mtu=1000)
    cluster.timeout = "90s"
    cluster.run("append --whole", LINE * 10)
    assert cluster.leader() != "n1"


def slow_snapshot(cluster: Cluster) -> None:
    """At about 20 kB/s and with the default timeout, a snapshot is put, read, and copied to a new voter."""
    cluster.create(1)
    cluster.create_newcomer("new")
    cluster.network.link(cluster.network.hosts, round_trip_ms=200, megabits=0.18)
    cluster.start(*cluster.hosts)
    cluster.timeout = "10s"

    # More than one chunk.
    state = LINE * 1200
    cluster.run("snapshot put state --offset 0", state)
    assert cluster.run("snapshot get state") == state

    cluster.run(f"member add new --address {cluster.address('new')}")
    cluster.run("member promote new")
