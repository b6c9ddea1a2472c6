"""The checks that every client passes: no loss, no duplicate, order, groups, committed offsets."""

import time
from collections import defaultdict

import fetch
import wire
from harness import LONG, equal, require

PARTITIONS = 6
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
ADAPTERS = {
    "kcat": fetch.kcat_adapter,
    "confluent-kafka": lambda work: fetch.python(work, "confluent-kafka"),
    "kafka-python": lambda work: fetch.python(work, "kafka-python"),
    "kafkajs": fetch.kafkajs,
    "aiokafka": lambda work: fetch.python(work, "aiokafka"),
    "java": lambda work: [*fetch.java(work), "Client"],
    "franz-go": lambda work: fetch.go(work, "franz-go"),
    "sarama": lambda work: fetch.go(work, "sarama"),
    "rdkafka": fetch.rdkafka,
}


class Topic:
    """A topic, and the programs of one client that use it."""

    def __init__(self, test, client):
        self.test, self.client, self.command = test, client, ADAPTERS[client](test.work)
        self.name = wire.create(test, f"{test.prefix}-{client}", PARTITIONS)
        self.producers = []

    def start(self, mode, argument):
        return self.test.spawn(f"{self.client}-{mode}", [*self.command, self.test.bootstrap, mode, self.name, argument])

    def member(self):
        return self.start("group", self.name)

    def committed(self):
        return wire.committed(self.test, self.name, self.name, PARTITIONS)


class Producer:
    """A producer of the values `ID.NUMBER.PADDING`, numbered from 0."""

    def __init__(self, topic, codec):
        self.id, self.sent = f"{codec}{len(topic.producers)}", 0
        self.process = topic.start("produce", codec)
        topic.producers.append(self)

    def send(self, count):
        numbers = range(self.sent, self.sent + count)
        self.process.write("".join(f"key{n % 101} {self.id}.{n}.{'x' * (n % 97)}\n" for n in numbers))
        self.sent += count

    def number(self, value):
        producer, number, _ = value.split(".")
        return int(number) if producer == self.id else -1


def printed(consumer, start=0):
    return [(int(partition), int(offset), value) for partition, offset, value in map(str.split, consumer.lines[start:])]


def verify_log(records, producers):
    """Checks one pass over a topic against the input of its producers, and returns the end offsets."""
    ends, numbers, latest = dict.fromkeys(range(PARTITIONS), 0), defaultdict(set), {}
    for partition, offset, value in records:
        equal(offset, ends[partition], f"the next offset of partition {partition}")
        ends[partition] += 1
        producer, number, padding = value.split(".")
        number, previous = int(number), latest.get((producer, partition), -1)
        require(padding == "x" * (number % 97), f"{value} is damaged")
        require(number not in numbers[producer], f"{value} is stored twice, again at {partition}:{offset}")
        require(number > previous, f"{value} at {partition}:{offset} follows number {previous}")
        numbers[producer].add(number)
        latest[producer, partition] = number
    for producer in producers:
        equal(sorted(numbers.pop(producer.id, set()) ^ set(range(producer.sent))), [], f"lost records of {producer.id}")
    equal(list(numbers), [], "unknown producers")
    return ends


def owners(members):
    """The members that printed the latest records, or None unless each partition has exactly one such member."""
    recent = [(partition, offset, member) for member in members for partition, offset, _ in printed(member, -3000)]
    found = set()
    for index in range(PARTITIONS):
        reads = [(offset, member) for partition, offset, member in recent if partition == index]
        last = max((offset for offset, _ in reads), default=0)
        readers = {member for offset, member in reads if offset > last - 10}
        if len(readers) != 1:
            return None
        found |= readers
    return found


def wait_for_end(test, topic, reader):
    """Waits until `reader` has printed as many records as the partitions hold."""

    def end(index):
        found = wire.only(
            wire.leader(test, topic.name, index).call("ListOffsets", topics=wire.one(topic.name, index, time=-1))
        )
        return found["error"] == 0 and [found["offset"]]

    total = sum(wire.ask(test, "an end offset", lambda _: end(index))[0] for index in range(PARTITIONS))
    test.wait(lambda: f"{total} records, but the reader has {len(reader.lines)}", lambda: len(reader.lines) >= total)


