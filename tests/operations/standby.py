"""Types the commands of docs/operate/standby.md."""

import re
import signal
from pathlib import Path

from installation import Installation

from nodes import Cluster, wait_for

PAGE = Path(__file__).resolve().parents[2] / "docs/operate/standby.md"


def standby(cluster: Cluster) -> None:
    site = Installation(cluster.program)
    site.create(3)
    page = PAGE.read_text().replace("log-9", site.new_host())
    create, add, watch, recover, look, issue = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)

    site.must(create)
    site.install("standby")
    site.must(add)
    site.append(100)
    site.patiently("graven read --node standby --linearizable")
    wait_for("the learner's status", lambda: re.search(r"standby +learner +ok", site.run(watch).stdout))

    kept = site.acknowledged
    site.stop("standby")
    site.append(1)
    site.stop(*site.names, how=signal.SIGKILL)
    site.must(f"cd hosts; {recover}")
    site.start("standby")
    assert re.search(r"standby +4 +voter", site.must(f"cd hosts; {look}"))
    site.must(f"cd hosts; {issue}")

    # The old region returns.
    for name in site.names:
        site.start(name)
    site.append(1)
    loader = "--client hosts/standby/recovered-1/client-loader/client.toml"
    site.patiently(f"echo new | graven append --stream s {loader}")
    assert site.patiently(f"graven read -q --stream s {loader}") == f"{kept}new\n"
    assert site.run("graven read --node standby").returncode == 5
