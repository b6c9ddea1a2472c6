"""Upgrades a cluster of the last release under load from its own clients, goes back, and upgrades it for good."""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodes import HTTP, PATIENCE_S, Cluster, Skipped, port, wait_for

# For the release's Python client, which PYTHONPATH must name.
PYTHON_WRITER = """
import graven, sys
stream = graven.Client(sys.argv[1:], timeout=60).stream("python")
for line in sys.stdin:
    stream.append(line.strip())
"""


def write_lines(command: list[str], is_over: threading.Event) -> bytes:
    """Feeds one process with numbered lines, all of which it must append. Returns them."""
    lines = bytearray()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0) as writer:
        assert writer.stdin
        while not is_over.wait(0.02):
            line = b"%01000d\n" % len(lines)
            writer.stdin.write(line)
            lines += line
    assert writer.returncode == 0, f"{command} has failed"
    return bytes(lines)


def roll(cluster: Cluster, program: Path) -> None:
    """Kills each node while it leads, and starts it with `program`."""
    cluster.program = program
    for name in cluster.names:
        cluster.lead(name)
        cluster.restart(name)
        cluster.must(f"read --node={name} --from=end --follow --count=50")
        cluster.must(f"key put {name} {program}")


def rolling_upgrade(cluster: Cluster) -> None:
    if not os.environ.get("GRAVEN_RELEASED"):
        raise Skipped("GRAVEN_RELEASED does not name the program of an earlier release")
    current = cluster.program
    old = Cluster(Path(os.environ["GRAVEN_RELEASED"]))
    cluster.program = old.program
    cluster.launch("http.plain=true", "wal.segment_bytes=256K")
    old.must("stream create native")
    old_level = old.status()["nodes"][0]["feature_level"]

    urls = [f"http://127.0.0.1:{port(name, HTTP)}" for name in cluster.names]
    writers = {"native": old.command("append --stream=native"), "python": [sys.executable, "-c", PYTHON_WRITER, *urls]}
    is_over = threading.Event()
    with ThreadPoolExecutor() as pool, Path("followed").open("wb") as followed:
        reader = subprocess.Popen(old.command("read -q --stream=native --follow --cursor=old"), stdout=followed)
        written = {name: pool.submit(write_lines, command, is_over) for name, command in writers.items()}
        try:
            for program in (current, old.program, current):
                cluster.must("archive now")
                roll(cluster, program)
            finished = wait_for("the upgrade", lambda: cluster.run("member finish-upgrade --json").stdout)
            roll(cluster, current)
        finally:
            is_over.set()

    for stream, lines in written.items():
        for name in cluster.names:
            assert old.must(f"read --stream={stream} --node={name}") == lines.result(), f"{stream} differs on {name}"
    wait_for("the old reader", lambda: Path("followed").read_bytes() == written["native"].result())
    assert reader.poll() is None, "the old reader has ended"

    if json.loads(finished)["feature_level"] > old_level:
        cluster.kill("n1")
        command = [str(old.program), "start", "--config=cluster/n1/graven.toml"]
        assert subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False).returncode == 2
        cluster.start("n1")
