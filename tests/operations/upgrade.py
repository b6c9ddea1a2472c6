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
PYTHON_READER = """
import graven, json, sys
partition, cursor = json.loads(sys.argv[1])
topic = graven.Client(sys.argv[2:], timeout=60).topic("orders", partition)
for record in topic.read(follow=True, cursor=cursor, commit="next" if cursor else None):
    print(record.text, flush=True)
"""
PARTITIONS = 3
TOPIC = "--topic=orders"
PARTITION_0 = f"{TOPIC} --partition=0"
# A record with a key, so that all partitions get some.
KEYED_LINE = b'{"key":"%(number)d","text":"%(number)d"}\n'


class Follower:
    """A reader of the old release, which must print all records of `source`, in order and once."""

    def __init__(self, name: str, source: str, command: list[str]) -> None:
        self.source = source
        self.output = Path(f"{name}.followed")
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(command, stdout=output)

    def check(self, cluster: Cluster) -> None:
        expected = cluster.must(f"read {self.source}")
        assert expected, f"{self.source} has no records"

        def has_caught_up() -> bool:
            assert self.process.poll() is None, f"the writer of {self.output} has ended"
            printed = self.output.read_bytes()
            assert expected.startswith(printed), f"{self.output} has other records than {self.source}"
            return printed == expected

        wait_for(f"all records in {self.output}", has_caught_up)


def start_followers(old: Cluster, urls: list[str]) -> list[Follower]:
    def by_command(name: str, source: str, options: str = "") -> Follower:
        return Follower(name, source, old.command(f"read -q --follow {source} {options}"))

    def by_python(name: str, source: str, partition: int | None = None, cursor: str | None = None) -> Follower:
        return Follower(name, source, [sys.executable, "-c", PYTHON_READER, json.dumps([partition, cursor]), *urls])

    return [
        by_command("stream", "--stream=native", "--cursor=old"),
        by_command("topic", TOPIC),
        by_command("cursor", TOPIC, "--cursor=command"),
        by_command("partition", PARTITION_0),
        by_python("python-topic", TOPIC),
        by_python("python-cursor", TOPIC, cursor="python"),
        by_python("python-partition", PARTITION_0, partition=0),
    ]


def poll(old: Cluster, source: str, cursor: str, is_over: threading.Event) -> bytes:
    """Reads on at a cursor with a new command each time, so that reads also begin at every stage of the upgrade."""
    printed = b""
    while not is_over.wait(0.5):
        printed += old.must(f"read {source} --cursor={cursor}")
    return printed


def write_lines(command: list[str], is_over: threading.Event, template: bytes = b"%(number)01000d\n") -> bytes:
    """Feeds one process with numbered lines, all of which it must append. Returns them."""
    lines = bytearray()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0) as writer:
        assert writer.stdin
        while not is_over.wait(0.02):
            line = template % {b"number": len(lines)}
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
    old.must(f"stream create orders --partitions={PARTITIONS}")
    old_level = old.status()["nodes"][0]["feature_level"]

    urls = [f"http://127.0.0.1:{port(name, HTTP)}" for name in cluster.names]
    writers = {"native": old.command("append --stream=native"), "python": [sys.executable, "-c", PYTHON_WRITER, *urls]}
    is_over = threading.Event()
    followers = start_followers(old, urls)
    polled_sources = {"poller": TOPIC, "partition-poller": PARTITION_0}
    with ThreadPoolExecutor(max_workers=8) as pool:
        written = {name: pool.submit(write_lines, command, is_over) for name, command in writers.items()}
        keyed = pool.submit(write_lines, old.command(f"append {TOPIC} --format=json"), is_over, KEYED_LINE)
        polled = {name: pool.submit(poll, old, source, name, is_over) for name, source in polled_sources.items()}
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

    appended = [json.loads(line)["text"] for line in keyed.result().splitlines()]
    assert sorted(cluster.must(f"read {TOPIC}").decode().split()) == sorted(appended), "the topic has other records"
    for follower in followers:
        follower.check(cluster)
    for name, source in polled_sources.items():
        printed = polled[name].result() + old.must(f"read {source} --cursor={name}")
        assert printed == cluster.must(f"read {source}"), f"{name} has other records than {source}"

    if json.loads(finished)["feature_level"] > old_level:
        cluster.kill("n1")
        command = [str(old.program), "start", "--config=cluster/n1/graven.toml"]
        assert subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False).returncode == 2
        cluster.start("n1")
