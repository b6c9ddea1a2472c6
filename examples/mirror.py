"""Copies topics from Kafka to graven, with their partitions, settings and the offsets of their groups.

Each run continues the one before it, even if that was killed. Needs the package confluent-kafka.
"""

# Offsets in graven start at 0 and have no gaps, so they differ from the source's. The stream TOPIC/mirror is a
# write-ahead journal that maps them: an entry lists the source offsets of a batch before the batch is appended.
# Both appends are conditional on their stream's end, which only graven's HTTP port offers. So neither a retry, nor
# a late request of a killed run, nor a second run at the same time can store a record twice.

import argparse
import base64
import http.client
import json
import ssl
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import confluent_kafka as kafka  # type: ignore[import-not-found, unused-ignore]
from confluent_kafka import admin

# The limits of one append. Its journal entry must fit into a record.
BATCH_RECORDS, BATCH_BYTES = 10_000, 2 << 20
# The time for one request with its retries, and for the source to deliver the next record.
PATIENCE_S = 60
# How often the copy of a topic begins again because one of its appends had a conflict.
ATTEMPTS = 5
TIMESTAMP_TYPE = "message.timestamp.type"
# These settings are copied even if they are the source's defaults, because graven's defaults may differ.
EFFECTIVE = ("cleanup.policy", "retention.ms", "retention.bytes", TIMESTAMP_TYPE)
# The topic id from a broker that has none.
NO_ID = "A" * 22

Properties = dict[str, Any]


class Failed(Exception):
    """A problem that the operator must solve."""


class Conflict(Failed):
    """A stream is longer than expected: a retried or late append was stored, or there is another writer."""


def warn(message: str) -> None:
    print(f"mirror: {message}", file=sys.stderr)


class Graven:
    """A client of graven's HTTP port, with the credentials of a Kafka client."""

    def __init__(self, urls: list[str], properties: Properties) -> None:
        tls = ssl.create_default_context(cafile=properties.get("ssl.ca.location")) if is_secure(properties) else None
        if tls and (certificate := properties.get("ssl.certificate.location")):
            tls.load_cert_chain(certificate, properties.get("ssl.key.location"), properties.get("ssl.key.password"))
        token = properties.get("sasl.password")
        self.credentials = {"authorization": f"Bearer {token}"} if token else {}
        self.connections = [
            http.client.HTTPSConnection(url.netloc, timeout=20, context=tls)
            if url.scheme == "https"
            else http.client.HTTPConnection(url.netloc, timeout=20)
            for url in map(urlsplit, urls)
        ]

    def call(self, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None) -> bytes:
        """Sends a request to the nodes in turn until one answers. It must be safe to repeat."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            connection = self.connections[0]
            try:
                connection.request(method, f"/v1/{path}", body, {**self.credentials, **(headers or {})})
                response = connection.getresponse()
                answer = response.read()
                if response.status < 300:
                    return answer
                problem = f"{method} /v1/{path}: {response.status} {answer.decode(errors='replace').strip()}"
                if response.status not in (429, 503):
                    raise Conflict(problem) if response.status == 409 else Failed(problem)
            except (OSError, http.client.HTTPException) as error:
                problem = f"graven's HTTP port {connection.host}:{connection.port} (see --http): {error}"
            if time.monotonic() > deadline:
                raise Failed(problem)
            connection.close()
            self.connections.append(self.connections.pop(0))
            time.sleep(0.2)

    def append(self, stream: str, offset: int, lines: list[str]) -> None:
        self.call("POST", f"log?stream={stream}&expect={offset}&format=json", "\n".join(lines).encode())

    def ends(self, topic: str) -> list[int]:
        """The next offset of each partition."""
        return [
            partition["next_offset"] for partition in json.loads(self.call("GET", f"streams/{topic}"))["partitions"]
        ]


@dataclass
class Batch:
    """The journal's entry for one append."""

    partition: int
    # The offsets in graven.
    start: int
    end: int
    # The id of the source's topic.
    source: str
    # The source offsets, as pairs of a first offset and a number of records.
    runs: list[list[int]]

    def add(self, offset: int) -> None:
        if not self.runs or offset != self.position():
            self.runs.append([offset, 0])
        self.runs[-1][1] += 1
        self.end += 1

    def position(self) -> int:
        """The source offset after the last record."""
        return sum(self.runs[-1])


