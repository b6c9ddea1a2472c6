"""Consumers of graven beside those of NATS JetStream: latency, processor time and catching up.

Each load gets a new cluster. One process appends single records at even intervals. Another runs
the readers, each with default options and its own connection to the leader. Latency counts from
the call of an append until a reader has the record. Both systems sync before they acknowledge, and
use mutual TLS on a loopback device with an MTU of 1,500.

- The nodes' processor time includes the appends and the heartbeats. graven's readers get a
  heartbeat each second, and connect to a second node while they are idle.
- The nodes' memory is measured for graven only, without maps, after the last delivery. Segments
  have 16 MiB, so that a cluster starts sooner.
- NATS places each ordered consumer on any server, so about two thirds of its deliveries take
  another hop. It keeps a position for each consumer, which pulls 500 records at a time.
- graven's 1,000 streams are 1,000 subjects of one stream in NATS, where each stream would be a
  Raft group.
- The records for catching up are written with 64 appends in flight, and graven stores concurrent
  appends in one entry. Both systems read from the page cache, and the time includes connecting.
"""

import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path

from bench import Bench, field_of, in_turn
from figures import Figures, Row, comparison, show, table
from peers import Peers
from reader_loads import Servers, graven_servers, nats_servers

SYSTEMS = ("graven", "NATS")
ROUNDS = 5
SECONDS = 3
# The pause between subscribing and appending. Idle readers of graven dial a second node within
# 3 s, and a crowd's handshakes must not count as deliveries.
SETTLE_S, CROWD_SETTLE_S = 1, 4
# A larger crowd of graven's readers shares connections, so that it is ready sooner.
MAX_UNSHARED_READERS = 1000
READERS_PER_CONNECTION = 100
# The subscriptions that a node allows one client name, unless `limits.connections` is raised.
DEFAULT_SUBSCRIPTIONS = 3072
REPLAYED_RECORDS = 30_000
UNLIMITED_RATE = 1_000_000


@dataclass(frozen=True)
class Live:
    """Readers that wait for new records. `rate` counts the appends a second to all streams."""

    readers: int
    streams: int
    rate: int
    seconds: int = SECONDS

    def __str__(self) -> str:
        return f"{self.readers},{self.streams},{self.rate}"


@dataclass(frozen=True)
class Replay:
    """One reader that catches up on single appends."""

    def __str__(self) -> str:
        return "replay"


Load = Live | Replay

ONE = Live(readers=1, streams=1, rate=200)
HUNDRED = Live(readers=100, streams=1, rate=100)
QUIET = Live(readers=1000, streams=1, rate=10)
BUSY = Live(readers=1000, streams=1, rate=100)
SPREAD = Live(readers=1000, streams=1000, rate=333)
LOADS: list[Load] = [ONE, Replay(), HUNDRED, QUIET, BUSY, SPREAD]
# Runs once, for graven's memory.
LARGEST = Live(readers=10_000, streams=1, rate=10)


def compared(what: str, unit: str, load: Load, figure: str) -> Row:
    return Row(what, unit, f"graven {load} {figure}", f"NATS {load} {figure}")


ROWS = [
    compared("one reader, 200 appends/s, p50", "ms", ONE, "p50"),
    compared("100 readers, 100 appends/s, p50", "ms", HUNDRED, "p50"),
    compared("1,000 readers, 10 appends/s, p99", "ms", QUIET, "p99"),
    compared("1,000 readers, 100 appends/s, p99", "ms", BUSY, "p99"),
    compared("the nodes' processor time for each delivery", "us", BUSY, "nodes us"),
    compared("1,000 streams with a reader each, 333 appends/s, p99", "ms", SPREAD, "p99"),
    compared(f"catching up on {REPLAYED_RECORDS:,} single appends", "ms", Replay(), "ms"),
]
HEADLINE_ROW = Row("from an append to its consumer, p50", "ms", f"graven {ONE} p50")
MEMORY_FIGURES = ("largest MiB", "total MiB")


def parse_load(text: str) -> Load:
    """Parses `replay` or `READERS,STREAMS,RATE[,SECONDS]`."""
    if text == str(Replay()):
        return Replay()

    numbers = [int(number) for number in text.split(",")]
    if len(numbers) not in (3, 4) or min(numbers) < 1:
        raise ValueError(text)
    return Live(*numbers)


def measure(bench: Bench, peers: Peers, figures: Figures) -> None:
    measure_loads(replace(bench, rounds=bench.size(ROUNDS)), peers, figures, LOADS, SYSTEMS)
    measure_once(bench, peers, figures, LARGEST, "graven")


