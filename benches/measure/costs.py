#!/usr/bin/env python3
"""Counts what a record costs the leader and a follower, in embedded nodes and in daemons.

Needs Linux, valgrind and strace. Each cell is the median of the rounds, and its spread is half of
their range. An embedded leader's process also runs the callers, so its counts include them.

A tool that counts also slows the nodes down, which changes how many records share an entry. So each
tool has runs of its own: callgrind counts instructions and allocations in user space, and strace
counts system calls. Packets are the calls that send, each of which may carry several datagrams.
Sleeps are the voluntary context switches of an undisturbed run, including the waits for the disk.
"""

import argparse
import json
import re
import shutil
import signal
import statistics
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path

sys.dont_write_bytecode = True

from bench import Bench, Command, Process, field_of, output, thread_files  # noqa: E402
from fastest_clusters import Daemons, Embedded, Graven  # noqa: E402
from fastest_proof import straced  # noqa: E402
from figures import Failed, show, table  # noqa: E402
from peers import Peers  # noqa: E402
from run import BUILD, TARGET, build_release  # noqa: E402

COUNTS = ["instructions", "allocations", "system calls", "packets", "sleeps"]
ROLES = ["leader", "follower"]
ALLOCATORS = "malloc|calloc|realloc|posix_memalign|mi_(?:malloc|zalloc|realloc)(?:_aligned)?"
SENDS = ["sendmsg", "sendmmsg", "sendto", "writev"]
CALLGRIND = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--compress-strings=no", "--dump-line=no"]
WARM_UP_MS = 500


class Profiled(Graven):
    def wrapper(self) -> Command:
        return [*CALLGRIND, f"--callgrind-out-file={self.home}/callgrind.%p"]


class SlowEmbedded(Embedded):
    # Nodes under a tool can miss the default timeout.
    settings = ("raft.election_ms=2000",)


class SlowDaemons(Daemons):
    settings = SlowEmbedded.settings


class ProfiledEmbedded(Profiled, SlowEmbedded):
    pass


class ProfiledDaemons(Profiled, SlowDaemons):
    pass


@dataclass(frozen=True)
class Load:
    """`call` is one of the calls of the program `embedded`."""

    call: str
    in_flight: int

    def name(self) -> str:
        return f"{self.call} {self.in_flight}"


EMBEDDED_LOADS = [*(Load("submit", in_flight) for in_flight in (1, 64, 1024)), Load("submit_window", 1024)]
DAEMON_LOADS = [Load("append", in_flight) for in_flight in (1, 64, 1024)]

# Counts for one node while its context is open, and adds the result to the counter.
Meter = Callable[[Graven, Process, Counter[str]], AbstractContextManager[None]]


@contextmanager
def callgrind(cluster: Graven, node: Process, counts: Counter[str]) -> Iterator[None]:
    pid = node.process.pid
    output(["vgdb", f"--pid={pid}", "zero"])
    yield
    output(["vgdb", f"--pid={pid}", "dump"])

    (dump,) = cluster.home.glob(f"callgrind.{pid}.*")
    profile = dump.rename(profile_of(cluster, node)).read_text()
    counts["instructions"] = sum(map(int, re.findall(r"^totals: (\d+)", profile, re.MULTILINE)))
    counts["allocations"] = sum(map(int, re.findall(rf"^cfn=(?:{ALLOCATORS})\ncalls=(\d+)", profile, re.MULTILINE)))


def profile_of(cluster: Graven, node: Process) -> Path:
    return cluster.home / f"profile.{node.process.pid}"


@contextmanager
def strace(cluster: Graven, node: Process, counts: Counter[str]) -> Iterator[None]:
    summary = cluster.home / f"strace.{node.process.pid}"
    with straced(node, summary, ["--summary-only", "--summary-columns=name,calls"]):
        yield

    calls = dict(re.findall(r"^(\w+) +(\d+)$", summary.read_text(), re.MULTILINE))
    counts["system calls"] = int(calls["total"])
    counts["packets"] = sum(int(calls.get(name, 0)) for name in SENDS)