class Journal:
    """The stream TOPIC/mirror."""

    def __init__(self, graven: Graven, topic: str) -> None:
        self.graven, self.topic, self.name, self.end = graven, topic, f"{topic}/mirror", 0
        self.batches: dict[int, list[Batch]] = {}
        # By group and partition: the offsets before and after the last commit that this program began.
        self.commits: dict[str, dict[str, list[int]]] = {}
        graven.call("PUT", f"stream/{self.name}", headers={"stream-keep": "forever"})
        for line in map(json.loads, graven.call("GET", f"log?stream={self.name}").splitlines()):
            if "text" not in line:
                raise Failed(f"{self.name} was trimmed; drop it and the copy")
            entry, self.end = json.loads(line["text"]), line["offset"] + 1
            if "group" in entry:
                self.commits.setdefault(entry["group"], {}).update(entry["offsets"])
            else:
                self.batches.setdefault(entry["partition"], []).append(Batch(**entry))

    def write(self, entry: dict[str, Any]) -> None:
        self.graven.append(self.name, self.end, [json.dumps({"text": json.dumps(entry, separators=(",", ":"))})])
        self.end += 1

    def stored(self, partition: int, end: int) -> list[Batch]:
        """The batches that make up a partition of `end` records. The other ones were never appended."""
        chain = []
        for batch in reversed(self.batches.get(partition, [])):
            if batch.end == end:
                chain.append(batch)
                end = batch.start
        if end > 0:
            raise Failed(f"partition {partition} in graven has records that {self.name} does not list")
        return chain[::-1]


def translate(batches: list[Batch], offset: int) -> int:
    """The offset in graven of the first record at or after a source offset; the end if there is none."""
    for batch in batches:
        if offset < batch.position():
            return batch.start + sum(min(max(offset - first, 0), count) for first, count in batch.runs)
    return batches[-1].end if batches else 0


def line_of(record: Any) -> str:
    """A record in the JSON of `graven append --format json`."""

    def encode(data: bytes) -> str:
        return base64.b64encode(data).decode()

    value, key = record.value(), record.key()
    line: dict[str, Any] = {"null": True} if value is None else {"base64": encode(value)}
    line["kafka"] = {"timestamp": record.timestamp()[1]}
    if key is not None:
        line["key_base64"] = encode(key)
    if headers := record.headers():
        line["headers"] = [[name, None if data is None else {"base64": encode(data)}] for name, data in headers]
    return json.dumps(line)


def only(futures: dict[Any, Any]) -> Any:
    """Waits for the result of an admin request about one item."""
    [future] = futures.values()
    return future.result()


def settings_of(client: Any, topic: str) -> tuple[dict[str, str], dict[str, str]]:
    """All settings of a topic, and those that were set for it."""
    entries = only(client.describe_configs([admin.ConfigResource("topic", topic)])).values()
    entries = [entry for entry in entries if entry.value is not None]
    own = [entry for entry in entries if admin.ConfigSource(entry.source) == admin.ConfigSource.DYNAMIC_TOPIC_CONFIG]
    return {entry.name: entry.value for entry in entries}, {entry.name: entry.value for entry in own}


def offsets_of(client: Any, group: str) -> dict[tuple[str, int], int]:
    """The committed offsets of a group, by topic and partition."""
    found = only(client.list_consumer_group_offsets([kafka.ConsumerGroupTopicPartitions(group)])).topic_partitions
    for partition in found:
        if partition.error:
            raise kafka.KafkaException(partition.error)
    return {(it.topic, it.partition): it.offset for it in found if it.offset >= 0}


def ends_of(consumer: Any, topic: str, partition: int) -> tuple[int, int]:
    """The first offset of a partition, and its end at the consumer's isolation level."""
    marks = consumer.get_watermark_offsets(kafka.TopicPartition(topic, partition), timeout=PATIENCE_S)
    if marks is None:
        raise Failed(f"the source does not tell the end of partition {partition}")
    return marks[0], marks[1]


