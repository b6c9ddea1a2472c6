"""Checks with programs of other projects: Kafka's tools, Connect with Debezium, Streams, and franz-go's tests."""

import json
import os
import re
import shutil
import signal
import tempfile
import urllib.request
from collections import Counter
from pathlib import Path

import fetch
import wire
from harness import LONG, PATIENCE_S, STEADY, Skipped, equal, free_ports, require


def check_tools(test):
    test.connect()
    java, topic, group = fetch.java(test.work), test.prefix, f"{test.prefix}-group"

    def tool(name, arguments, text=""):
        main = name if name.startswith("kafka.") else f"org.apache.kafka.tools.{name}"
        process = test.run(
            name.split(".")[-1], [*java, main, "--bootstrap-server", test.bootstrap, *arguments.split()], text
        )
        return "\n".join(process.lines)

    def shows(output, pattern):
        require(re.search(pattern, output, re.MULTILINE), f"no {pattern!r} in:\n{output}")

    def groups(arguments):
        return tool("consumer.group.ConsumerGroupCommand", arguments)

    tool(
        "TopicCommand", f"--create --topic {topic} --partitions 1 --replication-factor 3 --config retention.ms=3600000"
    )
    tool("ConsoleProducer", f"--topic {topic}", "".join(f"{n}\n" for n in range(10)))
    equal(
        tool("consumer.ConsoleConsumer", f"--topic {topic} --group {group} --from-beginning --max-messages 6").split(),
        list("012345"),
        "the console consumer",
    )
    shows(groups("--list"), f"^{group}$")
    shows(groups(f"--describe --group {group}"), rf"{topic} +0 +6 +10 +4 ")
    groups(f"--reset-offsets --group {group} --topic {topic} --to-offset 2 --execute")
    equal(wire.committed(test, group, topic, 1), {0: 2}, "the offset after the reset")
    shows(groups(f"--delete --group {group}"), "successful")

    offsets = test.home / "offsets.json"
    offsets.write_text(json.dumps({"version": 1, "partitions": [{"topic": topic, "partition": 0, "offset": 4}]}))
    shows(tool("DeleteRecordsCommand", f"--offset-json-file {offsets}"), "low_watermark: 4")
    tool(
        "kafka.admin.ConfigCommand",
        f"--topic {topic} --alter --add-config retention.bytes=5000000 --delete-config retention.ms",
    )
    settings = tool("kafka.admin.ConfigCommand", f"--topic {topic} --describe")
    # A size of its own exempts the topic from the log's retention by age.
    expected = ["retention.bytes=5000000", "retention.ms=-1"]
    equal(re.findall(r"^ +(retention\S+)", settings, re.MULTILINE), expected, "the retention")
    tool("TopicCommand", f"--alter --topic {topic} --partitions 3")
    shows(
        tool("TopicCommand", f"--describe --topic {topic}"),
        r"PartitionCount: 3\s+ReplicationFactor: 3.*retention.bytes=5000000",
    )

    shows(tool("VerifiableProducer", f"--topic {topic} --max-messages 500 --acks -1"), '"sent":500,"acked":500')
    events = tool("VerifiableConsumer", f"--topic {topic} --group-id {group} --max-messages 506").splitlines()
    events = [json.loads(event) for event in events if event.startswith("{")]
    equal(
        sum(event["count"] for event in events if event["name"] == "records_consumed"),
        506,
        "VerifiableConsumer's records",
    )
    equal({event["success"] for event in events if event["name"] == "offsets_committed"}, {True}, "its commits")
    tool("TopicCommand", f"--delete --topic {topic}")
    require(topic not in tool("TopicCommand", "--list").split(), "the deleted topic is listed")


def follow(test, topic, pattern):
    return test.spawn(
        "kcat", [*fetch.kcat(test.work), "-b", test.bootstrap, "-C", "-u", "-E", "-t", topic, "-f", pattern + "\n"]
    )


def start_postgres(test):
    """Starts a server for logical replication. Returns its port and a function that runs SQL."""
    if not all(map(shutil.which, ("initdb", "postgres", "psql"))):
        raise Skipped("needs initdb, postgres and psql on the PATH")
    home, port = Path(test.enter_context(tempfile.TemporaryDirectory(prefix="graven-postgres-"))), free_ports(1)
    options = {"cwd": home}
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
        shutil.chown(home, "nobody")
        options["user"] = "nobody"
    test.spawn("initdb", ["initdb", "--no-sync", "--auth=trust", "--username=test", "data"], **options).finish()
    server = test.spawn(
        "postgres",
        ["postgres", "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", "", "-F", "-c", "wal_level=logical"],
        **options,
    )

    def stop():  # Unlike a kill, this also ends the server's children and frees its shared memory.
        server.child.send_signal(signal.SIGQUIT)
        server.finish(check=False)

    test.before_exit.append(stop)

    def sql(statement, check=True):
        return test.run(
            "psql",
            ["psql", "-XAt", "-h", "127.0.0.1", "-p", port, "-U", "test", "postgres", "-c", statement],
            check=check,
        ).lines

    test.wait("PostgreSQL", lambda: sql("select 1", check=False))
    return port, sql


