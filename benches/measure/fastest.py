"""graven beside two fast logs that sync: ultima_cluster and Aeron Cluster.

Each system has three processes on loopback, and machines that do nothing. Only one cluster runs at
a time. A load keeps 1, 64 or 1,024 records in flight, from the leader's process or from a fourth.
Each peer does that from one thread. graven does it from one task, and with a task for each record.

The peers' threads poll, so each peer runs twice: with idle threads that yield, and with ones that
nap. Its rate is the higher of the two, and its processor time the lower.

`fastest_proof.py` shows first that every system waits for its syncs. As a control, that proof must
fail for both peers with their syncs turned off.
"""

from dataclasses import asdict
from itertools import product

from bench import Bench, in_turn
from fastest_clusters import (
    IDLE_MODES,
    Aeron,
    Cluster,
    Daemons,
    Embedded,
    Load,
    ServedUltima,
    Ultima,
    Variant,
)
from fastest_proof import prove
from figures import Failed, Figures, show, table
from peers import Peers

ROUNDS = 5
IN_FLIGHT = (1, 64, 1024)
SIZES = (64, 256)
LOADS = [Load(in_flight, size) for in_flight, size in product(IN_FLIGHT, SIZES)]
CLUSTERS: list[type[Cluster]] = [Embedded, Daemons, Ultima, ServedUltima, Aeron]
PEER_NAMES = {"ultima": "ultima_cluster", "aeron": "Aeron Cluster"}
OWN_VARIANTS = {
    "daemons, one `Appender`": Daemons.variants[1],
    "daemons, `append` in tasks": Daemons.variants[0],
    "`submit` in one task": Embedded.variants[1],
    "`submit` in tasks": Embedded.variants[0],
}


class UnsyncedUltima(Ultima):
    durability = "eventual"


class UnsyncedAeron(Aeron):
    sync_level = 0


# graven's daemons have the log of its embedded nodes, and so need no proof of their own.
PROVEN: dict[str, type[Cluster]] = {"graven": Embedded, "ultima": Ultima, "aeron": Aeron}
CONTROLS: dict[str, type[Cluster]] = {"ultima": UnsyncedUltima, "aeron": UnsyncedAeron}


def name_of(variant: Variant, load: Load, figure: str) -> str:
    return f"{variant.place} {variant.system} {variant.mode} {load.in_flight} {load.size} {figure}"


def measure_syncs(bench: Bench, peers: Peers, figures: Figures, system: str) -> None:
    with figures.attempt(f"{system} syncs"):
        if system in CONTROLS:
            with CONTROLS[system].started(bench, peers) as cluster:
                if prove(cluster).flaw is None:
                    raise Failed(f"the proof also holds for {system} without syncs")

        with PROVEN[system].started(bench, peers) as cluster:
            proof = prove(cluster)
        if proof.flaw:
            raise Failed(f"{system} does not wait for its syncs: {proof.flaw}")
        figures.add(f"{system} syncs", proof.syncs_per_answer)


def measure_cluster(bench: Bench, peers: Peers, figures: Figures, kind: type[Cluster], number: int) -> None:
    # The idle modes of a place take turns at being first.
    ordered = reversed(kind.variants) if number % 2 else kind.variants
    variants = sorted(ordered, key=lambda variant: variant.place)
    names = [name_of(variant, load, "rate") for variant, load in product(variants, LOADS)]

    with figures.attempt(*names), kind.started(bench, peers) as cluster:
        if f"{variants[0].system} syncs" in figures.missing:
            raise Failed("this system's syncs are not proven")

        for variant in variants:
            cluster.select(variant)
            cluster.run(variant, LOADS[-1], bench.size(300, 100))

            for load in LOADS:
                cluster.run(variant, load, 100)
                for figure, value in asdict(cluster.run(variant, load, bench.size(1000, 200))).items():
                    figures.add(name_of(variant, load, figure), value)


def measure(bench: Bench, peers: Peers, figures: Figures) -> None:
    for system in PROVEN:
        measure_syncs(bench, peers, figures, system)

    for number in range(bench.size(ROUNDS)):
        for kind in in_turn(number, CLUSTERS):
            measure_cluster(bench, peers, figures, kind, number)


def lowest(ratios: list[float | str]) -> float | str:
    """The lowest ratio, or the word for why one is missing."""
    return min(ratios, key=lambda ratio: -1 if isinstance(ratio, str) else ratio)


def cells(figures: Figures, own: Variant, load: Load) -> list[str]:
    def rivals(system: str, figure: str) -> list[str]:
        return [name_of(Variant(own.place, system, mode), load, figure) for mode in IDLE_MODES]

    rate, cpu = (name_of(own, load, figure) for figure in ("rate", "cpu_us"))
    ratios = [lowest([figures.quotient(rate, rival) for rival in rivals(system, "rate")]) for system in PEER_NAMES]
    ratios.append(lowest([figures.quotient(rival, cpu) for system in PEER_NAMES for rival in rivals(system, "cpu_us")]))
    return [show(figures.median(rate)), *(show(ratio, 2) for ratio in ratios)]


def row(figures: Figures, what: str, in_flight: int) -> list[str]:
    """Each cell has a figure for each size."""
    by_size = [cells(figures, OWN_VARIANTS[what], Load(in_flight, size)) for size in SIZES]
    rates, *ratios = (" / ".join(figure) for figure in zip(*by_size, strict=True))
    # Other tables have the rates of the lighter loads.
    return [what, f"{in_flight:,}", rates if in_flight == IN_FLIGHT[-1] else "", *ratios]


def render(figures: Figures) -> str:
    rows = [row(figures, what, in_flight) for what, in_flight in product(OWN_VARIANTS, IN_FLIGHT)]
    head = ["", "in flight", "records/s", *(f"rate to {name}" for name in PEER_NAMES.values())]
    head.append("peers' processor time to graven's")

    syncs = [f"{show(figures.median(f'{system} syncs'), 2)} for {PEER_NAMES.get(system, system)}" for system in PROVEN]
    return f"{table(head, rows)}\nWith one record in flight, the syncs for each answer were {', '.join(syncs)}.\n"
