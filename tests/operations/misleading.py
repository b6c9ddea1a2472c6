"""Ordinary situations whose messages could be taken for another fault."""

import json
import shutil
import signal
from pathlib import Path

from installation import blocks

from nodes import Cluster, port, wait_for


def no_break_spaces(cluster: Cluster) -> None:
    client_file = Path("cluster/client.toml")
    text = client_file.read_text()
    client_file.write_text(text.replace("ca =", "ca\N{NO-BREAK SPACE}="))
    for line in "status", "certs client app --role=read --dir=cluster":
        assert b"no-break space" in (said := cluster.run(line).stderr), said
    client_file.write_text(text)


def check_of_the_upgrade(cluster: Cluster) -> None:
    """The manual's check passes under writes, but not for a node that the leader does not reach."""
    check = blocks("operate/upgrade.md", "Upgrade")[0].strip().splitlines()[-1].strip()
    line = check.removeprefix("graven ").split(" --timeout")[0]

    with cluster.load():
        cluster.kill("n2")
        with cluster.cut_off("n2"):
            cluster.start("n2")
            assert cluster.run(f"{line} --timeout=1s").returncode != 0
        cluster.must(line)


def busy_voter(cluster: Cluster) -> None:
    cluster.lead("n1")
    busy = cluster.processes["n2"]

    # The leader keeps its majority with n3, but the change needs n2.
    busy.send_signal(signal.SIGSTOP)
    refusal = cluster.run("member remove n3")
    busy.send_signal(signal.SIGCONT)

    assert refusal.returncode == 4 and b"busy, so repeat the command" in refusal.stderr, refusal.stderr


def restored_alone(cluster: Cluster) -> None:
    cluster.must("backup copy")
    cluster.kill("n3")
    cluster.must(f"restore copy --dir=cluster/restored --node=n3=127.0.0.1:{port('n3')} --set=wal.segment_bytes=1M")
    cluster.start("restored/n3")

    findings = json.loads(cluster.run("doctor --json").stdout)["findings"]
    advice = [finding["do"] for finding in findings if finding["code"] == "certificate_refused"]
    assert len(advice) == 1 and "Replace a lost disk" in advice[0] and "graven certs" not in advice[0], findings
    cluster.kill("restored/n3")
    shutil.rmtree("cluster/restored")


def replaced_disk(cluster: Cluster) -> None:
    cluster.must(f"init --join n3=127.0.0.1:{port('n3')} --dir=cluster --replace")
    cluster.start("n3")

    log = Path("n3.log")
    wait_for("the peers' refusal in the new node's log", lambda: "was expected" in log.read_text(), 30)
    assert "graven member replace" in log.read_text() and "malformed" not in log.read_text(), log.read_text()


def messages_name_the_cause(cluster: Cluster) -> None:
    cluster.launch("raft.election_ms=1000")
    for situation in no_break_spaces, check_of_the_upgrade, busy_voter, restored_alone, replaced_disk:
        situation(cluster)