def check_connect(test):
    """Debezium delivers every change of a table at least once, and nothing else, while worker and leader are killed."""
    test.connect()
    name, rest, size = test.prefix, free_ports(1), 5000 if LONG else 200
    port, sql = start_postgres(test)
    sql("create table items (id int primary key, version int); insert into items values (0, 0)")
    converter = "org.apache.kafka.connect.json.JsonConverter"
    settings = {
        "bootstrap.servers": test.bootstrap,
        "group.id": name,
        "listeners": f"http://127.0.0.1:{rest}",
        "key.converter": converter,
        "value.converter": converter,
        "value.converter.schemas.enable": "false",
        **{f"{kind}.storage.topic": f"{name}-{kind}" for kind in ("config", "offset", "status")},
        # These only shorten waits. By default, the tasks of a killed worker pause for five minutes.
        "plugin.discovery": "service_load",
        "offset.flush.interval.ms": 1000,
        "scheduled.rebalance.max.delay.ms": 0,
    }
    properties = test.home / "worker.properties"
    properties.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    command = [*fetch.java(test.work), "org.apache.kafka.connect.cli.ConnectDistributed", properties]
    connector = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "topic.prefix": name,
        "database.hostname": "127.0.0.1",
        "database.port": str(port),
        "database.user": "test",
        "database.dbname": "postgres",
    }

    def configure():
        request = urllib.request.Request(
            f"http://127.0.0.1:{rest}/connectors/items/config",
            json.dumps(connector).encode(),
            {"content-type": "application/json"},
            method="PUT",
        )
        try:
            return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE_S)
        except OSError:  # The worker is still starting.
            return None

    def changes():
        events = [json.loads(line) for line in reader.lines[:] if line]  # Tombstones are empty lines.
        return {(event["op"], (event["after"] or event["before"])["id"]) for event in events}

    def wait_for_changes():
        test.wait(lambda: f"{len(expected - changes())} more changes", lambda: changes() >= expected)

    reader, expected = follow(test, wire.create(test, f"{name}.public.items"), "%s"), {("r", 0)}
    worker = test.spawn("worker", command)
    test.wait("the worker to accept the connector", configure)
    wait_for_changes()
    for at, fault in enumerate(("none", "node", "worker", "node")):
        ids = range(at * size + 1, (at + 1) * size + 1)
        sql(f"insert into items select id, 0 from generate_series({ids[0]}, {ids[-1]}) id")
        if fault == "node":
            test.maybe_kill_leader()
        elif fault == "worker":
            # Without a stored offset, Debezium would take a new snapshot and miss the changes in between.
            offsets = follow(test, f"{name}-offset", "%s")
            test.wait("a stored offset after the snapshot", lambda: any("lsn_proc" in line for line in offsets.lines))
            worker.kill()
            if test.cluster:
                test.cluster.graven("archive", "now")
            worker = test.spawn("worker", command)
        sql(f"update items set version = 1 where id >= {ids[0]}; delete from items where id >= {ids[0]} and id % 2 = 0")
        expected |= {(operation, id) for id in ids for operation in ("cu" if id % 2 else "cud")}
        wait_for_changes()
    equal(changes() - expected, set(), "changes that the table never had")


def check_streams(test):
    """A word count reaches at least the true counts while its process, its local state and the leader are lost."""
    test.connect()
    lines, counts = wire.create(test, f"{test.prefix}-lines", 3), wire.create(test, f"{test.prefix}-counts")
    reader, expected = follow(test, counts, "%k %s"), Counter()

    def start(state):
        return test.spawn(
            "streams",
            [*fetch.java(test.work), "WordCount", test.bootstrap, lines, counts, test.home / state, "at_least_once"],
        )

    def latest():
        return Counter({word: int(count) for word, count in map(str.split, reader.lines[:])})

    application = start("state")
    for fault in ("none", "node", "application", "node"):
        text = [[f"w{test.random.randrange(50)}" for _ in range(5)] for _ in range(20_000 if LONG else 500)]
        expected.update(word for line in text for word in line)
        test.run(
            "kcat",
            [
                *fetch.kcat(test.work),
                "-b",
                test.bootstrap,
                "-P",
                "-t",
                lines,
                "-K",
                " ",
                "-X",
                "enable.idempotence=true",
            ],
            "".join(f"{at} {','.join(line)}\n" for at, line in enumerate(text)),
        )
        if fault == "node":
            test.maybe_kill_leader()
        elif fault == "application":
            application.kill()
            if test.cluster:
                test.cluster.graven("archive", "now")
            application = start("empty-state")
        test.wait(lambda: f"{(expected - latest()).total()} more counted words", lambda: latest() >= expected)
        if fault == "none":
            equal(latest(), expected, "the counts without a fault")
    equal(latest().keys(), expected.keys(), "the counted words")
    test.notes.append(f"{(latest() - expected).total()} of {expected.total()} words counted again")


def check_suite(test):
    """Runs the tests of franz-go's package kgo that suite.txt lists."""
    # Its tests of groups fail if the coordinator changes between a join and its sync.
    test.connect(settings=STEADY)
    names = re.findall(r"^Test\S+", (Path(__file__).parent / "suite.txt").read_text(), re.MULTILINE)
    environment = {**os.environ, "KGO_SEEDS": test.bootstrap, "KGO_TEST_RECORDS": "100000" if LONG else "5000"}
    suite = test.spawn(
        "suite",
        [
            *fetch.franz_suite(test.work),
            "-test.v",
            "-test.parallel=8",
            f"-test.timeout={3 * PATIENCE_S}s",
            "-test.run",
            f"^({'|'.join(names)})$",
        ],
        env=environment,
    )
    test.callback(lambda: (test.home / "suite.out").write_text("\n".join(suite.lines)))
    output = "\n".join(suite.finish(check=False, patience_s=4 * PATIENCE_S))
    equal([name for name in names if f"--- PASS: {name} " not in output], [], "tests that did not pass")
    test.notes.append(f"{len(names)} tests")
