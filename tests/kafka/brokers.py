"""Brokers on given ports, ten apart, for checks that kill no nodes. Each function returns the bootstrap addresses."""

import fetch
from harness import Test


def start_graven(
    test: Test, port: int, *settings: str, nodes: int = 1, directory: str = "cluster", host: str = "127.0.0.1"
) -> str:
    """Starts graven. The first node has four ports from `port` on, of which the last is for Kafka's clients."""
    home = test.home / directory
    ports = {f"n{index + 1}": port + 10 * index for index in range(nodes)}
    options = [f"--set={setting}" for setting in ("wal.segment_bytes=16M", "http.plain=true", *settings)]
    options += [f"--node={name}=127.0.0.1:{first}" for name, first in ports.items()]
    test.run("init", [test.options.graven, "init", "--dir", home, *options])

    for name, first in ports.items():
        config = home / name / "graven.toml"
        config.write_text(config.read_text().replace("[advertise]", f'[advertise]\nkafka = "{host}:{first + 3}"'))

    start = [test.options.graven, "start", "--config"]
    processes = [test.spawn(name, [*start, home / name / "graven.toml"]) for name in ports]
    test.wait("the nodes to start", lambda: all("ready" in process.lines for process in processes))
    return ",".join(f"127.0.0.1:{first + 3}" for first in ports.values())


def start_kafka(test: Test, port: int, *settings: str, nodes: int = 1, host: str = "127.0.0.1") -> str:
    """Starts Kafka, with its controller on the port after `port`. Does not wait until it serves."""
    java = fetch.java(test.work)
    controller = f"127.0.0.1:{port + 1}"
    addresses = [f"127.0.0.1:{port + 10 * index}" for index in range(nodes)]

    for node, address in enumerate(addresses, 1):
        own = f"""
            process.roles={"broker,controller" if node == 1 else "broker"}
            node.id={node}
            controller.quorum.voters=1@{controller}
            controller.listener.names=CONTROLLER
            listeners=PLAINTEXT://{address}{f",CONTROLLER://{controller}" if node == 1 else ""}
            advertised.listeners=PLAINTEXT://{address.replace("127.0.0.1", host)}
            log.dirs={test.home / f"broker-{node}"}
            log.retention.check.interval.ms=86400000
            log.initial.task.delay.ms=86400000
            offsets.topic.num.partitions=1
            offsets.topic.replication.factor=1
            transaction.state.log.num.partitions=1
            transaction.state.log.replication.factor=1
            transaction.state.log.min.isr=1
        """
        file = test.home / f"broker-{node}.properties"
        file.write_text("\n".join([own, *settings]))

        test.run("format", [*java, "kafka.tools.StorageTool", "format", "-t", "4L6g3nShT-eMCtK--X86sw", "-c", file])
        test.spawn("broker", [*java, "kafka.Kafka", file])
    return ",".join(addresses)
