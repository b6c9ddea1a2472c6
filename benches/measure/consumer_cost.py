"""The cost of a `Consumer` with a cursor, beside a bare `Subscription`, on disks whose syncs take 20 ms longer.

Both read one stream of one cluster, each in a process of its own. The consumer takes one record for each call, and
the subscription borrows the records of a whole entry.

- Catching up: the records were appended 64 at a time, and are read from the page cache. The time includes
  connecting. The consumer resumes at an existing cursor.
- Live records: both readers get the same records at the same time, because the disks make the p50 of separate runs
  differ by more than the consumer adds. So the figure leaves out that a move of the cursor can delay an append by a
  sync. The readers subscribe first in turn.
- Memory: the anonymous memory of a process whose consumer has all those records before it, and is not polled.
"""

import statistics
import subprocess
import time
from contextlib import ExitStack

from bench import PATIENCE_S, Bench, in_turn
from consumers import SETTLE_S, memory_mib
from figures import Failed, Figures, Row, show, table, with_unit
from peers import Peers
from reader_loads import Servers, graven_servers
from zones import with_slow_syncs

SYNC_MS = 20
READERS = ("subscription", "consumer")
# Each reader comes first equally often.
ROUNDS = 6
CATCH_UP_ROUNDS = 20
BACKLOG_RECORDS = 1_000_000
RECORD_BYTES = 256
LIVE_RATE = 200
LIVE_SECONDS = 2
# Longer than a reader needs for the whole backlog.
UNPOLLED_S = 5

CATCH_UP_ROW = Row(f"catching up on {BACKLOG_RECORDS:,} records", "records/s", "consumer rate", "subscription rate")
FIGURES = ["unpolled MiB", *(f"{reader} {figure}" for reader in READERS for figure in ("rate", "p50"))]


def measure(bench: Bench, _peers: Peers, figures: Figures) -> None:
    records = bench.size(BACKLOG_RECORDS, 100)
    with (
        figures.attempt(*FIGURES),
        graven_servers(bench, "raft.election_ms=1000", launcher=with_slow_syncs(bench, SYNC_MS)) as servers,
    ):
        for turn in range(bench.size(ROUNDS)):
            follow_live_records(bench, servers, figures, turn)

        append_backlog(bench, servers, records)
        for turn in range(bench.size(CATCH_UP_ROUNDS)):
            create_cursor(bench, servers, turn)
            for reader in in_turn(turn, READERS):
                with servers.clients.job(arguments_of(reader, "backlog", records, turn)) as job:
                    job.begin()
                    figures.add(f"{reader} rate", records / job.report().seconds)

        with servers.clients.job(f"consume backlog 1 {records} unpolled") as job:
            time.sleep(bench.size(UNPOLLED_S, 0))
            figures.add("unpolled MiB", memory_mib(job.process.pid))


def arguments_of(reader: str, name: str, records: int, turn: int) -> str:
    return f"consume {name} 1 {records} cursor-{turn}" if reader == "consumer" else f"read {name} 1 {records} 1"


def create_cursor(bench: Bench, servers: Servers, turn: int) -> None:
    client = servers.clients.home / "client.toml"
    command = f"cursor set cursor-{turn} start --stream backlog/0"
    servers.clients.host.run(bench.program("graven"), "--client", client, *command.split())


def follow_live_records(bench: Bench, servers: Servers, figures: Figures, turn: int) -> None:
    name = f"live-{turn}"
    records = LIVE_RATE * bench.size(LIVE_SECONDS)

    with ExitStack() as running:
        writer = running.enter_context(servers.clients.job(f"write {name} 1 {records} {LIVE_RATE}"))
        jobs = {
            reader: running.enter_context(servers.clients.job(arguments_of(reader, name, records, turn)))
            for reader in in_turn(turn, READERS)
        }
        for job in jobs.values():
            job.begin()
        time.sleep(bench.size(SETTLE_S, 0))

        writer.begin()
        writer.report(LIVE_SECONDS)
        for reader, job in jobs.items():
            figures.add(f"{reader} p50", job.report().p50_ms)


def append_backlog(bench: Bench, servers: Servers, records: int) -> None:
    """Uses the command, because the single appends of `graven-readers` would take minutes on these disks."""
    command = "--client client.toml --timeout 60s append --quiet --stream backlog/0 --batch 64"
    clients = servers.clients
    writer = clients.host.start(
        bench.program("graven"), *command.split(), cwd=clients.home, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    )

    writer.communicate(("x" * RECORD_BYTES + "\n") * records, timeout=PATIENCE_S)
    if writer.returncode != 0:
        raise Failed(f"the backlog's append ended with {writer.returncode}")


def added_latency(figures: Figures) -> str:
    """The median difference between the p50 of the two readers in one round."""
    bare = figures.median("subscription p50")
    if isinstance(bare, str):
        return bare

    rounds = zip(figures.samples["consumer p50"], figures.samples["subscription p50"], strict=True)
    added = statistics.median(consumer - subscription for consumer, subscription in rounds)
    return f"{added:+.3f} ms on {show(bare)} ms"


def render(figures: Figures) -> str:
    backlog_mib = BACKLOG_RECORDS * RECORD_BYTES >> 20
    memory = with_unit(figures.median("unpolled MiB"), "MiB")
    rows = [
        CATCH_UP_ROW.cells(figures),
        [f"added to the p50 of a live record, {LIVE_RATE} appends/s", added_latency(figures), ""],
        [f"memory of its process while it is not polled, with {backlog_mib} MiB to read", memory, ""],
    ]
    return table(["", "`Consumer`", "ratio to a `Subscription`"], rows)
