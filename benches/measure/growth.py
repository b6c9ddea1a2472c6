"""How costs grow with ten times the log, and with ten times the streams.

Ten concurrent writers spread records of 4 kB over all streams. Memory is measured after the
writing. The other costs follow a restart with an empty page cache, and reads go over HTTP. A
fail-over includes the start of `graven append`.

The scrubber is in its first pass meanwhile, in which each node reads its whole log at 32 MiB a
second. That pass shares the disk with the readers, and counts as processor time when idle.
"""

import http.client
import json
import os
import signal
import statistics
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

from archive import evict
from bench import PATIENCE_S, Bench, Cluster, callers, field_of, finish, started, thread_seconds
from figures import Failed, Figures, Row, show, table
from peers import Peers

# Each writer has a topic, whose partitions are the streams.
WRITERS = 10
RECORD_BYTES = 4000
ROWS = [
    Row("a stream's first record", "ms", "first"),
    Row("a search by time", "ms", "search"),
    Row("an append, p50", "us", "append", is_repeated=True),
    Row("a fail-over", "ms", "failover", is_repeated=True),
    Row("restarting all nodes", "ms", "restart"),
    Row("the leader's memory", "MiB", "memory"),
    Row("its processor time when idle", "ms/s", "idle"),
]


@dataclass(frozen=True)
class Size:
    name: str
    gigabytes: int
    streams: int


SIZES = [Size("base", 1, 1000), Size("log", 10, 1000), Size("streams", 1, 10_000)]


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    """Fills a cluster of each size, and then lets them take turns. Only one runs at a time."""
    with figures.attempt(*(f"{size.name} {row.figure}" for size in SIZES for row in ROWS)), ExitStack() as clusters:
        filled = []
        for size in SIZES:
            cluster = clusters.enter_context(bench.cluster())
            create_streams(bench, cluster, bench.size(size.streams, size.streams // 50))
            filled.append((size.name, cluster, fill(cluster, size.gigabytes)))

            cluster.wait_until_idle()
            status = Path(f"/proc/{cluster.pids[0]}/status").read_text()
            figures.add(f"{size.name} memory", field_of(status, "RssAnon") / 1024)
            cluster.stop()

        for _round in range(bench.rounds):
            for name, cluster, middle_ms in filled:
                measure_costs(bench, cluster, figures, name, middle_ms)


def create_streams(bench: Bench, cluster: Cluster, count: int) -> None:
    """Also writes the file `records`. One copy from each writer makes half a gigabyte."""
    for writer in range(WRITERS):
        cluster.run(f"stream create t{writer} --partitions {count // WRITERS}")

    with (cluster.home / "records").open("w") as file:
        for key in range(bench.size(500_000_000 // WRITERS // RECORD_BYTES, 200)):
            print(json.dumps({"key": str(key), "text": "x" * RECORD_BYTES}), file=file)


def fill(cluster: Cluster, gigabytes: int) -> int:
    """Appends with all writers at once. Returns the time at which half was written, in milliseconds."""
    times_ms = []
    for _ in range(2 * gigabytes):
        times_ms.append(int(time.time() * 1000))
        with ExitStack() as running:
            commands = [cluster.command(f"append -q --topic t{n} --format json records") for n in range(WRITERS)]
            for process in [running.enter_context(started(command, cluster.home)) for command in commands]:
                finish(process)
    return times_ms[gigabytes]


def measure_costs(bench: Bench, cluster: Cluster, figures: Figures, size: str, middle_ms: int) -> None:
    """Starts and stops the cluster. Its page cache is empty at first, because only the small logs would fit."""
    bench.settle()
    evict(cluster.home)
    begun = time.monotonic()
    cluster.restart()
    figures.add(f"{size} restart", 1000 * (time.monotonic() - begun))
    cluster.wait_until_idle()

    middle = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(middle_ms // 1000))
    # The two reads use different streams, so that one does not fill a cache for the other.
    figures.add(f"{size} first", read_ms(cluster, 0, "start"))
    figures.add(f"{size} search", read_ms(cluster, 1, f"@{middle}"))
    figures.add(f"{size} idle", idle_ms_per_second(cluster.pids[0], 1))
    figures.add(f"{size} append", cluster.measure(f"{callers(1, 1)} --seconds 1")["p50_us"])

    (cluster.home / "one").write_text("one\n")
    os.kill(cluster.pids[0], signal.SIGKILL)
    figures.add(f"{size} failover", 1000 * cluster.seconds_of("append --stream t0 one"))
    cluster.stop()


def read_ms(cluster: Cluster, partition: int, start: str) -> float:
    """The median time until one record arrives, over one stream of each writer."""
    times_ms = []
    with closing(http.client.HTTPConnection("127.0.0.1", cluster.http_port, timeout=PATIENCE_S)) as connection:
        for writer in range(WRITERS):
            begun = time.monotonic()
            connection.request("GET", f"/v1/log?topic=t{writer}&partition={partition}&from={start}&count=1")
            answer = connection.getresponse().read()
            times_ms.append(1000 * (time.monotonic() - begun))

            if len(answer) < RECORD_BYTES:
                raise Failed(f"the read from {start} gave no record: {answer!r}")
    return statistics.median(times_ms)


def idle_ms_per_second(pid: int, seconds: int) -> float:
    before = thread_seconds(pid)
    time.sleep(seconds)
    used = sum(total - before.get(thread, 0) for thread, total in thread_seconds(pid).items())
    return 1000 * used / seconds


def render(figures: Figures) -> str:
    rows = []
    for row in ROWS:
        base = replace(row, figure=f"base {row.figure}")
        factors = [figures.quotient(f"{size} {row.figure}", base.figure) for size in ("log", "streams")]
        rows.append([row.what, base.value(figures), *(show(factor, 2) for factor in factors)])
    return table(["", "1 GB, 1,000 streams", "factor at 10 GB", "factor at 10,000 streams"], rows)
