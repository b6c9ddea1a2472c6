"""Comparisons with NATS JetStream and Kafka, under the same load in alternating rounds.

`benches/src/bin/beside-nats/main.rs` describes the loads for NATS. Kafka's loads are those of
`benches/pipeline` and `kafka_client.py`.
"""

from contextlib import ExitStack

from alone import pipeline
from bench import PATIENCE_S, Bench, Command, in_turn, output
from figures import Figures, Row
from peers import Peers

NATS_ROWS = [
    Row("one caller", "records/s", "graven 1", "peer 1", is_repeated=True),
    Row("64 callers", "records/s", "graven 64", "peer 64", is_repeated=True),
    Row("their p99", "ms", "graven 64 p99", "peer 64 p99", is_repeated=True),
    Row("1,000 connected callers", "records/s", "graven 1000 steady", "peer 1000 steady"),
    Row("1,000 callers that connect first", "records/s", "graven 1000", "peer 1000", is_repeated=True),
    Row("their p99", "ms", "graven 1000 p99", "peer 1000 p99", is_repeated=True),
    Row("their connecting", "ms", "graven 1000 connecting", "peer 1000 connecting"),
    Row("work queue, 64 callers", "records/s", "graven work", "peer work"),
]
KAFKA_ROWS = [
    Row("writing to 16 partitions", "records/s", "graven written", "peer written"),
    Row("a consumer catches up", "records/s", "graven catch up", "peer catch up"),
    Row("end-to-end p99 at 5,000 records/s", "ms", "graven p99", "peer p99"),
    Row("transactions of 16 producers", "commits/s", "graven commits", "peer commits"),
]


def both(*names: str) -> list[str]:
    return [f"{system} {name}" for system in ("graven", "peer") for name in names]


def measure_nats(bench: Bench, peers: Peers, figures: Figures) -> None:
    # The program alternates the order of the systems between its rounds.
    for load, seconds in (("1", 1), ("64", 2), ("1000", 6), ("work", 2)):
        # The rows of the program's table, and the names of their figures.
        names = {"records/s": load, "p99, ms": f"{load} p99"}
        if load == "1000":
            names |= {"connecting, ms": "1000 connecting", "steady records/s": "1000 steady"}

        with figures.attempt(*both(*names.values())), bench.directory() as home:
            (home / "nats-server").symlink_to(peers.nats_server())
            (home / "graven").symlink_to(bench.program("graven"))
            arguments = [str(bench.rounds), str(bench.size(seconds)), "8" if bench.is_tiny and load == "1000" else load]
            bench.settle()
            command: Command = [bench.program("beside-nats"), *arguments]
            printed = output(command, home, path=f"{home}:", patience_s=bench.rounds * PATIENCE_S)

            # The last two columns have the samples of each system.
            lines = [line.strip("| ").split(" | ") for line in printed.splitlines()[2:]]
            rows = {cells[1]: cells[-2:] for cells in lines}
            for row, name in names.items():
                for figure, cell in zip(both(name), rows[row], strict=True):
                    for sample in cell.split():
                        figures.add(figure, float(sample))


def measure_kafka(bench: Bench, peers: Peers, figures: Figures) -> None:
    seconds = bench.size(2)
    unlimited = f"--partitions 16 --rate {bench.size(0, 1000)} --seconds"
    paced = f"--partitions 16 --rate {bench.size(5000, 500)} --seconds {seconds}"

    def commits(broker: str, seconds: int) -> float:
        return float(output([*peers.client(), "transactions", broker, str(bench.size(16, 2)), str(seconds)]))

    def measure(system: str, broker: str) -> None:
        with figures.attempt(f"{system} p99"):
            # Timestamps have whole milliseconds.
            figures.add(f"{system} p99", max(1, pipeline(bench, broker, paced)["live"]["end_to_end_ms"]["p99"]))
        figures.take(f"{system} commits", lambda: commits(broker, seconds))
        with figures.attempt(f"{system} written", f"{system} catch up"):
            found = pipeline(bench, broker, f"{unlimited} {seconds}")
            figures.add(f"{system} written", found["live"]["records_per_second"])
            figures.add(f"{system} catch up", found["catch_up"]["records_per_second"])

    names = ["p99", "commits", "written", "catch up"]
    with ExitStack() as running:
        kafka = None
        with figures.attempt(*(f"peer {name}" for name in names)):
            kafka, _ = running.enter_context(peers.kafka(bench, 3))
        if kafka and not bench.is_tiny:
            # Warms up the JVMs.
            with figures.attempt():
                pipeline(bench, kafka, "--partitions 16 --rate 20000 --seconds 10")
                commits(kafka, 4)
        for number in range(bench.rounds):
            for system in in_turn(number, ("peer", "graven")):
                if system == "graven":
                    with figures.attempt(*(f"graven {name}" for name in names)), bench.cluster() as cluster:
                        measure("graven", cluster.broker)
                elif kafka:
                    bench.settle()
                    measure("peer", kafka)
