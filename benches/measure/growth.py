"""How costs grow with ten times the log, and with ten times the streams."""

import http.client
import json
import os
import signal
import statistics
import time
from contextlib import ExitStack, closing
from pathlib import Path

from bench import PATIENCE_S, Bench, Cluster, callers, field_of, finish, started, thread_seconds
from figures import Failed, Figures, show, table
from peers import Peers

# Each writer has a topic, whose partitions are the streams.
WRITERS = 10
RECORD_BYTES = 4000
ROWS = {
    "first": "the first record of a stream, ms",
    "search": "a search by time, ms",
    "append": "an append, p50, us",
    "restart": "a restart of all nodes, ms",
    "failover": "a fail-over, ms",
    "memory": "the leader's memory without maps, MiB",
    "idle": "its processor time when idle, ms/s",
}


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    with figures.attempt(*names("base"), *names("log")), bench.cluster() as cluster:
        create_streams(bench, cluster, bench.size(1000, 20))
        middle_ms = fill(cluster, gigabytes=1)
        measure_costs(bench, cluster, figures, "base", middle_ms)

        middle_ms = fill(cluster, gigabytes=9)
        measure_costs(bench, cluster, figures, "log", middle_ms)

    with figures.attempt(*names("streams")), bench.cluster() as cluster:
        create_streams(bench, cluster, bench.size(10_000, 200))
        middle_ms = fill(cluster, gigabytes=1)
        measure_costs(bench, cluster, figures, "streams", middle_ms)


def names(size: str) -> list[str]:
    return [f"{size} {row}" for row in ROWS]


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
    bench.settle()
    cluster.run("transfer n1")
    cluster.wait_until_idle()

    middle = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(middle_ms // 1000))
    # The two reads use different streams, so that one does not fill a cache for the other.
    figures.add(f"{size} first", read_ms(cluster, "", "start"))
    figures.add(f"{size} search", read_ms(cluster, "/1", f"@{middle}"))
    figures.add(f"{size} memory", field_of(Path(f"/proc/{cluster.pids[0]}/status").read_text(), "RssAnon") / 1024)

    for _ in range(bench.rounds):
        cluster.wait_until_idle()
        figures.add(f"{size} idle", idle_ms_per_second(cluster.pids[0], bench.size(2)))
        figures.add(f"{size} append", cluster.measure(f"{callers(1, 1)} --seconds 1")["p50_us"])

    for _ in range(bench.rounds):
        (cluster.home / "one").write_text("one\n")
        os.kill(cluster.pids[0], signal.SIGKILL)
        figures.add(f"{size} failover", 1000 * cluster.seconds_of("append --stream t0 one"))

        cluster.stop()
        begun = time.monotonic()
        cluster.restart()
        figures.add(f"{size} restart", 1000 * (time.monotonic() - begun))
        cluster.wait_until_idle()


def read_ms(cluster: Cluster, partition: str, start: str) -> float:
    """The median time until one record arrives, over one stream of each writer."""
    times_ms = []
    with closing(http.client.HTTPConnection("127.0.0.1", cluster.http_port, timeout=PATIENCE_S)) as connection:
        for writer in range(WRITERS):
            begun = time.monotonic()
            connection.request("GET", f"/v1/log?stream=t{writer}{partition}&from={start}&count=1")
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
    for row, what in ROWS.items():
        base = figures.median(f"base {row}")
        cells = [what, show(base)]
        for size in ("log", "streams"):
            grown = figures.median(f"{size} {row}")
            factor = "" if isinstance(base, str) or isinstance(grown, str) else show(grown / base, 2)
            cells += [show(grown), factor]
        rows.append(cells)

    return table(["", "1 GB, 1,000 streams", "10 GB", "factor", "10,000 streams", "factor"], rows)
