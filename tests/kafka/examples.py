"""Checks of the programs in `examples/` that use a Kafka client."""

import os
import re
import shlex
import shutil
from pathlib import Path

import fetch
from harness import Skipped, equal

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def check_shop(test):
    """Types the commands of the shop's README into one shell, and compares what they print."""
    if missing := [program for program in ("curl", "jq") if not shutil.which(program)]:
        raise Skipped(f"{missing[0]} is not installed")
    test.connect(needs_graven=True)
    cluster = test.cluster
    for file in (EXAMPLES / "shop").glob("*.*"):
        text = re.sub(r"localhost:(54\d\d)", lambda port: f"127.0.0.1:{cluster.base + int(port[1]) - 5470}", file.read_text())
        (test.home / file.name).write_text(text)
    (test.home / "graven-dev").symlink_to(cluster.dir)
    (test.home / "bin").mkdir()
    (test.home / "bin/graven").symlink_to(test.options.graven)
    (cluster.dir / "n1/graven.pid").write_text(str(cluster.nodes["n1"].child.pid))
    cluster.nodes["n1"].is_ending = True

    # The environment of kafka-python also has httptools and certifi, which graven's client needs.
    path = f"{test.home}/bin:{fetch.python(test.work, 'kafka-python')[0].parent}:{os.environ['PATH']}"
    client = {"PYTHONPATH": str(EXAMPLES.parent / "clients/python/src"), "PYTHONDONTWRITEBYTECODE": "1"}
    environment = {**os.environ, **client, "PATH": path, "no_proxy": "127.0.0.1"}
    shell = test.spawn("shell", ["bash"], cwd=test.home, env=environment)
    shell.write(f'kcat() {{ command {shlex.join(map(str, fetch.kcat(test.work)))} "$@"; }}\n')
    blocks = re.findall(r"```console\n(.*?)```", (test.home / "README.md").read_text(), re.S)
    for line, *printed in (step.splitlines() for step in re.split(r"^\$ ", "".join(blocks), flags=re.M)[1:]):
        shell.lines.clear()
        shell.write(f"{{ {line}\n}} </dev/null; echo exit $?\n")
        test.wait(line, lambda: shell.lines and shell.lines[-1].startswith("exit "))
        equal(shell.lines, [*printed, "exit 0"], line)
