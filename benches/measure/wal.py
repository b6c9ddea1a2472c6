"""graven-wal's `Journal` beside okaywal, raft-engine and raft-log, as measured by benches/wal-peers."""

from dataclasses import dataclass

from bench import Bench, Command, output
from figures import Figures, Row, show, table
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
    # The peers that count for the ratio.
    rivals: tuple[str, ...] = PEERS

    def figure(self, library: str) -> str:
        return f"{library} {self.load}, {self.unit}"

    def cells(self, figures: Figures) -> list[str]:
        own = self.figure("journal")
        peers = [show(figures.median(self.figure(peer))) if self.rivals else "" for peer in PEERS]

        ratios = [Row(self.what, self.unit, own, self.figure(peer)).ratio(figures) for peer in self.rivals]
        # If one rival's figure is missing, the best is unknown.
        lowest = min((ratio or 0 for ratio in ratios), default=0)
        return [f"{self.what}, {self.unit}", show(figures.median(own)), *peers, show(lowest or "", 2)]


COMPARISONS = [
    Comparison("one thread", "threads 1", "appends/s"),
    Comparison("16 threads", "threads 16", "appends/s"),
    Comparison("64 threads", "threads 64", "appends/s"),
    Comparison("1,024 async tasks", "tasks 1024", "appends/s", rivals=()),
    Comparison("bulk", "bulk", "MB/s"),
    Comparison("opening 500 MB", "open", "ms"),
    Comparison("reading in order, with copies", "scan copied", "MB/s"),
    Comparison("reading in order, borrowed", "scan borrowed", "MB/s"),
    Comparison("reading at random", "random", "reads/s", rivals=("okaywal", "raft-engine")),
    Comparison("an item of 32 bytes on disk, in batches of 100", "size in batches of 100", "bytes"),
    Comparison("the same item, synced alone", "size in batches of 1", "bytes"),
]
# The rows of the second table, by the names that the program prints.
GROWTH = {
    "open, ms": "opening, ms",
    "resident after opening, MiB": "resident memory after opening, MiB",
    "anonymous after opening, MiB": "the same without maps, MiB",
    "resident after reading, MiB": "resident memory after reading everything, MiB",
    "anonymous after reading, MiB": "the same without maps, MiB",
}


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


def render(figures: Figures, machine: str | None) -> str:
    comparisons = table(["", "`Journal`", *PEERS, "ratio to the best"], [row.cells(figures) for row in COMPARISONS])

    rows = []
    for name, what in GROWTH.items():
        small = figures.median(f"journal small: {name}")
        large = figures.median(f"journal large: {name}")
        factor = "" if isinstance(small, str) or isinstance(large, str) else show(large / small, 2)
        rows.append([what, show(small), show(large), factor])
    growth = table(["`Journal` in a fresh process", "0.5 GB", "5 GB", "factor"], rows)

    return f"{comparisons}\n{growth}" + (f"\nBoth tables were measured on {machine}.\n" if machine else "")
