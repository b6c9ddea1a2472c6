"""The ceilings of one leader: the processor time that the busiest thread of any node takes for a record.

The nodes keep their files in memory, and share a loopback device with a stated MTU.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import alone
from bench import Bench, callers, checked, in_turn, thread_seconds
from figures import Failed, Figures, show, table
from peers import Peers
from zones import BULK, ROUNDS, machine

# isort: split
# `zones` has added the directory of this module to the path.
from hosts import Host, Word

# As on a larger machine. With two processors, the protocol thread would also serve sockets and followers.
SEPARATE_PORTS = "--set=limits.port_threads=2"
SEPARATE_SENDERS = "--set=limits.sender_threads=4"
# The threads whose work more processors cannot divide. The ports' pools are not among them.
THREADS = ("protocol", "send", "log")
ROLES = ("leader", "follower")

# Enough appends in flight to fill the entries.
SINGLE = "--clients 16 --connections 4 --in-flight 256 --batch 1"
LOADS = {"bulk": "bulk, records of 1 kB", "single": "single appends of 256 bytes", "kafka": "Kafka, records of 1 KiB"}
DEFAULT_LOADS = {"one caller": callers(1, 1), "64 callers": callers(64, 4), "bulk": alone.BULK}


@dataclass(frozen=True)
class Layout:
    nodes: int
    mtu: int
    loads: tuple[str, ...]
    retention: str = "200M"

    def name(self, load: str) -> str:
        return f"{load} {self.nodes} {self.mtu}"


LAYOUTS = [
    Layout(3, 1500, ("bulk", "single")),
    Layout(5, 1500, ("bulk",)),
    Layout(3, 9000, ("bulk", "single")),
    Layout(5, 9000, ("bulk",)),
    # This load ends by reading its topic from the start, so the nodes must retain all of it.
    Layout(3, 1500, ("kafka",), retention="900M"),
]
COMPARED = [Layout(nodes, 1500, ("bulk",)) for nodes in (3, 5)]

# The microseconds that each thread of a node has spent on a record, with the thread's name.
ThreadTimes = list[tuple[str, float]]


class Nodes:
    """The nodes of `graven dev` in a network namespace, with n1 as their leader."""

    def __init__(self, bench: Bench, home: Path, processes: ExitStack, layout: Layout, options: list[str]) -> None:
        self.bench = bench
        self.client: list[Word] = [bench.program("graven"), "--client", home / "dev/client.toml"]
        self.host = Host("127.0.0.1", processes)
        self.host.run("ip", "link", "set", "lo", "mtu", str(layout.mtu))

        retention = f"--set=retention.bytes={layout.retention}"
        settings = [retention, "--set=raft.election_ms=1000", "--set=wal.segment_bytes=64M"]
        command: list[Word] = [bench.program("graven"), "dev", "-q", "--dir", home / "dev", f"--nodes={layout.nodes}"]
        dev = self.host.start(*command, *settings, *options, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        processes.callback(dev.wait)
        processes.callback(dev.terminate)
        if not dev.stdout or not dev.stdout.readline().startswith("ready"):
            raise Failed("`graven dev` did not start")

        self.pids = [int(file.read_text()) for file in sorted(home.glob("dev/n*/graven.pid"))]
        self.host.run(*self.client, "transfer", "n1")

    def append(self, load: str) -> list[ThreadTimes]:
        before = [thread_seconds(pid) for pid in self.pids]
        # Without a warm-up, whose records would not be counted.
        arguments = f"bench append --json --cold --seconds {self.bench.size(2)} {load}"
        found = checked(self.host.run(*self.client, *arguments.split()))
        if found["elections"] or not found["records"]:
            raise Failed("n1 did not lead all the time")

        scale = 1e6 / found["records"]
        return [
            [(thread[0], scale * (total - earlier.get(thread, 0))) for thread, total in thread_seconds(pid).items()]
            for pid, earlier in zip(self.pids, before, strict=True)
        ]

    def produce(self) -> list[ThreadTimes]:
        pids = ",".join(map(str, self.pids))
        arguments = f"--brokers 127.0.0.1:5473 --pids {pids} --partitions 100 --seconds {self.bench.size(2)}"
        found = json.loads(self.host.run(self.bench.program("pipeline"), *arguments.split()))
        # The busiest node, which is the leader, comes first.
        return [list(threads.items()) for threads in found["live"]["threads_us"]]

    def run(self, load: str) -> list[ThreadTimes]:
        return self.produce() if load == "kafka" else self.append(BULK if load == "bulk" else SINGLE)


@contextmanager
def started(bench: Bench, layout: Layout, *options: str) -> Iterator[Nodes]:
    with machine() as (home, processes):
        nodes = Nodes(bench, home, processes, layout, list(options))
        # The first load also pays for the memory of the segments.
        nodes.run("bulk")
        yield nodes


def add_threads(figures: Figures, name: str, nodes: list[ThreadTimes]) -> None:
    """Adds the time of the busiest thread of each kind, on the leader and on any follower."""
    for role, of_role in zip(ROLES, (nodes[:1], nodes[1:]), strict=True):
        for kind in THREADS:
            times = [us for threads in of_role for thread, us in threads if thread.startswith(f"graven-{kind}")]
            if any(times):
                figures.add(f"{name} {role} {kind}", max(times))


def measure_ceilings(bench: Bench, figures: Figures, layout: Layout, prefix: str, *options: str) -> None:
    names = {load: prefix + layout.name(load) for load in layout.loads}
    expected = [f"{name} leader protocol" for name in names.values()]
    with figures.attempt(*expected), started(bench, layout, *options) as nodes:
        for load, name in names.items():
            add_threads(figures, name, nodes.run(load))


def measure_defaults(bench: Bench, figures: Figures, prefix: str) -> None:
    with figures.attempt(*(prefix + name for name in DEFAULT_LOADS)), bench.cluster() as cluster:
        for name, load in DEFAULT_LOADS.items():
            figures.add(prefix + name, cluster.measure(f"{load} --seconds {bench.size(2)}")["records_per_second"])


def compare_defaults(bench: Bench, baseline: Bench, figures: Figures) -> None:
    """Measures both versions in alternating order, because a run can slow down the next one."""
    versions = [(bench, ""), (baseline, "baseline ")]
    for number in range(bench.size(ROUNDS)):
        for version, prefix in in_turn(number, versions):
            measure_defaults(version, figures, prefix)


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    baseline = replace(bench, programs=bench.baseline) if bench.baseline else None
    if baseline:
        compare_defaults(bench, baseline, figures)

    for number in range(bench.size(ROUNDS) if baseline else bench.rounds):
        # The comparison may have more rounds than the other figures.
        for layout in LAYOUTS if number < bench.rounds else COMPARED:
            versions = [partial(measure_ceilings, bench, figures, layout, "", SEPARATE_PORTS, SEPARATE_SENDERS)]
            if baseline and (bulk := replace(layout, loads=("bulk",))) in COMPARED:
                versions.append(partial(measure_ceilings, baseline, figures, bulk, "baseline ", SEPARATE_PORTS))
            for measure_version in in_turn(number, versions):
                measure_version()


def busiest(figures: Figures, name: str, roles: tuple[str, ...]) -> tuple[float | str, str]:
    """The median time of the busiest thread on nodes with these roles, and which thread that is."""
    if isinstance(missing := figures.median(f"{name} leader protocol"), str):
        return missing, ""

    medians = {f"{role}, {kind}": figures.median(f"{name} {role} {kind}") for role in roles for kind in THREADS}
    return max((us, thread) for thread, us in medians.items() if not isinstance(us, str))


def render_baseline(figures: Figures) -> str:
    def cells(what: str, now: float | str, before: float | str) -> list[str]:
        quotient = "" if isinstance(now, str) or isinstance(before, str) else now / before
        return [what, show(now), show(before), show(quotient, 2)]

    rows = []
    for layout in COMPARED:
        times = [busiest(figures, prefix + layout.name("bulk"), ("leader",))[0] for prefix in ("", "baseline ")]
        rows.append(cells(f"the leader's busiest thread in bulk, {layout.nodes} nodes, MTU 1,500, us a kB", *times))
    for name in DEFAULT_LOADS:
        what = f"{name} with default settings and threads, on the disk, records/s"
        rows.append(cells(what, figures.median(name), figures.median(f"baseline {name}")))
    return table(["", "measured", "version 0.1.5", "quotient"], rows)


def render(figures: Figures) -> str:
    rows = []
    for load, what in LOADS.items():
        for layout in (layout for layout in LAYOUTS if load in layout.loads):
            us, thread = busiest(figures, layout.name(load), ROLES)
            ceiling = us if isinstance(us, str) else 1e6 / us
            rows.append([what, str(layout.nodes), f"{layout.mtu:,}", thread, show(us), show(ceiling, 2)])

    ceilings = table(["load", "nodes", "MTU", "busiest thread", "us a record", "ceiling, records/s"], rows)
    return ceilings + ("\n" + render_baseline(figures) if "baseline bulk" in figures.samples else "")
