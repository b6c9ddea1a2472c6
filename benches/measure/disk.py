"""The log against the raw disk, by sync method and batch size, as `graven bench fsync` measures them."""

from bench import Bench
from figures import Figures, Row, show
from peers import Peers

# The benchmark's name of each method, and its value of `wal.sync`.
METHODS = {"pwrite+fdatasync": "fdatasync", "dsync": "dsync", "direct+dsync": "direct"}
BATCHES = {512: "512 B", 4 << 10: "4 KiB", 64 << 10: "64 KiB", 1 << 20: "1 MiB"}
HEAD = ["`wal.sync`", "batch", "log, syncs/s", "raw file, syncs/s", "ratio", "log, MB/s", "log, p99 us"]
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


def cells(figures: Figures) -> list[list[str]]:
    rows = []
    for method, setting in METHODS.items():
        for batch, size in BATCHES.items():
            name = f"{method} {batch}"
            rates = Row(name, "syncs/s", f"{name} log", f"{name} raw").cells(figures)[1:]
            details = [show(figures.median(f"{name} {kind}")) for kind in ("MB/s", "p99")]
            rows.append([f"`{setting}`", size, *rates, *details])
    return rows
