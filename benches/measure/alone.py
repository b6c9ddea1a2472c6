"""Measurements of graven alone: against the machine's limits, and with its features.

Each limit is measured under the load of its row:

- For appends it is the floor (`graven bench floor`): the same calls through the same transports
  and three logs, without Raft. The floor has no sessions, one connection, and one answer for many
  appends. So it is no limit for 64 separate callers, whose row has none.
- For a subscriber it is QUIC alone, and for a fail-over the election timeout.
- For a follower it is the slower of QUIC and writing a new file. For the row with a load, both are
  measured while two nodes carry that load.
"""

import http.client
import json
import mmap
import os
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from bench import PATIENCE_S, Bench, Cluster, callers, checked, finish, in_turn, output, started
from figures import Failed, Figures, Row, show, table
from peers import Peers

BULK = "append --clients 4 --connections 4 --batch 1000"
# Three logs for three seconds at 700 MB/s.
BULK_MEMORY_BYTES = 6 << 30
PIPELINED = "append --clients 1 --connections 1 --in-flight 64 --batch 1"
# The load beside a follower that catches up, in the calls that `graven bench catch-up` makes.
CATCH_UP_RATE, CATCH_UP_BATCH = 20_000, 16
# The shortest election timeout by default.
ELECTION_MS = 150
APPEND_ROWS = [
    Row("one caller, p50", "us", "one", "one limit"),
    Row("one caller with 64 appends in flight", "records/s", "pipelined", "pipelined limit"),
    Row("64 callers on four connections", "records/s", "many"),
    Row("bulk, 1,000 records a call", "MB/s", "bulk", "bulk limit"),
    Row("from a killed leader to the next append", "ms", "failover", "election"),
    Row("a follower catches up", "MB/s", "idle catch up", "copy"),
    Row("the same beside 20,000 records/s", "MB/s", "catch up", "copy under load"),
]
SUBSCRIBER_ROW = Row("a subscriber catches up", "MB/s", "read", "quic")
LIMIT_ROWS = [*APPEND_ROWS, SUBSCRIBER_ROW]
# The figures of the README.
HEADLINE_ROWS = [row for row in LIMIT_ROWS if row.figure in ("one", "many", "bulk", "read", "failover")]


def new_file_mb_per_second(bench: Bench) -> float:
    """Writes as a follower does that catches up: into newly allocated space, with a sync for each window."""
    window = os.urandom(4 << 20)
    windows = bench.size(128)
    bench.settle()
    with bench.directory() as home, (home / "raw").open("wb", buffering=0) as file:
        os.posix_fallocate(file.fileno(), 0, windows * len(window))
        begun = time.monotonic()
        for _ in range(windows):
            file.write(window)
            os.fdatasync(file.fileno())
        return file.tell() / 1e6 / (time.monotonic() - begun)


def quic_mb_per_second(bench: Bench) -> float:
    quic = bench.measure(f"quic --mtu 65000 --window 1M --rounds 1 --seconds 0.3 --bytes {bench.size(256, 4)}M")
    return float(quic["settings"][0]["receive_mb_per_second"])


def copy_mb_per_second(bench: Bench) -> float:
    """The limit of a follower that catches up."""
    return min(new_file_mb_per_second(bench), quic_mb_per_second(bench))


@contextmanager
def load_on_two_nodes(bench: Bench, rate: int) -> Iterator[None]:
    """Appends `rate` records a second to a cluster that lacks a follower."""
    with bench.cluster() as cluster:
        os.kill(cluster.pids[2], signal.SIGSTOP)
        cluster.running.callback(os.kill, cluster.pids[2], signal.SIGCONT)

        calls = f"--batch {CATCH_UP_BATCH} --rate {rate // CATCH_UP_BATCH}"
        load = f"bench append --live --json {calls} --seconds {PATIENCE_S}"
        with started(cluster.command(load)) as appending:
            cluster.run(f"read --node n1 --follow --count {rate} --format none")
            yield
            appending.send_signal(signal.SIGINT)
            checked(finish(appending))


def touch_memory(bench: Bench) -> None:
    """Uses and frees as much memory as a bulk load fills with its page cache.

    A virtual machine may return free memory to its host. Getting it back can be slower than the load, so a
    sample would depend on what the one before it has freed.
    """
    size = bench.size(BULK_MEMORY_BYTES, mmap.PAGESIZE)
    mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()


def measure_limits(bench: Bench, _: Peers, figures: Figures) -> None:
    def figure(arguments: str, key: str) -> Callable[[], float]:
        return lambda: float(bench.measure(arguments)[key])

    def bulk(arguments: str) -> float:
        touch_memory(bench)
        return float(bench.measure(arguments)["mb_per_second"])

    def copy_under_load() -> float:
        with load_on_two_nodes(bench, rate):
            return copy_mb_per_second(bench)

    seconds = f"--seconds {bench.size(2)}"
    catch_up = f"catch-up --missed {bench.size(512, 16)}M --rate"
    rate = bench.size(CATCH_UP_RATE, 500)
    measurements: dict[str, Callable[[], float]] = {
        "one": figure(f"{callers(1, 1)} --dev {seconds}", "p50_us"),
        "one limit": figure(f"floor --batch 1 --in-flight 1 {seconds}", "p50_us"),
        "pipelined": figure(f"{PIPELINED} --dev {seconds}", "records_per_second"),
        "pipelined limit": figure(f"floor --batch 1 --in-flight 64 {seconds}", "records_per_second"),
        "many": figure(f"{callers(64, 4)} --dev {seconds}", "records_per_second"),
        "bulk": partial(bulk, f"{BULK} --dev {seconds}"),
        "bulk limit": partial(bulk, f"floor --batch 1000 {seconds}"),
        "read": figure(f"read --dev --records {bench.size(1_000_000, 10_000)}", "mb_per_second"),
        "quic": partial(quic_mb_per_second, bench),
        "idle catch up": figure(f"{catch_up} 0", "mb_per_second"),
        "copy": partial(copy_mb_per_second, bench),
        "catch up": figure(f"{catch_up} {rate}", "mb_per_second"),
        "copy under load": copy_under_load,
    }

    for number in range(bench.rounds):
        for row in LIMIT_ROWS:
            for name in in_turn(number, [row.figure, row.reference or ""]):
                if name in measurements:
                    figures.take(name, measurements[name])
    figures.take("failover", figure(f"failover --runs {bench.rounds}", "median_ms"))
    figures.add("election", ELECTION_MS)


