"""The archive: its size, its cost for appends, reads from it, and the memory of a compaction.

The load is 400,000 JSON events of 1 KiB in 16 partitions, followed by `graven archive now`. The
topic is read from the page cache and from the disk.
"""

import http.client
import json
import os
import signal
import time
from contextlib import closing, suppress
from pathlib import Path

from bench import PATIENCE_S, Bench, Cluster, callers, checked, field_of, finish, output, started, thread_files
from figures import Failed, Figures, Row
from peers import Peers

EVENT_BYTES = 1024
STREAMS = 1000
# These threads read files for their own checks, not for a client.
BACKGROUND_THREADS = ("graven-scrub", "graven-archive")
ROWS = [
    Row("a stored event, against Kafka with zstd", "bytes", "stored", "kafka stored"),
    Row("archiving, against bulk appends", "MB/s", "archiving", "bulk"),
    Row("64 callers meanwhile, against without", "records/s", "rate meanwhile", "rate before", is_repeated=True),
    Row("their p99", "ms", "p99 meanwhile", "p99 before", is_repeated=True),
    Row("reading, against the log", "MB/s", "topic from archive", "topic from log"),
    Row("the same without page cache", "MB/s", "cold topic from archive", "cold topic from log"),
    Row("bytes read for one stream of 1,000, against its size", "kB", "cold read", "cold stream"),
]
COMPACTION_ROWS = [Row("memory for compacting 10 million keys", "MiB", "memory")]


def measure(bench: Bench, peers: Peers, figures: Figures) -> None:
    records = bench.size(400_000, 8000)
    bulk = f"append --dev --clients 4 --connections 4 --size 1K --batch 256 --seconds {bench.size(3)}"
    figures.take("bulk", lambda: bench.measure(bulk)["mb_per_second"])
    topic = ["stored", "archiving", "topic from log", "topic from archive"]
    topic += ["cold topic from log", "cold topic from archive"]
    appends = ["rate before", "p99 before", "rate meanwhile", "p99 meanwhile"]
    with figures.attempt(*topic, *appends), bench.cluster() as cluster:
        fill(cluster, peers, 16, records)
        read_topic(bench, cluster, figures, "topic from log", records)
        last_segment, begun = active_segment(cluster), time.monotonic()
        stored = json.loads(cluster.run("archive now --json"))["bytes"]
        figures.add("archiving", records * EVENT_BYTES / 1e6 / (time.monotonic() - begun))
        figures.add("stored", stored / records)
        delete_segments(bench, cluster, last_segment)
        read_topic(bench, cluster, figures, "topic from archive", records)
        fill(cluster, peers, 16, records)
        append_while_archiving(bench, cluster, figures)
    with figures.attempt("cold read", "cold stream"), bench.cluster() as cluster:
        fill(cluster, peers, STREAMS, records)
        read_cold_stream(bench, cluster, figures, records)
    with figures.attempt("kafka stored"), peers.kafka(bench, 1) as (broker, data):
        output([*peers.client(), "events", broker, "events", "16", str(records)])
        figures.add("kafka stored", sum(file.stat().st_size for file in data.glob("events-*/*.log")) / records)


def fill(cluster: Cluster, peers: Peers, partitions: int, records: int) -> None:
    output([*peers.client(), "events", cluster.broker, "events", str(partitions), str(records)])
    cluster.wait_until_idle()


def active_segment(cluster: Cluster) -> int:
    """The id of the last segment of n1, which has deleted none yet."""
    with closing(http.client.HTTPConnection("127.0.0.1", cluster.http_port, timeout=PATIENCE_S)) as connection:
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
    return int(float(dict(line.split()[:2] for line in lines if line)["graven_log_segments"]))


def delete_segments(bench: Bench, cluster: Cluster, last: int) -> None:
    """A node keeps its newest segments, and prefers them to the archive. Padding displaces them."""
    with (cluster.home / "padding").open("w") as file:
        file.truncate(bench.segment_mib() << 20)
    for attempt in range(20):
        if min(int(file.stem, 16) for file in (cluster.home / "graven-dev/n1").rglob("*.seg")) > last:
            return cluster.wait_until_idle()
        if attempt < 4:
            cluster.run("append --stream padding --chunk 256K padding")
            cluster.run("archive now")
        time.sleep(1)
    raise Failed("the archived segments were not deleted")


