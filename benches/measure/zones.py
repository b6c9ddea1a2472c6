"""Replication between three zones: emulated links, syncs that take a stated time, and steady traffic.

The links have an MTU of 1,500, and the callers are on the leader's host. The nodes keep their files
in memory, and `slow_syncs.c` delays each sync, for both systems.

- The curve: appends arrive at random times. Latency counts from the planned moment, so a stall
  also counts against the appends that it held back.
- Bulk: a load is one client with 4 MB in flight, and a light client appends ten times a second.
  The loads that compare disks and MTUs have 16 MB in flight, so that the windows limit them.
- Pauses: one node's disk completes no sync for 200 ms of each second. graven also takes appends to
  a stream with one reader, which uses the Rust client and starts at the leader. The reader's
  latency counts from the call of the append. With two processors, the nodes have no sender threads.
"""

import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench import Bench, checked, in_turn, output
from figures import FAILED, Failed, Figures, Skipped, show, table
from peers import HERE, Peers
from reader_loads import Clients, Job
from regions import Nats

# isort: split
# `regions` has added the directory of these modules to the path.
from hosts import Host, Network, Word, missing_prerequisite
from spread import Cluster, wait_for


@dataclass(frozen=True)
class Site:
    """The round trip between the nodes, and the time that a sync takes on top of that of a tmpfs."""

    round_trip_ms: int
    sync_ms: int


@dataclass(frozen=True)
class Ratio:
    """A row of the table: one figure divided by another, by their names in `Figures`."""

    what: str
    figure: str
    reference: str


NEAR, FAR = Site(round_trip_ms=2, sync_ms=1), Site(round_trip_ms=8, sync_ms=0)
NETWORK_SYNC_MS, SLOW_SYNC_MS = 3, 10
ROUNDS = 5
SYSTEMS = ("graven", "NATS")
# Appends a second. A system's curve ends at the first rate that it does not sustain.
RATES = (100, 500, 2_000, 5_000, 10_000, 20_000, 40_000, 80_000)
LIGHT_RATE = 500
# The load while one disk pauses for 200 ms each second.
PAUSED_RATE = 1_000
PAUSED_SECONDS = 5
# Further appends a second, to a stream that has a reader.
READ_RATE = 100
# The load while the leader's disk hangs. With at most 100 records, the p99 is the maximum.
HUNG_RATE = 25
HUNG_SECONDS = 2
# A rate is sustained if this share of the appends is answered within the run.
SUSTAINED = 0.95
# A link does not wait for a processor, so its emulator runs before the nodes.
EMULATOR_NICENESS = -15

ONE_CALLER = "--clients 1 --connections 1 --in-flight 1 --batch 1"
STEADY = "--clients 16 --connections 4 --in-flight 256 --batch 1 --rate"
BULK = "--clients 1 --connections 1 --in-flight 64 --size 1000 --batch 64"
DEEP_BULK = "--clients 1 --connections 1 --in-flight 256 --size 1000 --batch 64"

RATIOS = [
    Ratio("p50 at 500 appends/s, to a lone caller's", "graven 500 p50", "near caller"),
    Ratio("the same at 8 ms with a fast disk", "far steady", "far caller"),
    Ratio("bulk rate beside a light client, to alone", "beside", "alone"),
    Ratio("that client's p50, to a sync of 3 ms", "light client", "network sync"),
    Ratio("rate of two bulk clients, to one", "together", "alone"),
    Ratio("bulk rate with syncs of 10 ms, to a fast disk", "slow disk", "fast disk"),
    Ratio("bulk rate at MTU 1,500, to loopback", "small mtu", "fast disk"),
]
# The rows of the table of pauses. `{}` stands for the role of the node whose disk pauses.
PAUSE_ROWS = {
    "graven's appends": "graven {} pauses",
    "NATS's appends": "NATS {} pauses",
    "graven's reader": "reader {}",
}


def with_slow_syncs(bench: Bench, sync_ms: int) -> list[Word]:
    """The words before a command whose syncs should take `sync_ms` longer."""
    if not sync_ms:
        return []

    program = bench.scratch / "slow_syncs"
    if not program.exists():
        output(["cc", "-O2", "-pthread", "-o", program, HERE / "slow_syncs.c"])
    return [program, str(1000 * sync_ms)]


