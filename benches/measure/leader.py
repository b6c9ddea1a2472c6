"""The ceilings of one leader: the processor time that the busiest thread of any node takes for a record.

The nodes keep their files in memory, and share a loopback device with a stated MTU. They have the
threads of a larger machine, with a sender for each follower. The loads fill the entries; a lighter
load takes more time for a record, because fewer records share an entry. The time of the log thread
includes the allocation of memory for the files, and varies most.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench import Bench, checked, thread_seconds
from figures import Failed, Figures, show, table
from peers import Peers
from zones import BULK, machine

# isort: split
# `zones` has added the directory of this module to the path.
from hosts import Host, Word

# As on a larger machine. With two processors, the protocol thread would also serve sockets and followers.
SEPARATE_THREADS = ("--set=limits.port_threads=2", "--set=limits.sender_threads=4")
# The threads whose work more processors cannot divide. The ports' pools are not among them.
THREADS = ("protocol", "send", "log")
ROLES = ("leader", "follower")

# Enough appends in flight to fill the entries.
SINGLE = "--clients 16 --connections 4 --in-flight 256 --batch 1"
LOADS = {"bulk": "bulk, 1 kB", "single": "single appends", "kafka": "Kafka's producers, 1 KiB"}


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

# The microseconds that each thread of a node has spent on a record, with the thread's name.
ThreadTimes = list[tuple[str, float]]


class Nodes:
    """The nodes of `graven dev` in a network namespace, with n1 as their leader."""

    def __init__(self, bench: Bench, home: Path, processes: ExitStack, layout: Layout) -> None:
        self.bench = bench
        self.client: list[Word] = [bench.program("graven"), "--client", home / "dev/client.toml"]
        self.host = Host("127.0.0.1", processes)
        self.host.run("ip", "link", "set", "lo", "mtu", str(layout.mtu))

        retention = f"--set=retention.bytes={layout.retention}"
        settings = [retention, "--set=raft.election_ms=1000", "--set=wal.segment_bytes=64M", *SEPARATE_THREADS]
        command: list[Word] = [bench.program("graven"), "dev", "-q", "--dir", home / "dev", f"--nodes={layout.nodes}"]
        dev = self.host.start(*command, *settings, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        processes.callback(dev.wait)
        processes.callback(dev.terminate)
        if not dev.stdout or not dev.stdout.readline().startswith("ready"):
            raise Failed("`graven dev` did not start")

        self.pids = [int(file.read_text()) for file in sorted(home.glob("dev/n*/graven.pid"))]
        self.host.run(*self.client, "transfer", "n1")

    def append(self, load: str) -> list[ThreadTimes]:
        before = [thread_seconds(pid) for pid in self.pids]
        # Without a warm-up, whose records would not be counted.
        arguments = f"bench append --live --json --cold --seconds {self.bench.size(2)} {load}"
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
def started(bench: Bench, layout: Layout) -> Iterator[Nodes]:
    with machine() as (home, processes):
        nodes = Nodes(bench, home, processes, layout)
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


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    for _round in range(bench.rounds):
        for layout in LAYOUTS:
            expected = [f"{layout.name(load)} leader protocol" for load in layout.loads]
            with figures.attempt(*expected), started(bench, layout) as nodes:
                for load in layout.loads:
                    add_threads(figures, layout.name(load), nodes.run(load))


def ceiling(figures: Figures, name: str) -> float | str:
    """The records a second that would fill the busiest thread of any node."""
    if isinstance(missing := figures.median(f"{name} leader protocol"), str):
        return missing

    medians = [figures.median(f"{name} {role} {kind}") for role in ROLES for kind in THREADS]
    return 1e6 / max(us for us in medians if not isinstance(us, str))


def render(figures: Figures) -> str:
    mtus = sorted({layout.mtu for layout in LAYOUTS})

    rows = []
    for load, what in LOADS.items():
        layouts = [layout for layout in LAYOUTS if load in layout.loads]
        for nodes in sorted({layout.nodes for layout in layouts}):
            by_mtu = {layout.mtu: ceiling(figures, layout.name(load)) for layout in layouts if layout.nodes == nodes}
            rows.append([what, str(nodes), *(show(by_mtu.get(mtu, ""), 2) for mtu in mtus)])
    return table(["ceiling, records/s", "nodes", *(f"MTU {mtu:,}" for mtu in mtus)], rows)