class Mirror:
    def __init__(self, source: Properties, target: Properties, urls: list[str]) -> None:
        self.source: Any = admin.AdminClient({name: value for name, value in source.items() if name != "group.id"})
        self.target: Any = admin.AdminClient(target)
        self.graven = Graven(urls, target)
        # The consumer neither joins its group nor commits.
        fixed = {"enable.auto.commit": False, "enable.partition.eof": True, "auto.offset.reset": "error"}
        self.consumer: Any = kafka.Consumer({"group.id": "graven-mirror", "fetch.wait.max.ms": 10, **source, **fixed})
        # Tells the ends of partitions including open transactions, before which `consumer` stops.
        uncommitted = {"group.id": "graven-mirror", **source, **fixed, "isolation.level": "read_uncommitted"}
        self.observer: Any = kafka.Consumer(uncommitted)
        self.groups: dict[str, dict[tuple[str, int], int]] = {}

    def read_groups(self) -> None:
        """Must precede the copies, so that these include all records that the groups have consumed."""
        listed = self.source.list_consumer_groups(request_timeout=PATIENCE_S).result()
        if listed.errors:
            raise Failed(f"the source does not list all groups: {listed.errors[0]}")
        self.groups = {group.group_id: offsets_of(self.source, group.group_id) for group in listed.valid}

    def move(self, topic: str) -> None:
        described = only(self.source.describe_topics(kafka.TopicCollection([topic])))
        count, source_id = len(described.partitions), str(described.topic_id)
        effective, own = settings_of(self.source, topic)
        settings = {name: effective[name] for name in EFFECTIVE if name in effective} | own
        self.create(topic, count, settings)
        journal = Journal(self.graven, topic)
        # This fails once producers have switched to graven, before anything is changed.
        copied = [journal.stored(partition, end) for partition, end in enumerate(self.graven.ends(topic))]
        if len(copied) > count:
            raise Failed(f"it has {len(copied)} partitions in graven, and {count} in the source")
        if len({source_id, *(batches[-1].source for batches in copied if batches)} - {NO_ID}) > 1:
            raise Failed("the source's topic was created again; drop the copy")
        if len(copied) < count:
            only(self.target.create_partitions([admin.NewPartitions(topic, count)]))
            copied += [[] for _ in range(len(copied), count)]
        self.configure(topic, settings)
        added = sum(self.copy(journal, partition, source_id, batches) for partition, batches in enumerate(copied))
        groups = [group for group, offsets in self.groups.items() if any(name == topic for name, _ in offsets)]
        problems = [problem for group in groups if (problem := self.commit(journal, group, copied))]
        print(f"{topic}: {added} new records in {count} partitions, {len(groups) - len(problems)} groups", flush=True)
        if problems:
            raise Failed("; ".join(problems))

    def create(self, topic: str, count: int, settings: dict[str, str]) -> None:
        # graven accepts this setting only now.
        config = {TIMESTAMP_TYPE: settings.get(TIMESTAMP_TYPE, "CreateTime")}
        try:
            only(self.target.create_topics([admin.NewTopic(topic, count, config=config)]))
        except kafka.KafkaException as error:
            if error.args[0].code() != kafka.KafkaError.TOPIC_ALREADY_EXISTS:
                raise
            return
        if config[TIMESTAMP_TYPE] == "LogAppendTime":
            warn(f"{topic}: with LogAppendTime, Kafka's consumers get the time of the copy as the timestamp")

    def configure(self, topic: str, settings: dict[str, str]) -> None:
        """Changes the settings one by one, so that those which graven refuses can be left out."""
        _, present = settings_of(self.target, topic)
        for name in sorted(settings.keys() | present.keys()):
            if (value := settings.get(name)) == present.get(name):
                continue
            operation = admin.AlterConfigOpType.DELETE if value is None else admin.AlterConfigOpType.SET
            entry: Any = admin.ConfigEntry
            changes = [entry(name, value, incremental_operation=operation)]
            resource = admin.ConfigResource("topic", topic, incremental_configs=changes)
            try:
                only(self.target.incremental_alter_configs([resource]))
            except kafka.KafkaException as error:
                if error.args[0].code() != kafka.KafkaError.INVALID_CONFIG:
                    raise
                warn(f"{topic}: a setting is not copied: {error.args[0].str()}")

    def read(self, topic: str, partition: int, position: int | None) -> Iterator[Any]:
        """The source's records from `position`, or from the first one, up to the present end."""
        _, written = ends_of(self.observer, topic, partition)
        first, end = ends_of(self.consumer, topic, partition)
        if end < written:
            warn(f"{topic}: an open transaction holds back offsets {end}..{written - 1} of partition {partition}")
        if position is not None and position > end:
            raise Failed(f"partition {partition} of the source ends at {end}, but was copied up to {position}")
        if position is not None and position < first:
            warn(f"{topic}: the source has deleted offsets {position}..{first - 1} of partition {partition} uncopied")
        position = max(first, position or 0)
        if position < end:
            self.consumer.assign([kafka.TopicPartition(topic, partition, position)])
        while position < end:
            if (record := self.consumer.poll(PATIENCE_S)) is None:
                raise Failed(f"the source does not deliver offset {position} of partition {partition}")
            if error := record.error():
                # The last offsets may be markers of transactions, or belong to an open one.
                if error.code() == kafka.KafkaError._PARTITION_EOF:
                    break
                raise kafka.KafkaException(error)
            position = record.offset() + 1
            yield record
        self.consumer.unassign()

    def copy(self, journal: Journal, partition: int, source_id: str, batches: list[Batch]) -> int:
        """Copies the new records of a partition, and extends `batches`. Returns the number of records."""
        stream = f"{journal.topic}/{partition}" if partition else journal.topic
        before = batches[-1].end if batches else 0
        batch, size = Batch(partition, before, before, source_id, []), 0
        lines: list[str] = []

        def flush() -> None:
            journal.write(vars(batch))
            self.graven.append(stream, batch.start, lines)
            batches.append(batch)

        for record in self.read(journal.topic, partition, batches[-1].position() if batches else None):
            line = line_of(record)
            if lines and (len(lines) == BATCH_RECORDS or size + len(line) > BATCH_BYTES):
                flush()
                batch, size, lines = Batch(partition, batch.end, batch.end, source_id, []), 0, []
            batch.add(record.offset())
            lines.append(line)
            size += len(line)
        if lines:
            flush()
        return batch.end - before

    def commit(self, journal: Journal, group: str, copied: list[list[Batch]]) -> str | None:
        """Gives a group its offsets in graven. Returns the problem if that fails."""
        topic, present, commits, changes = journal.topic, offsets_of(self.target, group), [], {}
        for partition, batches in enumerate(copied):
            if (wanted := self.groups[group].get((topic, partition))) is None:
                continue
            before, after = present.get((topic, partition)), translate(batches, wanted)
            if before not in (None, after, *journal.commits.get(group, {}).get(str(partition), ())):
                warn(f"{topic}: group {group} has moved in partition {partition} of graven, and stays there")
                continue
            # Without the commit's metadata, to which confluent-kafka 2.16 adds stray bytes.
            commits.append(kafka.TopicPartition(topic, partition, after))
            if before != after:
                changes[partition] = [before, after]
        if changes:
            journal.write({"group": group, "offsets": changes})
        if not commits:
            return None
        try:
            # An unchanged offset is committed too, because a group without commits expires.
            done = only(self.target.alter_consumer_group_offsets([kafka.ConsumerGroupTopicPartitions(group, commits)]))
            error = next((partition.error for partition in done.topic_partitions if partition.error), None)
        except kafka.KafkaException as raised:
            error = raised.args[0]
        if error and error.code() == kafka.KafkaError.UNKNOWN_MEMBER_ID:
            return f"group {group} has members in graven, and is not moved" if changes else None
        return f"group {group} is not moved: {error.str()}" if error else None


