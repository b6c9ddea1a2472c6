"""Checks of `examples/mirror.py`, from another graven and from a real broker."""

import json
import ssl
from pathlib import Path

import brokers
import fetch
import wire
from harness import NODES, STEADY, Cluster, Test, equal, free_ports, require
from wire import Record, batch, one, only

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
# Runs the program with batches of two records. It is killed after its append number argv[2]; with 0, its first
# append of records is stored twice, as after a lost answer.
FAULTY = """
import os, sys
sys.path.insert(0, sys.argv.pop(1))
import mirror
last, streams, append = int(sys.argv.pop(1)), [], mirror.Graven.append
def faulty(graven, stream, *rest):
    append(graven, stream, *rest)
    streams.append(stream)
    if len(streams) == last:
        os.kill(os.getpid(), 9)
    if last == 0 and len(streams) == 2:
        append(graven, stream, *rest)
mirror.Graven.append, mirror.BATCH_RECORDS = faulty, 2
sys.exit(mirror.main())
"""
# Writes transactions of 7,000 records, and aborts the second one. Prints the offsets of the committed records.
TRANSACTIONS = """
import sys, confluent_kafka
producer = confluent_kafka.Producer({"bootstrap.servers": sys.argv[1], "transactional.id": "test"})
producer.init_transactions()
for turn in range(3):
    producer.begin_transaction()
    offsets = []
    for number in range(7000):
        producer.produce(sys.argv[2], f"{turn}.{number}", on_delivery=lambda _, it: offsets.append(it.offset()))
    producer.flush()
    producer.abort_transaction() if turn == 1 else (producer.commit_transaction(), print(*offsets))
"""


class Migration:
    """A source at `test.bootstrap`, and a graven with TLS to which the program has a restricted token."""

    def __init__(self, test: Test) -> None:
        self.test, self.target, self.topic = test, Cluster(test, tls=True, settings=STEADY), "orders"
        self.token = self.target.graven("certs", "token", "mirror", "--role", "append", "--only", "orders*")[0]
        self.ca, self.properties = self.target.dir / "ca.crt", test.home / "graven.properties"
        self.properties.write_text(
            f"security.protocol=SASL_SSL\nssl.ca.location={self.ca}\n"
            f"sasl.mechanism=PLAIN\nsasl.username=any\nsasl.password={self.token}\n"
        )
        self.python = fetch.python(test.work, "confluent-kafka")[0]

    def run(self, status: int = 0, last_append: int | None = None) -> str:
        """Runs the program, and returns its stderr."""
        program = [EXAMPLES / "mirror.py"] if last_append is None else ["-Bc", FAULTY, EXAMPLES, last_append]
        target = ",".join(f"127.0.0.1:{self.target.port(node) + 3}" for node in NODES)
        command = [self.python, *program, self.test.bootstrap, target, self.topic, "--to-config", self.properties]
        process = self.test.run("mirror", command, check=False)
        require(process.child.returncode == status, str(process))
        return process.log.read_text()

    def connect(self) -> wire.Connection:
        address = f"127.0.0.1:{self.target.port(self.target.leader()) + 3}"
        connection = wire.Connection(address, ssl.create_default_context(cafile=self.ca))
        connection.call("SaslHandshake", mechanism="PLAIN")
        equal(connection.call("SaslAuthenticate", data=f"\0any\0{self.token}".encode())["error"], 0, "the login")
        return connection

    def at_source(self, api: str, index: int = 0, **fields: object) -> None:
        answer = wire.leader(self.test, self.topic, index).call(api, topics=one(self.topic, index, **fields))
        equal(only(answer)["error"], 0, f"{api} at the source")

    def commit(self, group: str, offset: int, connection: wire.Connection | None = None) -> None:
        connection = connection or wire.coordinator(self.test, group)
        answer = connection.call("OffsetCommit", group=group, topics=one(self.topic, offset=offset))
        equal(only(answer)["error"], 0, f"the commit of {group}")

    def expect(self, partitions: list[list[Record]], offsets: dict[str, int]) -> None:
        """Compares graven's records, and the offsets of groups in partition 0."""
        connection = self.connect()
        for index, records in enumerate(partitions):
            # Waits until the leader can read all acknowledged records.
            connection.call("ListOffsets", topics=one(self.topic, index, time=-1))
            found = wire.unbatch(only(connection.call("Fetch", topics=one(self.topic, index, offset=0)))["records"])
            equal(found, [it._replace(offset=at) for at, it in enumerate(records)], f"partition {index}")
        for group, offset in offsets.items():
            answer = only(connection.call("OffsetFetch", group=group, topics=[{"name": self.topic, "partitions": [0]}]))
            equal(answer["offset"], offset, f"the offset of {group}")