@contextmanager
def sleeps(_cluster: Graven, node: Process, counts: Counter[str]) -> Iterator[None]:
    def by_thread() -> Counter[tuple[str, str]]:
        statuses = thread_files(node.process.pid, "status")
        return Counter({thread: field_of(text, "voluntary_ctxt_switches") for thread, text in statuses.items()})

    before = by_thread()
    yield
    counts["sleeps"] = (by_thread() - before).total()


RUNS: list[tuple[type[Graven], list[Load], list[Meter]]] = [
    (ProfiledEmbedded, EMBEDDED_LOADS, [callgrind]),
    (SlowEmbedded, EMBEDDED_LOADS, [sleeps, strace]),
    (ProfiledDaemons, DAEMON_LOADS, [callgrind]),
    (SlowDaemons, DAEMON_LOADS, [sleeps, strace]),
]


class Samples:
    """The counts for one record, by load, role and kind."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.values: dict[tuple[Load, str, str], list[float]] = defaultdict(list)

    def take(self, cluster: Graven, load: Load, meter: Meter) -> None:
        def run(milliseconds: int) -> int:
            command = f"timed {load.name()} {self.options.bytes} {milliseconds}"
            return int(json.loads(cluster.source.ask(command))["records"])

        run(WARM_UP_MS)
        nodes = cluster.nodes()
        counts: list[Counter[str]] = [Counter() for _ in nodes]
        # All nodes are metered, so that none is faster than the others.
        with ExitStack() as meters:
            for node, counted in zip(nodes, counts, strict=True):
                meters.enter_context(meter(cluster, node, counted))
            records = run(self.options.milliseconds)
        if cluster.nodes()[0] is not nodes[0]:
            raise Failed("the leader has changed")

        for role, node, counted in zip(ROLES, nodes, counts, strict=False):
            for kind, count in counted.items():
                self.values[load, role, kind].append(count / records)
            if self.options.profiles and meter is callgrind:
                shutil.copy(profile_of(cluster, node), self.options.profiles / f"{load.call}.{load.in_flight}.{role}")

    def cell(self, load: Load, role: str, kind: str) -> str:
        values = self.values[load, role, kind]
        if not values:
            return ""

        median = statistics.median(values)
        if median == 0:
            raise Failed(f"no {kind} were counted at the {role} of {load.name()}")
        return f"{show(median)} ± {(max(values) - min(values)) / 2 / median:.0%}"


def parse_options() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    loads = [load.name() for load in EMBEDDED_LOADS + DAEMON_LOADS]
    tools = [meter.__name__ for meter in (callgrind, strace, sleeps)]
    add = parser.add_argument
    add("--loads", nargs="+", choices=loads, default=loads, metavar="LOAD", help=f"of {loads}")
    add("--tools", nargs="+", choices=tools, default=tools)
    add("--programs", type=path, metavar="DIR", help=f"the output of `{BUILD}`, instead of building")
    add("--profiles", type=path, metavar="DIR", help="keeps the last round's profiles, for callgrind_annotate")
    add("--bytes", type=int, default=64, help="of a record")
    add("--milliseconds", type=int, default=2000, help="of a round")
    add("--rounds", type=int, default=3)
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    programs = options.programs or build_release(BUILD, TARGET)
    for directory in filter(None, [TARGET, options.profiles]):
        directory.mkdir(parents=True, exist_ok=True)

    samples = Samples(options)
    with tempfile.TemporaryDirectory(dir=TARGET) as scratch:
        bench = Bench(programs, Path(scratch), options.rounds, is_tiny=False)
        for kind, all_loads, all_meters in RUNS:
            loads = [load for load in all_loads if load.name() in options.loads]
            meters = [meter for meter in all_meters if meter.__name__ in options.tools]
            if not loads or not meters:
                continue

            with kind.started(bench, Peers(Path(scratch))) as cluster:
                assert isinstance(cluster, Graven)
                for _round, load, meter in product(range(bench.rounds), loads, meters):
                    samples.take(cluster, load, meter)

    loads = [load for load in EMBEDDED_LOADS + DAEMON_LOADS if load.name() in options.loads]
    rows = []
    for load, role in product(loads, ROLES):
        rows.append([load.name(), role, *(samples.cell(load, role, kind) for kind in COUNTS)])
    print(table(["call, in flight", "node", *COUNTS], rows), end="")


if __name__ == "__main__":
    main()