def measure_loads(bench: Bench, peers: Peers, figures: Figures, loads: list[Load], systems: tuple[str, ...]) -> None:
    for turn in range(bench.rounds):
        for load in loads:
            for system in in_turn(turn, systems):
                measure_once(bench, peers, figures, load, system)


def measure_once(bench: Bench, peers: Peers, figures: Figures, load: Load, system: str) -> None:
    shown = ["p50", "p99", "nodes us", *MEMORY_FIGURES] if isinstance(load, Live) else ["ms"]
    settings = []
    if isinstance(load, Live) and load.readers > DEFAULT_SUBSCRIPTIONS:
        settings.append(f"limits.connections={load.readers}")

    cluster = graven_servers(bench, *settings) if system == "graven" else nats_servers(bench, peers)
    with figures.attempt(*(f"{system} {load} {name}" for name in shown)), cluster as servers:
        found = run_live(bench, servers, load, system) if isinstance(load, Live) else run_replay(bench, servers)
        for name, value in found.items():
            figures.add(f"{system} {load} {name}", value)


def run_live(bench: Bench, servers: Servers, load: Live, system: str) -> dict[str, float]:
    if bench.is_tiny:
        load = Live(min(load.readers, 4), min(load.streams, 4), load.rate, seconds=1)

    records_each = max(1, round(load.rate * load.seconds / load.streams))
    deliveries = records_each * load.readers
    streams = f"s {load.streams} {records_each * load.streams}"
    is_shared = system == "graven" and load.readers > MAX_UNSHARED_READERS
    connections = load.readers // READERS_PER_CONNECTION if is_shared else ""

    with (
        servers.clients.job(f"write {streams} {load.rate}") as writer,
        servers.clients.job(f"read {streams} {load.readers} {connections}") as readers,
    ):
        time.sleep(bench.size(CROWD_SETTLE_S if system == "graven" and load.readers > 1 else SETTLE_S, 0))
        print(f"  appending; nodes {','.join(map(str, servers.pids))} readers {readers.process.pid}", file=sys.stderr)
        nodes_before = processor_us(*servers.pids)
        readers_before = processor_us(readers.process.pid)

        writer.begin()
        readers.begin()
        acknowledged = writer.report(load.seconds)
        delivered = readers.report()

        found = {
            "p50": delivered.p50_ms,
            "p99": delivered.p99_ms,
            "append p50": acknowledged.p50_ms,
            "append p99": acknowledged.p99_ms,
            "nodes us": (processor_us(*servers.pids) - nodes_before) / deliveries,
            "readers us": (processor_us(readers.process.pid) - readers_before) / deliveries,
        }
        if system == "graven":
            memory = [memory_mib(pid) for pid in servers.pids]
            found |= {"largest MiB": max(memory), "total MiB": sum(memory)}
        return found


def run_replay(bench: Bench, servers: Servers) -> dict[str, float]:
    records = bench.size(REPLAYED_RECORDS, 100)
    with servers.clients.job(f"write s 1 {records} {UNLIMITED_RATE}") as writer:
        writer.begin()
        writer.report()

    # The slower follower finishes its writes meanwhile.
    time.sleep(0.5)
    with servers.clients.job(f"read s 1 {records} 1") as reader:
        reader.begin()
        return {"ms": 1e3 * reader.report().seconds}


def processor_us(*pids: int) -> float:
    """The processor time of these processes, including that of threads which have ended."""
    # Linux's result of `clock_getcpuclockid`, which Python lacks.
    clocks = [(~pid << 3) | 2 for pid in pids]
    return 1e6 * sum(map(time.clock_gettime, clocks))


def memory_mib(pid: int) -> float:
    return field_of(Path(f"/proc/{pid}/status").read_text(), "RssAnon") / 1024


def render(figures: Figures) -> str:
    one, crowd, largest = (show(figures.median(f"graven {load} largest MiB")) for load in (ONE, QUIET, LARGEST))
    memory = (
        f"The busiest node uses {one} MiB with one reader, {crowd} MiB with {QUIET.readers:,}, and {largest} MiB"
        f" with {LARGEST.readers:,} on {LARGEST.readers // READERS_PER_CONNECTION} connections."
    )
    return f"{comparison(ROWS, figures, 'ratio to NATS')}\n{memory}\n"


def render_samples(figures: Figures) -> str:
    """All figures of a trial, with the sample of each round."""
    rows = [[name, show(figures.median(name)), " ".join(map(show, found))] for name, found in figures.samples.items()]
    return table(["", "median", "rounds"], rows)