def read_topic(bench: Bench, cluster: Cluster, figures: Figures, name: str, records: int) -> None:
    """Reads from the disk, and then from the page cache."""
    read, megabytes = "read --topic events --format none --node n1", records * EVENT_BYTES / 1e6
    cluster.restart()
    cluster.wait_until_idle()
    evict(cluster.home / "graven-dev/n1")
    figures.add(f"cold {name}", megabytes / cluster.seconds_of(read))
    expect_count(cluster, read, records)
    for _ in range(bench.rounds):
        figures.add(name, megabytes / cluster.seconds_of(read))


def evict(directory: Path) -> None:
    """Removes files from the page cache. Pages that a node has mapped stay, which favours the log."""
    for path in filter(Path.is_file, directory.rglob("*")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def expect_count(cluster: Cluster, read: str, records: int) -> None:
    if (printed := cluster.run(read).split()[0]) != str(records):
        raise Failed(f"`{read}` found {printed} records instead of {records}")


def append_while_archiving(bench: Bench, cluster: Cluster, figures: Figures) -> None:
    """The load has no warm-up, so that it begins and ends with the archiving.

    It is compared with the better one of a run before and a run after, so that no slow start flatters it.
    """
    load = f"{callers(64, 4)} --cold --seconds"
    before = cluster.measure(f"{load} {bench.size(3)}")
    cluster.wait_until_idle()
    with started(cluster.command(f"bench {load} 3600 --live --json")) as appending:
        cluster.run("archive now")
        appending.send_signal(signal.SIGINT)
        meanwhile = checked(finish(appending))
    cluster.wait_until_idle()
    after = cluster.measure(f"{load} {bench.size(3)}")
    figures.add("rate before", max(it["records_per_second"] for it in (before, after)))
    figures.add("p99 before", min(it["p99_us"] for it in (before, after)) / 1e3)
    figures.add("rate meanwhile", meanwhile["records_per_second"])
    figures.add("p99 meanwhile", meanwhile["p99_us"] / 1e3)


def read_cold_stream(bench: Bench, cluster: Cluster, figures: Figures, records: int) -> None:
    """Counts the bytes that a restarted node reads from files. All streams have the same size."""
    last_segment = active_segment(cluster)
    figures.add("cold stream", json.loads(cluster.run("archive now --json"))["bytes"] / STREAMS / 1e3)
    delete_segments(bench, cluster, last_segment)
    cluster.restart()
    cluster.wait_until_idle()
    before = bytes_read(cluster.pids[0])
    expect_count(cluster, f"read --stream events/{STREAMS // 2} --format none --node n1", records // STREAMS)
    after = bytes_read(cluster.pids[0])
    figures.add("cold read", sum(count - before.get(thread, 0) for thread, count in after.items()) / 1e3)


def bytes_read(pid: int) -> dict[tuple[str, str], int]:
    files = thread_files(pid, "io").items()
    return {thread: field_of(text, "rchar") for thread, text in files if thread[0] not in BACKGROUND_THREADS}


def measure_compaction(bench: Bench, _: Peers, figures: Figures) -> None:
    """The most anonymous memory of any node. Every tenth key has a second record."""
    keys = bench.size(10_000_000, 20_000)
    with figures.attempt("memory"), bench.cluster() as cluster:
        with (cluster.home / "records").open("w") as file:
            for step in (1, 10):
                file.writelines(f'{{"key":"user-{key:010}","text":"{step}"}}\n' for key in range(0, keys, step))
        cluster.run("stream create users --compact")
        cluster.run("append --stream users --format json records")
        peak_kib, deadline = 0, time.monotonic() + 1800
        with open(os.devnull, "w") as log, started(cluster.command("archive now"), log=log) as archiving:
            while archiving.poll() is None and time.monotonic() < deadline:
                statuses = [Path(f"/proc/{pid}/status").read_text() for pid in cluster.pids]
                peak_kib = max(peak_kib, *(field_of(status, "RssAnon") for status in statuses))
                time.sleep(0.02)
        if archiving.returncode != 0:
            raise Failed(f"`graven archive now` ended with {archiving.returncode}")
        expect_count(cluster, "read --stream users --format none", keys)
        figures.add("memory", peak_kib / 1024)