def check_client(test, client):
    test.connect()
    topic = Topic(test, client)
    test.maybe_kill_nodes()
    reader, first = topic.start("assign", PARTITIONS), topic.member()
    # A trickle of records shows which member has which partitions.
    trickle = Producer(topic, "none")
    stop_trickle = test.repeat(0.1, lambda: trickle.send(20))

    # kafkajs has no other codecs built in. The long run spreads the records over several kills.
    bulk = [Producer(topic, codec) for codec in (CODECS[:2] if client == "kafkajs" else CODECS)]
    rounds, size = (400, 250) if LONG else (1, 1000)

    def feed():
        for producer in bulk:
            producer.send(size if producer.sent < rounds * size else 0)

    stop_feed = test.repeat(0.1, feed)

    test.wait("the first member to read all partitions", lambda: owners([first]) == {first})
    members = _, second, third = first, topic.member(), topic.member()
    test.wait("three members to share the partitions", lambda: owners(members) == set(members))
    first.finish()
    test.wait("two members to take over", lambda: owners(members) == {second, third})
    test.wait("the producers to take their input", lambda: bulk[-1].sent == rounds * size)
    stop_feed()
    stop_trickle()
    for producer in topic.producers:
        producer.process.close()
    for producer in topic.producers:
        producer.process.finish()
    wait_for_end(test, topic, reader)
    ends = verify_log(printed(reader), topic.producers)

    test.wait(lambda: f"commits of {ends}, not {topic.committed()}", lambda: topic.committed() == ends)
    second.close()
    third.finish()
    second.finish()
    log, delivered = set(printed(reader)), printed(first) + printed(second) + printed(third)
    skipped = sorted(log - set(delivered))
    # A signal can end kcat after it has stored a record's offset and before it has printed the record.
    require(len(skipped) <= (client == "kcat"), f"the group skipped {skipped[:10]}")
    equal(sorted(set(delivered) - log), [], "records of the group that are not in the topic")

    late, resumed = Producer(topic, "none"), topic.member()
    late.send(300)
    late.process.finish()
    test.wait("the group to resume", lambda: len({line for line in resumed.lines if f" {late.id}." in line}) == 300)
    wait_for_end(test, topic, reader)
    reader.close()
    resumed.finish()
    reader.finish()
    verify_log(printed(reader), topic.producers)
    equal(sorted(set(printed(resumed))), sorted(set(printed(reader)) - log), "records after the committed offsets")
    test.notes.append(f"{len(reader.lines)} records, {len(delivered) - len(set(delivered))} redelivered to the group")


def check_cutoff(test, client):
    """The leader loses its peers but not its clients, which must continue at the other nodes within 10 s."""
    test.connect(needs_graven=True, relayed=True)
    topic = Topic(test, client)
    member, producer = topic.member(), Producer(topic, "none")
    stop = test.repeat(0.1, lambda: producer.send(20))
    test.wait("records before the cut", lambda: member.lines)
    test.cluster.isolated = test.cluster.leader()
    since, start = producer.sent + 20, time.monotonic()
    test.wait("records after the cut", lambda: any(producer.number(value) >= since for *_, value in printed(member)))
    pause = time.monotonic() - start
    stop()
    producer.process.finish()
    reader = topic.start("assign", PARTITIONS)
    wait_for_end(test, topic, reader)
    verify_log(printed(reader), [producer])
    test.notes.append(f"paused for {pause:.1f} s")
    # Before kafkajs rejoins its group, it waits up to 5 s for its idle fetchers.
    require(pause <= (15 if client == "kafkajs" else 10), f"the clients paused for {pause:.1f} s")


def check_pipeline(test):
    """Keeps five idempotent batches in flight while leaders are killed, and resends them as clients do."""
    test.connect()
    topic = wire.create(test, test.prefix)
    producer = wire.ask(test, "a producer id", lambda c: (found := c.call("InitProducerId"))["error"] == 0 and found)[
        "producer"
    ]
    size, acknowledged, connection, tickets = 3, 0, None, []
    total, kill_every = (3000, 250) if LONG else (300, 120)
    # The first kill hits the producer's first batches, when the partition does not know it yet.
    next_kill = 0

    def records(number):
        return [wire.Record(b"%d" % n) for n in range(number * size, (number + 1) * size)]

    def advance():
        nonlocal acknowledged, connection, tickets, next_kill
        try:
            connection = connection or wire.leader(test, topic)
            while acknowledged < total:
                for number in range(acknowledged + len(tickets), min(acknowledged + 5, total)):
                    data = wire.batch(records(number), producer, 0, number * size)
                    tickets.append(connection.send("Produce", topics=wire.one(topic, records=data)))
                if acknowledged >= next_kill:
                    next_kill += kill_every
                    test.maybe_kill_leader()
                answer = wire.only(connection.receive(tickets.pop(0)))
                if answer["error"] in (6, 7):  # Not the leader; timed out.
                    raise ConnectionError
                equal(
                    (answer["error"], answer["offset"]), (0, acknowledged * size), f"the answer to batch {acknowledged}"
                )
                acknowledged += 1
            return True
        except ConnectionError:
            connection, tickets = None, []

    test.wait("all acknowledgements", advance)

    stored, connection = [], wire.leader(test, topic)
    while found := wire.unbatch(
        wire.only(connection.call("Fetch", topics=wire.one(topic, offset=len(stored))))["records"]
    ):
        stored += [record.value for record in found]
    equal(stored, [b"%d" % n for n in range(total * size)], "the stored records")