def emulated_network(bench: Bench, processes: ExitStack) -> Network:
    network = Network(bench.program("links"), processes)
    for thread in Path(f"/proc/{network.emulator.pid}/task").iterdir():
        os.setpriority(os.PRIO_PROCESS, int(thread.name), EMULATOR_NICENESS)
    return network


@contextmanager
def machine() -> Iterator[tuple[Path, ExitStack]]:
    """A directory in memory, and the processes that end before it is removed."""
    if reason := missing_prerequisite("cc", "pgrep"):
        raise Skipped(reason)
    if shutil.disk_usage("/dev/shm").free < 4e9:
        raise Skipped("/dev/shm has less than 4 GB of room")

    with tempfile.TemporaryDirectory(dir="/dev/shm") as home, ExitStack() as processes:
        yield Path(home), processes


@contextmanager
def graven_in_zones(bench: Bench, site: Site) -> Iterator[Cluster]:
    """Three nodes on hosts of their own. The callers are on the leader's host."""
    with machine() as (home, processes):
        network = emulated_network(bench, processes)
        cluster = Cluster(bench.program("graven"), home, network, "60s")
        cluster.launcher = with_slow_syncs(bench, site.sync_ms)
        cluster.create(3, "--set=raft.election_ms=1000")
        cluster.client = cluster.hosts["n1"]

        network.link(network.hosts, round_trip_ms=site.round_trip_ms)
        cluster.start(*cluster.hosts)
        cluster.lead("n1")
        yield cluster


def appends(cluster: Cluster, load: str, seconds: int) -> dict[str, float]:
    """The rate, p50 and p99 of a load, under the names that `nats_pipeline.py steady` gives them."""
    found = checked(cluster.run(f"bench append --live --json --seconds {seconds} {load}"))
    return {"rate": found["records_per_second"], "p50": found["p50_us"] / 1e3, "p99": found["p99_us"] / 1e3}


def add_curve(bench: Bench, figures: Figures, system: str, run: Callable[[int], dict[str, float]]) -> None:
    for rate in RATES[: bench.size(len(RATES), 2)]:
        found = run(rate)
        for name, value in found.items():
            figures.add(f"{system} {rate} {name}", value)

        if found["rate"] < SUSTAINED * rate:
            return


def measure_graven_curve(bench: Bench, figures: Figures) -> None:
    seconds = bench.size(2)
    with figures.attempt("near caller", f"graven {LIGHT_RATE} p50"), graven_in_zones(bench, NEAR) as cluster:
        figures.add("near caller", appends(cluster, ONE_CALLER, seconds)["p50"])
        add_curve(bench, figures, "graven", lambda rate: appends(cluster, f"{STEADY} {rate}", seconds))


@contextmanager
def nats_in_zones(bench: Bench, peers: Peers) -> Iterator[Nats]:
    with machine() as (home, processes):
        network = emulated_network(bench, processes)
        link = partial(network.link, network.hosts, round_trip_ms=NEAR.round_trip_ms)
        yield Nats(peers, home, network, link, with_slow_syncs(bench, NEAR.sync_ms))


def nats_appends(nats: Nats, seconds: int, rate: int) -> dict[str, float]:
    return dict(json.loads(nats.leader.run(*nats.client(f"steady {seconds} {rate}"))))


def measure_nats_curve(bench: Bench, peers: Peers, figures: Figures) -> None:
    with figures.attempt(f"NATS {LIGHT_RATE} p50"), nats_in_zones(bench, peers) as nats:
        add_curve(bench, figures, "NATS", partial(nats_appends, nats, bench.size(2)))


def delayer_of(server: "subprocess.Popen[str]") -> int:
    """The process of `slow_syncs` that delays this server's syncs."""
    return int(output(["pgrep", "--parent", str(server.pid)]))


@contextmanager
def pausing_disk(server: "subprocess.Popen[str]") -> Iterator[None]:
    """Makes the disk of a server under `slow_syncs` pause once a second."""
    delayer = delayer_of(server)
    os.kill(delayer, signal.SIGUSR1)
    yield
    os.kill(delayer, signal.SIGUSR1)


@contextmanager
def hung_disk(server: "subprocess.Popen[str]") -> Iterator[None]:
    """Lets no sync of a server under `slow_syncs` complete."""
    delayer = delayer_of(server)
    os.kill(delayer, signal.SIGSTOP)
    yield
    os.kill(delayer, signal.SIGCONT)