def move_with_faults(m: Migration) -> None:
    settings = {"retention.ms": "-1", "segment.ms": "7200000", "message.timestamp.before.max.ms": "1000"}
    wire.create(m.test, m.topic, 2)
    numbered = [Record(b"%d" % offset, time=1000 - offset) for offset in range(14)]
    unusual = [Record(b"\xff", b"", ((b"a", None), (b"a", b"\xff")), time=0), Record(None, b"k", time=-1), Record(b"")]
    m.at_source("Produce", records=batch(numbered[:8]))
    m.at_source("Produce", 1, records=batch(unusual))
    m.at_source("DeleteRecords", offset=3)
    for group, offset in (("late", 1), ("billing", 6), ("switched", 8)):
        m.commit(group, offset)
    m.run(-9, last_append=3)
    m.run(-9, last_append=2)
    m.run(last_append=0)
    m.expect([numbered[3:8], unusual], {"late": 0, "billing": 3, "switched": 5})

    # The offsets 8 and 9 become a gap. One group goes back in the source, and one in graven.
    m.at_source("Produce", records=batch(numbered[8:]))
    m.at_source("DeleteRecords", offset=10)
    for group, offset in (("late", 9), ("billing", 4), ("switched", 14), ("new", 13)):
        m.commit(group, offset)
    m.commit("switched", 2, m.connect())
    source, changes = wire.leader(m.test, m.topic), [{"name": name, "value": it} for name, it in settings.items()]
    source.call("IncrementalAlterConfigs", resources=[{"name": m.topic, "configs": changes}])
    source.call("CreatePartitions", topics=[{"name": m.topic, "count": 3, "assignments": None}])
    wire.leader(m.test, m.topic, 2)
    warnings = m.run()
    require("offsets 8..9" in warnings and "group switched has moved" in warnings, f"the warnings: {warnings}")
    m.expect([numbered[3:8] + numbered[10:], unusual, []], {"late": 5, "billing": 1, "switched": 2, "new": 8})
    [described] = m.connect().call("DescribeConfigs", resources=[{"name": m.topic, "keys": None}])["resources"]
    equal({it["name"]: it["value"] for it in described["configs"] if it["name"] in settings}, settings, "settings")

    m.target.graven("append", "--stream", f"{m.topic}/1", text="after the switch\n")
    require("does not list" in m.run(1), "a run after the switch must be refused")


def check_mirror(test: Test) -> None:
    test.connect(needs_graven=True, settings=STEADY)
    test.home = test.home / "target"
    test.home.mkdir()
    move_with_faults(Migration(test))


def check_mirror_kafka(test: Test) -> None:
    """The same from a real broker, and a topic with transactions and with a setting that graven refuses."""
    test.bootstrap = brokers.start_kafka(test, free_ports(2))
    m = Migration(test)
    move_with_faults(m)
    m.topic = wire.create(test, "orders.transactions")
    lines = test.run("transactions", [m.python, "-c", TRANSACTIONS, test.bootstrap, m.topic]).lines
    offsets = [int(offset) for line in lines for offset in line.split()]
    changes = [{"name": "max.message.bytes", "value": "99000000"}]
    wire.leader(test, m.topic).call("IncrementalAlterConfigs", resources=[{"name": m.topic, "configs": changes}])
    positions = {"marker": 7000, "aborted": 9000, "within": offsets[12_000], "end": offsets[-1] + 2}
    for group, offset in positions.items():
        m.commit(group, offset)
    m.run(-9, last_append=6)
    for _ in range(2):
        require("max.message.bytes" in m.run(), "a warning about the refused setting")
    texts = [json.loads(line)["text"] for line in m.target.graven("read", "--stream", m.topic, "--format", "json")]
    equal(texts, [f"{turn}.{number}" for turn in (0, 2) for number in range(7000)], "the committed records")
    m.expect([], {"marker": 7000, "aborted": 7000, "within": 12_000, "end": 14_000})
