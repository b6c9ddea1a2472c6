"""Types the commands of docs/operate/standby.md."""

import json
import re
import signal
from pathlib import Path

import manual_steps
import slips
from installation import MANUAL, Installation, advised

from nodes import Cluster, wait_for

PAGE = MANUAL / "operate/standby.md"


def standby(cluster: Cluster) -> None:
    site = Installation(cluster.program)
    site.create(3)
    page = PAGE.read_text().replace("log-9", site.new_host())
    create, add, watch, recover, look, issue, recover_old, read_lacked = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)

    site.must(create)
    site.install("standby")
    site.must(add)
    site.append(100)
    site.patiently("graven read --node standby --linearizable")
    wait_for("the learner's status", lambda: re.search(r"standby +learner +ok", site.run(watch).stdout))

    kept = site.acknowledged
    site.stop("standby")
    site.append(100)
    lacked = site.acknowledged.removeprefix(kept)
    leader = json.loads(site.must("graven status --json"))["leader"]
    site.stop(*site.names, how=signal.SIGKILL)
    plan = site.must(f"cd hosts; {recover}")
    site.start("standby")
    assert re.search(r"standby +4 +voter", site.must(f"cd hosts; {look}"))
    site.must(f"cd hosts; {issue}")

    # The leader has the newest log. It is put back afterwards, because the old cluster runs again below.
    site.must(f"cp -a hosts/{leader} unrecovered")
    next_offset = re.findall(r"next offset (\d+)", plan)[0]
    site.type(recover_old.replace("n1", leader), "hosts")
    site.type(read_lacked.replace("n1", leader).replace("5000", next_offset), "hosts")
    records = [json.loads(line) for line in Path("hosts/lacked.jsonl").read_text().splitlines()]
    assert [(record["stream"], record["text"]) for record in records] == [("s", line) for line in lacked.split()]
    site.must(f"rm -r hosts/{leader}; mv unrecovered hosts/{leader}")

    # The old region returns.
    for name in site.names:
        site.start(name)
    site.append(1)
    loader = "--client hosts/standby/recovered-1/client-loader/client.toml"
    site.patiently(f"echo new | graven append --stream s {loader}")
    assert site.patiently(f"graven read -q --stream s {loader}") == f"{kept}new\n"
    assert site.run("graven read --node standby").returncode == 5


def recovered_standby_keeps_its_vote(cluster: Cluster) -> None:
    """The audit log knows it only as a learner, and a repeated `member replace` goes by that log."""
    site = Installation(cluster.program)
    site.create(1)
    name, said = manual_steps.join(site)
    site.patiently(advised(said, "graven member add"))
    site.check()
    manual_steps.recover_from(site, name)

    site.stop(name, how=signal.SIGKILL)
    slips.start_on_new_disk(site, name)
    site.patiently(f"graven member replace {name} {name}")

    events = re.findall(rf"(add|promote|remove) {name}\b", site.patiently("graven audit"))
    assert events == ["add", "promote", "remove", "add", "promote"], events
