"""Reads from a bucket, as `benches/cold_reads.py` measures them.

It reads 1 GB of random text from a MinIO on the same machine, behind a proxy that delays each
request. MinIO, the proxy and the reader compete with the appends for the processors.
"""

import re
import sys
from pathlib import Path

from bench import Bench, free_ports, output
from figures import Figures, Row
from peers import Peers

SCRIPT = Path(__file__).resolve().parents[1] / "cold_reads.py"
ROWS = [
    Row("first record from a bucket 50 ms away", "ms", "first"),
    Row("a stream from there, against a download", "MB/s", "stream", "download"),
    Row("the whole log from there", "MB/s", "log", "download"),
    Row("p99 of appends meanwhile", "us", "p99 meanwhile", "p99 before", is_repeated=True),
]
PATTERNS = {
    "first": r"first old record: (\d+) ms",
    "stream": r"reading one stream: ([\d.]+) MB/s",
    "log": r"reading the whole log: ([\d.]+) MB/s",
    "download": r"plain download: ([\d.]+) MB/s",
    "p99 before": r"p99 of appends: (\d+) us",
    "p99 meanwhile": r"beside a reader (\d+) us",
}


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    with figures.attempt(*PATTERNS):
        sizes = "--megabytes 1000 --seconds 3"
        if bench.is_tiny:
            sizes = "--megabytes 24 --seconds 1 --local-bytes 2M --log-bytes 2M --segment-bytes 1M"
        places = ["--dir", str(bench.scratch), "--base-port", str(free_ports(50))]
        printed = output(
            [sys.executable, "-B", SCRIPT, bench.program("graven"), *sizes.split(), *places], patience_s=900
        )
        print(printed, file=sys.stderr)
        for name, pattern in PATTERNS.items():
            figures.add(name, float(re.findall(pattern, printed)[0]))