def render_subscriber(figures: Figures) -> str:
    rate = SUBSCRIBER_ROW.value(figures)
    ratio = show(SUBSCRIBER_ROW.ratio(figures), 2)
    return f"A subscriber catches up on large batches at {rate}, which is {ratio} of the speed of QUIC alone.\n"


def pipeline(bench: Bench, broker: str, arguments: str) -> Any:
    return json.loads(output([bench.program("pipeline"), "--brokers", broker, *arguments.split()]))


FEATURE_ROWS = [
    Row("a transaction with two streams and a key, to an append", "us", "transaction", "append"),
    Row("lock and unlock, to two appends", "us", "lock", "two appends"),
    Row("`graven work --to`, to plain `work`", "records/s", "to", "without to"),
    Row("`graven work --ordered`, to plain `work`", "records/s", "ordered", "without ordered"),
    Row("64 callers on 10,000 streams, to one stream", "records/s", "any stream", "one stream"),
    Row("64 callers over HTTP, to the library", "records/s", "http", "library"),
]


def measure_features(bench: Bench, _: Peers, figures: Figures) -> None:
    seconds = f"--seconds {bench.size(2)}"
    with figures.attempt(*(name for row in FEATURE_ROWS for name in (row.figure, str(row.reference)))):
        with bench.cluster() as cluster:
            with figures.attempt("append", "transaction"):
                transactions(bench, cluster, figures)
            with figures.attempt("lock", "two appends"):
                found = cluster.measure("lock --sessions 1 --seconds 1")
                figures.add("lock", found["lock_and_release_p50_us"])
                figures.add("two appends", 2 * found["append_p50_us"])
            with figures.attempt("to", "without to"):
                workers(bench, cluster, figures, "to", "--to out", 1, "--at-once 8 --batch 100")
            with figures.attempt("ordered", "without ordered"):
                workers(bench, cluster, figures, "ordered", "--ordered", 256, "--at-once 32 --batch 50")
            for number in range(bench.rounds):
                for name, load in in_turn(number, [("library", callers(64, 64)), ("http", "http --batch 1")]):
                    with figures.attempt(name):
                        figures.add(name, cluster.measure(f"{load} {seconds}")["records_per_second"])
        for _round in range(bench.rounds):
            found = bench.measure(f"stream --dev --streams {bench.size(10_000, 100)} {seconds}")
            figures.add("any stream", found["any_stream_per_s"])
            figures.add("one stream", found["one_stream_per_s"])


def render_features(figures: Figures) -> str:
    return table(["", "relative speed"], [[row.what, show(row.ratio(figures), 2)] for row in FEATURE_ROWS])


def transactions(bench: Bench, cluster: Cluster, figures: Figures) -> None:
    """One caller sends appends and transactions in turns, over HTTP. The figures are their p50."""
    record = "x" * 256
    lines = [{"stream": "orders", "text": record}, {"stream": "mail", "text": record}, {"key": "stock", "value": "41"}]
    requests = {
        "append": ("/v1/stream/orders", record),
        "transaction": ("/v1/transactions", "\n".join(map(json.dumps, lines))),
    }
    for stream in ("orders", "mail"):
        cluster.run(f"stream create {stream} --type text/plain")
    times: dict[str, list[float]] = {name: [] for name in requests}
    with closing(http.client.HTTPConnection("127.0.0.1", cluster.http_port, timeout=PATIENCE_S)) as connection:
        for _ in range(bench.size(1000, 10)):
            for name, (path, body) in requests.items():
                begun = time.monotonic()
                connection.request("POST", path, body.encode(), {"content-type": "text/plain"})
                response = connection.getresponse()
                answer = response.read()
                times[name].append((time.monotonic() - begun) * 1e6)
                if response.status >= 300:
                    raise Failed(f"{path}: {response.status} {answer!r}")
    for name, all_us in times.items():
        figures.add(name, statistics.median(all_us))


def workers(bench: Bench, cluster: Cluster, figures: Figures, name: str, flag: str, partitions: int, pace: str) -> None:
    """Runs `cat` on batches of a closed topic, without and with `flag` in turns."""
    # Enough that the start and the end of a worker do not hide the difference.
    records = bench.size(100_000, 500)
    (cluster.home / "jobs").write_text("".join(f'{{"key":"{key}","text":"{"x" * 255}"}}\n' for key in range(records)))
    cluster.run(f"stream create {name} --partitions {partitions}")
    cluster.run(f"append --topic {name} --format json jobs")
    cluster.run(f"stream close {name}")
    source = f"--topic {name}" if partitions > 1 else name
    for number in range(min(bench.rounds, 2)):
        for cursor, figure, flags in in_turn(number, [("plain", f"without {name}", ""), ("other", name, flag)]):
            work = f"work -q {source} {pace} --cursor {cursor}-{number} {flags} -- cat"
            figures.add(figure, records / cluster.seconds_of(work))
