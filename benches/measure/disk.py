"""The log against the raw disk, by sync method and batch size, as `graven bench fsync` measures them.

One writer syncs after each batch, without Raft or a network. The raw file is zero-filled like a
segment. The log writes 160 bytes of headers besides each batch, so its writes are not aligned to
blocks. For `direct`, the raw file uses `O_DSYNC` and the log a separate `fdatasync`.
"""

from bench import Bench
from figures import Figures, show, table
from peers import Peers

# The benchmark's name of each method, and its value of `wal.sync`.
METHODS = {"pwrite+fdatasync": "fdatasync", "dsync": "dsync", "direct+dsync": "direct"}
BATCHES = {512: "512 B", 4 << 10: "4 KiB", 64 << 10: "64 KiB", 1 << 20: "1 MiB"}
KINDS = ("log", "raw", "MB/s", "p99")


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    arguments = "fsync --size 4M --seconds 0.01" if bench.is_tiny else "fsync"
    names = [f"{method} {batch} {kind}" for method in METHODS for batch in BATCHES for kind in KINDS]

    for _round in range(bench.rounds):
        with figures.attempt(*names):
            for row in bench.measure(arguments)["wal"]:
                name = f"{row['method']} {row['batch_bytes']}"
                figures.add(f"{name} log", row["syncs_per_second"])
                figures.add(f"{name} raw", row["raw_same_method"]["syncs_per_second"])
                figures.add(f"{name} MB/s", row["mb_per_second"])
                figures.add(f"{name} p99", row["p99_us"])


def render(figures: Figures) -> str:
    """The figures of the default method, and the speed of the other methods relative to it."""
    default, *others = METHODS

    rows = []
    for batch, size in BATCHES.items():
        name = f"{default} {batch}"
        measured = [show(figures.median(f"{name} {kind}")) for kind in ("log", "MB/s", "p99")]
        ratios = [figures.quotient(f"{name} log", f"{name} raw")]
        ratios += [figures.quotient(f"{method} {batch} log", f"{name} log") for method in others]
        rows.append([size, *measured, *(show(ratio, 2) for ratio in ratios)])

    head = ["batch", "syncs/s", "MB/s", "p99, us", "ratio to a raw file"]
    return table([*head, *(f"`{METHODS[method]}`" for method in others)], rows)
