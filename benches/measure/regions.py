"""graven and NATS JetStream with three nodes on links of 100 Mbit/s. The callers are on the leader's host.

A link's queue holds one round trip, and a reordered packet is 2 ms late. The callers pipeline 32
appends of 128 kB. Throughput is the share of the link that carries records, of which headers leave
0.95 to 0.96. Acknowledgements arrive in bursts, so a run of six seconds can exceed that by a few
hundredths. The follower lacks 120 MB, and its time includes its start.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Protocol

from bench import Bench, checked, in_turn
from figures import Figures, Skipped, show, table
from peers import HERE, Peers

sys.path.append(str(HERE.parents[1] / "tests/links"))

from hosts import Network, Word, missing_prerequisite
from spread import Cluster, wait_for

MEGABITS = 100
ROUND_TRIPS_MS = (20, 80)
BULK = "bench append --live --json --clients 1 --connections 1 --in-flight 32 --size 1000 --batch 128"
ROWS = {
    "latency": "one caller, p50 in round trips",
    "pipelined": "pipelined appends",
    "second client": "beside a second client",
    "reordered": "with 1 % reordering",
    "lossy": "with 1 % loss",
    "catch up": "a follower catches up",
}


class System(Protocol):
    def latency_ms(self, seconds: int) -> float: ...

    def bytes_per_second(self, seconds: int) -> float: ...

    def start_second_client(self) -> "subprocess.Popen[str]": ...

    def catch_up_seconds(self, megabytes: int) -> float:
        """Appends while a follower is down. Returns the time from its start until it has everything."""


class Graven:
    def __init__(self, bench: Bench, home: Path, network: Network, link: Callable[[], None]) -> None:
        self.cluster = Cluster(bench.program("graven"), home, network, "60s")
        self.cluster.create(3)
        self.cluster.client = self.cluster.hosts["n1"]

        link()
        self.cluster.start(*self.cluster.hosts)
        self.cluster.lead("n1")

    def latency_ms(self, seconds: int) -> float:
        load = f"bench append --live --json --clients 1 --in-flight 1 --batch 1 --seconds {seconds}"
        return float(checked(self.cluster.run(load))["p50_us"]) / 1e3

    def bytes_per_second(self, seconds: int) -> float:
        return float(checked(self.cluster.run(f"{BULK} --seconds {seconds}"))["mb_per_second"]) * 1e6

    def start_second_client(self) -> "subprocess.Popen[str]":
        cluster = self.cluster
        cluster.client.run(*cluster.command("certs client second --role admin --dir"), cluster.home)
        file = cluster.home / "client-second/client.toml"

        load = "bench append --live -q --clients 1 --batch 1 --rate 2 --seconds 600"
        return cluster.client.start(cluster.program, "--client", file, *load.split())

    def catch_up_seconds(self, megabytes: int) -> float:
        cluster = self.cluster
        cluster.kill("n3")
        last = int(cluster.run("append", ("x" * 1000 + "\n") * 1000 * megabytes).split("..")[1])

        begun = time.monotonic()
        cluster.start("n3")
        read = cluster.command(f"read --node n3 --follow --from {last} --count 1")
        wait_for("n3 to catch up", lambda: cluster.hosts["n3"].run(*read, check=False), pause_s=0.05)
        return time.monotonic() - begun


class Nats:
    def __init__(
        self, peers: Peers, home: Path, network: Network, link: Callable[[], None], launcher: Iterable[Word] = ()
    ) -> None:
        self.server = [*launcher, peers.nats_server()]
        self.home = home
        self.hosts = {f"n{number}": network.add_host() for number in (1, 2, 3)}

        link()
        self.servers = {name: self.start(name) for name in self.hosts}
        create = partial(self.hosts["n1"].run, *self.client("create"), check=False)
        self.leader = self.hosts[wait_for("a stream", lambda: create().strip())]

    def start(self, name: str) -> "subprocess.Popen[str]":
        routes = ", ".join(f"nats://{host.address}:6222" for host in self.hosts.values())
        config = self.home / f"{name}.conf"
        config.write_text(
            f"server_name: {name}\njetstream {{ store_dir: '{self.home / name}', sync_interval: always }}\n"
            f"cluster {{ name: c, listen: 0.0.0.0:6222, routes: [{routes}] }}\n"
        )
        return self.hosts[name].start(*self.server, "-c", config, stderr=subprocess.DEVNULL)

    def client(self, arguments: str) -> list[str]:
        return [sys.executable, str(HERE / "nats_pipeline.py"), *arguments.split()]

    def latency_ms(self, seconds: int) -> float:
        return float(self.leader.run(*self.client(f"latency {seconds} 0")))

    def bytes_per_second(self, seconds: int) -> float:
        return float(self.leader.run(*self.client(f"rate {seconds}")))

    def start_second_client(self) -> "subprocess.Popen[str]":
        return self.leader.start(*self.client("latency 600 0.5"))

    def catch_up_seconds(self, megabytes: int) -> float:
        name = next(name for name, host in self.hosts.items() if host is not self.leader)
        self.servers[name].kill()
        self.leader.run(*self.client(f"fill {megabytes}"))

        begun = time.monotonic()
        self.start(name)
        self.leader.run(*self.client("await-replicas"))
        return time.monotonic() - begun


Starter = Callable[[Path, Network, Callable[[], None]], System]


@contextmanager
def started(bench: Bench, start: Starter, round_trip_ms: int) -> Iterator[tuple[System, Callable[..., None]]]:
    """Starts a system, and also gives a function that adds faults to its links."""
    if reason := missing_prerequisite():
        raise Skipped(reason)

    with bench.directory() as home, ExitStack() as processes:
        network = Network(bench.program("links"), processes)
        link = partial(network.link, network.hosts, round_trip_ms=round_trip_ms, megabits=MEGABITS)
        yield start(home, network, link), link


def share_of_link(bytes_per_second: float) -> float:
    return 8 * bytes_per_second / (MEGABITS * 1e6)


def measure_system(bench: Bench, figures: Figures, name: str, start: Starter, round_trip_ms: int) -> None:
    prefix = f"{name} {round_trip_ms}"
    names = [f"{prefix} {row}" for row in ROWS]
    with figures.attempt(*names), started(bench, start, round_trip_ms) as (system, link):

        def add_rate(row: str) -> None:
            figures.add(f"{prefix} {row}", share_of_link(system.bytes_per_second(bench.size(6))))

        figures.add(f"{prefix} latency", system.latency_ms(bench.size(2)) / round_trip_ms)
        add_rate("pipelined")

        second_client = system.start_second_client()
        add_rate("second client")
        second_client.kill()

        link(reorder_percent=1)
        add_rate("reordered")

        link()
        megabytes = bench.size(120, 10)
        figures.add(f"{prefix} catch up", share_of_link(megabytes * 1e6 / system.catch_up_seconds(megabytes)))

        link(loss_percent=1)
        add_rate("lossy")


def measure(bench: Bench, peers: Peers, figures: Figures) -> None:
    systems: list[tuple[str, Starter]] = [("graven", partial(Graven, bench)), ("NATS", partial(Nats, peers))]
    for number, round_trip_ms in product(range(bench.rounds), ROUND_TRIPS_MS):
        for name, start in in_turn(number, systems):
            measure_system(bench, figures, name, start, round_trip_ms)


def render(figures: Figures) -> str:
    columns = [f"{system} {ms}" for ms in ROUND_TRIPS_MS for system in ("graven", "NATS")]

    def cell(column: str, row: str) -> str:
        return show(figures.median(f"{column} {row}"), 3 if row == "latency" else 2)

    head = ["", *(column.replace(" ", ", ") + " ms" for column in columns)]
    return table(head, [[what, *(cell(column, row) for column in columns)] for row, what in ROWS.items()])