def is_secure(properties: Properties) -> bool:
    return str(properties.get("security.protocol", "")).upper().endswith("SSL")


def properties_of(brokers: str, file: Path | None) -> Properties:
    lines = [line.strip() for line in file.read_text().splitlines()] if file else []
    pairs = (line.partition("=") for line in lines if line and not line.startswith("#"))
    given = {name.strip(): value.strip() for name, _, value in pairs}
    return {"log_level": 3, **given, "bootstrap.servers": brokers, "allow.auto.create.topics": False}


def http_urls(target: Properties) -> list[str]:
    """The default addresses of the HTTP port, which is one below Kafka's."""
    brokers = [broker.rpartition(":") for broker in target["bootstrap.servers"].split(",")]
    if not all(host and port.isdigit() for host, _, port in brokers):
        raise Failed("each address of graven needs a port, such as localhost:5473")
    return [f"{'https' if is_secure(target) else 'http'}://{host}:{int(port) - 1}" for host, _, port in brokers]


def move_all(mirror: Mirror, topics: list[str]) -> bool:
    """Returns whether all topics were moved. A failed one does not stop the others."""
    mirror.read_groups()
    is_complete = True
    for topic in topics:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                mirror.move(topic)
            except (Failed, kafka.KafkaException) as error:
                if isinstance(error, Conflict) and attempt < ATTEMPTS:
                    continue
                warn(f"{topic}: {error}")
                is_complete = False
            break
    return is_complete


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", metavar="FROM", help="brokers of the source: HOST:PORT,..")
    parser.add_argument("target", metavar="TO", help="Kafka ports of graven: HOST:PORT,..")
    parser.add_argument("topics", metavar="TOPIC", nargs="+")
    parser.add_argument("--from-config", type=Path, metavar="FILE", help="librdkafka's properties for the source")
    parser.add_argument("--to-config", type=Path, metavar="FILE", help="the same for graven, also used for HTTP")
    parser.add_argument("--http", metavar="URL,..", help="HTTP ports of graven (default: those of TO, minus 1)")
    options = parser.parse_args()
    try:
        source = properties_of(options.source, options.from_config)
        target = properties_of(options.target, options.to_config)
        urls = options.http.split(",") if options.http else http_urls(target)
        if not all(url.startswith("https://" if is_secure(target) else "http://") for url in urls):
            raise Failed("--http needs https:// if security.protocol in --to-config has SSL, otherwise http://")
        mirror = Mirror(source, target, urls)
        with closing(mirror.consumer), closing(mirror.observer):
            return 0 if move_all(mirror, options.topics) else 1
    except (Failed, OSError, kafka.KafkaException) as error:
        warn(str(error))
        return 1


if __name__ == "__main__":
    sys.exit(main())
