"""graven-wal's `Journal` beside okaywal, raft-engine and raft-log, as measured by benches/wal-peers."""

from dataclasses import dataclass

from bench import Bench, Command, output
from figures import Figures, Row, show, table, with_unit
from peers import Peers

PROGRAM = "wal-peers"
PEERS = ("okaywal", "raft-engine", "raft-log")
ROUNDS = 5
# Enough for a slow disk to write the logs that are read.
PATIENCE_S = 1800


@dataclass(frozen=True)
class Comparison:
    """A row of the table. `load` and `unit` form the name that the program prints."""

    what: str
    load: str
    unit: str
    # The peers that have a comparable figure.
    rivals: tuple[str, ...] = PEERS

    def figure(self, library: str) -> str:
        return f"{library} {self.load}, {self.unit}"

    def cells(self, figures: Figures) -> list[str]:
        own = self.figure("journal")
        rows = [Row(self.what, self.unit, own, self.figure(peer) if peer in self.rivals else None) for peer in PEERS]
        return [self.what, with_unit(figures.median(own), self.unit), *(show(row.ratio(figures), 2) for row in rows)]


COMPARISONS = [
    Comparison("one thread", "threads 1", "appends/s"),
    Comparison("16 threads", "threads 16", "appends/s"),
    Comparison("64 threads", "threads 64", "appends/s"),
    Comparison("1,024 async tasks", "tasks 1024", "appends/s", rivals=()),
    Comparison("bulk", "bulk", "MB/s"),
    Comparison("opening 500 MB", "open", "ms"),
    Comparison("reading in order", "scan copied", "MB/s"),
    Comparison("the same without copying", "scan borrowed", "MB/s"),
    Comparison("reading at random", "random", "reads/s", rivals=("okaywal", "raft-engine")),
    Comparison("size of a 32-byte item, batched", "size in batches of 100", "bytes"),
    Comparison("the same, synced alone", "size in batches of 1", "bytes"),
]
# The figures of a small and of a large journal, by the names that the program prints.
GROWTH = ("open, ms", "resident after reading, MiB")


def measure(bench: Bench, _peers: Peers, figures: Figures) -> None:
    expected = [row.figure(library) for row in COMPARISONS for library in ("journal", *row.rivals)]
    expected += [f"journal {size}: {name}" for name in GROWTH for size in ("small", "large")]

    with figures.attempt(*expected):
        command: Command = [bench.program(PROGRAM), bench.scratch, "--samples"]
        command += ["--tiny"] if bench.is_tiny else ["--rounds", str(ROUNDS)]

        bench.settle()
        for line in output(command, patience_s=PATIENCE_S).splitlines():
            name, library, value = line.split("\t")
            figures.add(f"{library} {name}", float(value))


def render(figures: Figures) -> str:
    head = ["", "`Journal`", *(f"to {peer}" for peer in PEERS)]
    comparisons = table(head, [row.cells(figures) for row in COMPARISONS])

    opening, memory = (show(figures.quotient(f"journal large: {name}", f"journal small: {name}"), 2) for name in GROWTH)
    growth = f"A journal ten times as large takes {opening} times as long to open, and {memory} times the memory."
    return f"{comparisons}\n{growth}\n"
