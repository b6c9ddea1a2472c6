"""Embedded nodes beside dragonboat and hashicorp/raft: three processes, loaded from inside one of them.

All use syncs, mutual TLS and a state machine that does nothing. Each caller waits for one call at
a time. dragonboat runs on Pebble, with the better of two write buffers, and hashicorp/raft on
raft-wal.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench import PATIENCE_S, Bench, Command, Process, free_ports, in_turn, output
from figures import Failed, Figures, show, table
from peers import Peers

PEERS = ["dragonboat-8M", "dragonboat-128M", "hashicorp"]
# The number of callers, and the bytes of a record.
LOADS = [(1, 256), (64, 256), (1024, 256), (1024, 16)]
BATCH_CALLERS = 16
ROUNDS = 5
# The setting with which Go's libraries are fastest here.
GO_ENVIRONMENT = {"GOGC": "400"}


@dataclass(frozen=True)
class Run:
    """One call under one load, at the leader unless it says otherwise."""

    call: str
    callers: int
    size: int
    is_at_follower: bool = False

    def name(self, library: str = "graven") -> str:
        return f"{library} {self.call} {self.callers} {self.size}" + (" at a follower" if self.is_at_follower else "")


PROPOSALS = [Run("propose", callers, size) for callers, size in LOADS]
SUBMISSIONS = [Run("submit", callers, size, follower) for follower in (False, True) for callers, size in LOADS]
BATCHES = [Run("submit_batch", BATCH_CALLERS, size) for size in (256, 16)]


@contextmanager
def cluster(bench: Bench, program: Path, library: str) -> Iterator[list[Process]]:
    """Yields the nodes, with the leader first."""
    bench.settle()
    port = free_ports(30)
    with bench.directory() as home, ExitStack() as running:
        addresses = [f"--node=n{node}=127.0.0.1:{port + 10 * (node - 1)}" for node in (1, 2, 3)]
        segments = f"--set=wal.segment_bytes={bench.segment_mib()}M"
        output([bench.program("graven"), "init", "--dir", home / "nodes", segments, *addresses])
        command: Command = [program, library, home / "nodes"]
        nodes = [Process([*command, str(node), str(port)], running, GO_ENVIRONMENT) for node in (1, 2, 3)]

        deadline = time.monotonic() + PATIENCE_S
        while not (leaders := [node for node in nodes if node.ask("leads") == "true"]):
            if time.monotonic() > deadline:
                raise Failed(f"{library} elects no leader")
            time.sleep(0.1)
        yield sorted(nodes, key=lambda node: node is not leaders[0])


def measure_library(bench: Bench, peers: Peers, figures: Figures, library: str) -> None:
    runs = PROPOSALS if library in PEERS else PROPOSALS + SUBMISSIONS + BATCHES
    # Calls with the same load follow each other, because their figures are compared.
    runs = sorted(runs, key=lambda run: (run.callers, run.size))

    with figures.attempt(*(run.name(library) for run in runs)):
        program = peers.raft_libraries() if library in PEERS else bench.program("embedded")
        with cluster(bench, program, library) as nodes:
            # Lets every library create its first files before it is measured.
            nodes[0].ask(f"propose 1024 256 {bench.size(3000, 100)}")
            for run in runs:
                node = nodes[1] if run.is_at_follower else nodes[0]
                load = f"{run.call} {run.callers} {run.size}"
                # Opens the node's session, and lets a follower catch up.
                node.ask(f"{load} 100")
                rate = node.ask(f"{load} {bench.size(1500, 200)}")
                figures.add(run.name(library), float(rate))


def measure(bench: Bench, peers: Peers, figures: Figures) -> None:
    for number in range(bench.size(ROUNDS)):
        for library in in_turn(number, ["graven", *PEERS]):
            measure_library(bench, peers, figures, library)


def best(figures: Figures, names: list[str]) -> str:
    """The name of the highest figure, or of one that is missing."""

    def rank(name: str) -> float:
        median = figures.median(name)
        return float("inf") if isinstance(median, str) else median

    return max(names, key=rank)


def render(figures: Figures) -> str:
    rows = []
    for run in PROPOSALS:
        own = run.name()
        dragonboat = best(figures, [run.name(library) for library in PEERS if library.startswith("dragonboat")])
        submits = [Run("submit", run.callers, run.size, follower).name() for follower in (False, True)]

        ratios = [figures.quotient(own, peer) for peer in (dragonboat, run.name("hashicorp"))]
        ratios += [figures.quotient(submit, own) for submit in submits]
        rows.append([f"{run.callers:,}, {run.size}", show(figures.median(own)), *(show(ratio, 2) for ratio in ratios)])

    head = ["callers, bytes", "`propose`, records/s", "to dragonboat", "to hashicorp/raft"]
    batches = [f"{show(figures.median(run.name()))} records/s of {run.size} bytes" for run in BATCHES]
    sentence = f"\n{BATCH_CALLERS} callers of `submit_batch`, with 100 records a call, reach {', or '.join(batches)}.\n"
    return table([*head, "`submit` to `propose`", "at a follower"], rows) + sentence
