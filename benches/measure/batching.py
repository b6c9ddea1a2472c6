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

# The records in an append.
BATCHES = (1, 16, 256)
IN_FLIGHT = (1, 8, 64)
LOADS = list(product(BATCHES, IN_FLIGHT))
PATHS = {"loopback": "loopback", "distant": "20 ms"}


def names(path: str) -> list[str]:
    return [f"{path} {batch} {in_flight} {figure}" for batch, in_flight in LOADS for figure in ("rate", "p99")]


def measure_loads(figures: Figures, path: str, run: Callable[[str], str]) -> None:
    for batch, in_flight in LOADS:
        load = f"--clients 1 --connections 1 --batch {batch} --in-flight {in_flight}"
        found = checked(run(f"bench append --live --json --seconds 1 {load}"))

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
    """Each load's rate and p99, relative to single appends with one in flight on the same path."""

    def cell(path: str, batch: int, in_flight: int) -> str:
        rate = figures.quotient(f"{path} {batch} {in_flight} rate", f"{path} 1 1 rate")
        p99 = figures.quotient(f"{path} {batch} {in_flight} p99", f"{path} 1 1 p99")
        return f"{show(rate, 2)} ({show(p99, 2)})"

    rows = []
    for (path, what), batch in product(PATHS.items(), BATCHES):
        rows.append([what, str(batch), *(cell(path, batch, in_flight) for in_flight in IN_FLIGHT)])
    return table(["round trip", "records an append", *(f"{count} in flight" for count in IN_FLIGHT)], rows)