@contextmanager
def followed_stream(clients: Clients, name: str, rate: int, seconds: int) -> Iterator[tuple[Job, Job]]:
    """Yields the writer of a new stream, which has not begun, and its waiting reader."""
    stream = f"{name} 1 {rate * seconds}"
    with clients.job(f"write {stream} {rate}") as writer, clients.job(f"read {stream} 1") as reader:
        reader.begin()
        yield writer, reader


def measure_pauses(bench: Bench, peers: Peers, figures: Figures) -> None:
    systems = [partial(measure_graven_pauses, bench), partial(measure_nats_pauses, bench, peers)]
    for number in range(bench.size(ROUNDS)):
        for measure_system in in_turn(number, systems):
            measure_system(figures)


def measure_graven_pauses(bench: Bench, figures: Figures) -> None:
    seconds = bench.size(PAUSED_SECONDS)
    of_follower = ["graven follower pauses", "reader follower"]
    of_leader = ["graven leader pauses", "reader leader", "reader hung", "append hung"]

    with figures.attempt(*of_follower, *of_leader), graven_in_zones(bench, NEAR) as cluster:
        clients = Clients(bench.program("graven-readers"), cluster.client, cluster.home)
        # The nodes prepare their segments meanwhile.
        appends(cluster, ONE_CALLER, 1)

        for role, name in (("follower", "n2"), ("leader", "n1")):
            stream = followed_stream(clients, role, READ_RATE, seconds)
            with stream as (writer, reader), pausing_disk(cluster.running[name]):
                writer.begin()
                figures.add(f"graven {role} pauses", appends(cluster, f"{STEADY} {PAUSED_RATE}", seconds)["p99"])
                figures.add(f"reader {role}", reader.report().p99_ms)

        if json.loads(cluster.run("status --json"))["leader"] != "n1":
            figures.missing |= dict.fromkeys(of_leader, FAILED)
            return

        stream = followed_stream(clients, "hung", HUNG_RATE, HUNG_SECONDS)
        with stream as (writer, reader), hung_disk(cluster.running["n1"]):
            writer.begin()
            figures.add("append hung", writer.report().p99_ms)
            figures.add("reader hung", reader.report().p99_ms)


def measure_nats_pauses(bench: Bench, peers: Peers, figures: Figures) -> None:
    seconds = bench.size(PAUSED_SECONDS)
    with figures.attempt("NATS leader pauses", "NATS follower pauses"), nats_in_zones(bench, peers) as nats:
        roles = {"leader" if host is nats.leader else "follower": name for name, host in nats.hosts.items()}
        for role, name in sorted(roles.items()):
            with pausing_disk(nats.servers[name]):
                figures.add(f"NATS {role} pauses", nats_appends(nats, seconds, PAUSED_RATE)["p99"])


def measure_far(bench: Bench, figures: Figures) -> None:
    with figures.attempt("far caller", "far steady"), graven_in_zones(bench, FAR) as cluster:
        figures.add("far caller", appends(cluster, ONE_CALLER, bench.size(2))["p50"])
        figures.add("far steady", appends(cluster, f"{STEADY} {LIGHT_RATE}", bench.size(2))["p50"])


class OneHost:
    """Three nodes and two clients of different names on one loopback device.

    Bulk loads run here, because the link emulator would take much of their processor time.
    """

    def __init__(self, bench: Bench, home: Path, processes: ExitStack, sync_ms: int, mtu: int | None) -> None:
        self.program = bench.program("graven")
        self.seconds = bench.size(2)
        self.first = home / "client.toml"
        self.second = home / "client-second/client.toml"

        self.host = Host("127.0.0.1", processes)
        if mtu:
            self.host.run("ip", "link", "set", "lo", "mtu", str(mtu))

        nodes = [f"--node=n{number}=127.0.0.{number}:5470" for number in (1, 2, 3)]
        settings = ["--set=retention.bytes=200M", "--set=raft.election_ms=1000"]
        self.host.run(self.program, "init", "--dir", home, *nodes, *settings)
        self.host.run(self.program, "certs", "client", "second", "--role", "append", "--dir", home)

        for name in ("n1", "n2", "n3"):
            start: list[Word] = [self.program, "start", "-q", "--config", home / name / "graven.toml"]
            self.host.start(*with_slow_syncs(bench, sync_ms), *start, stdout=subprocess.DEVNULL)
        append: list[Word] = [self.program, "--client", self.first, "append"]
        wait_for("a leader", lambda: self.host.run(*append, stdin="first\n", check=False))

    def run(self, *loads: str) -> list[dict[str, float]]:
        """Runs one or two loads at the same time, each as another client."""
        running = []
        for client, load in zip((self.first, self.second), loads, strict=False):
            arguments = f"bench append --live --json --seconds {self.seconds} {load}".split()
            running.append(self.host.start(self.program, "--client", client, *arguments, stdout=subprocess.PIPE))

        printed = [process.communicate()[0] for process in running]
        if any(process.returncode != 0 for process in running):
            raise Failed("`graven bench append` has failed")
        return [checked(text) for text in printed]


