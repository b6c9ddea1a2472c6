"""What one caller gains from batches and from appends in flight, on loopback and at a round trip of 20 ms."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import product

from bench import Bench, checked
from figures import Figures, Skipped, show, table
from peers import Peers
from regions import MEGABITS, Graven

# isort: split
# `regions` has added the directory of this module to the path.
from hosts import Network, missing_prerequisite

# The records in an append, and the appends in flight.
LOADS = list(product((1, 16, 256), (1, 8, 64)))


def names(path: str) -> list[str]:
    return [f"{path} {batch} {in_flight} {figure}" for batch, in_flight in LOADS for figure in ("rate", "p99")]


def measure_loads(figures: Figures, path: str, run: Callable[[str], str]) -> None:
    for batch, in_flight in LOADS:
        load = f"--clients 1 --connections 1 --batch {batch} --in-flight {in_flight}"
        found = checked(run(f"bench append --json --seconds 1 {load}"))

        figures.add(f"{path} {batch} {in_flight} rate", found["records_per_second"])
        figures.add(f"{path} {batch} {in_flight} p99", found["p99_us"] / 1000)


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    for _round in range(bench.rounds):
        with figures.attempt(*names("loopback")), bench.cluster() as cluster:
            measure_loads(figures, "loopback", cluster.run)

        with figures.attempt(*names("distant")), bench.directory() as home, ExitStack() as processes:
            if reason := missing_prerequisite():
                raise Skipped(reason)

            network = Network(bench.program("links"), processes)
            link = partial(network.link, network.hosts, round_trip_ms=20, megabits=MEGABITS)
            measure_loads(figures, "distant", Graven(bench, home, network, link).cluster.run)


def render(figures: Figures) -> str:
    rows = []
    for batch, in_flight in LOADS:
        columns = product(("loopback", "distant"), ("rate", "p99"))
        cells = [show(figures.median(f"{path} {batch} {in_flight} {figure}")) for path, figure in columns]
        rows.append([str(batch), str(in_flight), *cells])

    return table(
        ["records an append", "in flight", "loopback, records/s", "p99, ms", "20 ms, records/s", "p99, ms"], rows
    )