@contextmanager
def one_host(bench: Bench, sync_ms: int, mtu: int | None = None) -> Iterator[OneHost]:
    with machine() as (home, processes):
        yield OneHost(bench, home, processes, sync_ms, mtu)


def measure_bulk(bench: Bench, figures: Figures) -> None:
    with figures.attempt("alone", "beside", "light client", "together"), one_host(bench, NETWORK_SYNC_MS) as nodes:
        # The first load also pays for the memory of the segments, which later ones reuse.
        nodes.run(BULK)
        figures.add("alone", nodes.run(BULK)[0]["mb_per_second"])

        bulk, light = nodes.run(BULK, f"{ONE_CALLER} --rate 10")
        figures.add("beside", bulk["mb_per_second"])
        figures.add("light client", light["p50_us"] / 1e3)
        figures.add("network sync", NETWORK_SYNC_MS)

        figures.add("together", sum(found["mb_per_second"] for found in nodes.run(BULK, BULK)))

    for name, sync_ms, mtu in (("fast disk", 0, None), ("slow disk", SLOW_SYNC_MS, None), ("small mtu", 0, 1500)):
        with figures.attempt(name), one_host(bench, sync_ms, mtu) as nodes:
            nodes.run(DEEP_BULK)
            figures.add(name, nodes.run(DEEP_BULK)[0]["mb_per_second"])


def measure(bench: Bench, peers: Peers, figures: Figures) -> None:
    curves = [partial(measure_graven_curve, bench), partial(measure_nats_curve, bench, peers)]
    for number in range(bench.rounds):
        for measure_curve in in_turn(number, curves):
            measure_curve(figures)
        measure_far(bench, figures)
        measure_bulk(bench, figures)


def sustained(figures: Figures, system: str, percentile: str) -> dict[int, float]:
    """The median latency in milliseconds at each rate that the system has sustained in most rounds."""
    rounds = len(figures.samples.get(f"{system} {RATES[0]} rate", []))
    latencies = {}

    for rate in RATES:
        reached = figures.samples.get(f"{system} {rate} rate", [])
        latency = figures.median(f"{system} {rate} {percentile}")
        if 2 * sum(sample >= SUSTAINED * rate for sample in reached) > rounds and not isinstance(latency, str):
            latencies[rate] = latency
    return latencies


def render_curve(figures: Figures) -> str:
    columns = [(system, percentile) for percentile in ("p50", "p99") for system in SYSTEMS]
    latencies = [sustained(figures, *column) for column in columns]

    rates = [rate for rate in RATES if any(rate in column for column in latencies)]
    rows = [[f"{rate:,}", *(show(column.get(rate, "")) for column in latencies)] for rate in rates]
    return table(["appends a second", *(f"{system}, {percentile}, ms" for system, percentile in columns)], rows)


def render_ratios(figures: Figures) -> str:
    return table(["", "quotient"], [[row.what, show(figures.quotient(row.figure, row.reference), 2)] for row in RATIOS])


def render_pauses(figures: Figures) -> str:
    rows = [
        [what, *(show(figures.median(name.format(role))) for role in ("follower", "leader"))]
        for what, name in PAUSE_ROWS.items()
    ]
    pauses = table(["p99, ms", "a follower's disk", "the leader's disk"], rows)

    append, reader = (show(figures.median(f"{who} hung")) for who in ("append", "reader"))
    hung = f"If the leader's disk hangs for good, appends take at most {append} ms, and the reader waits {reader} ms."
    return f"{pauses}\n{hung}\n"
