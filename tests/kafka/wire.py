"""Kafka's wire format, independent of the client libraries.

A schema is a list of `name:type`, optionally followed by `@FIRST` or `@FIRST-LAST` for its versions and by
`=DEFAULT`. The types are the integers of `struct` (b, h, i, q), `s` for a string, `y` for bytes, `u` for a UUID,
`type*` for an array, and `[ schema ]` for an array of structures. Tagged fields are skipped.
"""

import collections
import gzip
import re
import socket
import struct
from collections import namedtuple

from harness import PATIENCE_S, Failed, equal, require

Api = namedtuple("Api", "key first last flexible usual request response")
# For each API: name, key, first and last version, the request after `>`, the response after `<`. `flexible` is the
# first version with that encoding. `usual` is sent by default instead of the last version, which has other fields.
SCHEMAS = """
Produce 0 3 9 flexible=9
  > transaction:s acks:h=-1 timeout:i=30000 topics:[ name:s partitions:[ index:i records:y ] ]
  < topics:[ name:s partitions:[ index:i error:h offset:q append_time:q start:q@5 record_errors:[@8 index:i message:s
    ] message:s@8 ] ] throttle:i
Fetch 1 4 13 flexible=12 usual=12
  > replica:i=-1 wait:i min_bytes:i=1 max_bytes:i=52428800 isolation:b session:i@7 session_epoch:i@7=-1 topics:[
    name:s@0-12 id:u@13 partitions:[ index:i leader_epoch:i@9=-1 offset:q last_epoch:i@12=-1 start:q@5=-1
    limit:i=1048576 ] ] forgotten:[@7 name:s@0-12 id:u@13 partitions:i* ] rack:s@11=
  < throttle:i error:h@7 session:i@7 topics:[ name:s@0-12 id:u@13 partitions:[ index:i error:h end:q stable:q
    start:q@5 aborted:[ producer:q offset:q ] preferred:i@11 records:y ] ]
ListOffsets 2 1 7 flexible=6
  > replica:i=-1 isolation:b@2 topics:[ name:s partitions:[ index:i leader_epoch:i@4=-1 time:q ] ]
  < throttle:i@2 topics:[ name:s partitions:[ index:i error:h time:q offset:q leader_epoch:i@4 ] ]
Metadata 3 0 12 flexible=9
  > topics:[ id:u@10 name:s ] create:b@4 cluster_operations:b@8-10 topic_operations:b@8
  < throttle:i@3 brokers:[ node:i host:s port:i rack:s@1 ] cluster:s@2 controller:i@1 topics:[ error:h name:s id:u@10
    internal:b@1 partitions:[ error:h index:i leader:i leader_epoch:i@7 replicas:i* in_sync:i* offline:i*@5 ]
    operations:i@8 ] operations:i@8-10
OffsetCommit 8 2 8 flexible=8
  > group:s generation:i=-1 member:s= instance:s@7 retention:q@2-4=-1 topics:[ name:s partitions:[ index:i offset:q
    leader_epoch:i@6=-1 text:s= ] ]
  < throttle:i@3 topics:[ name:s partitions:[ index:i error:h ] ]
OffsetFetch 9 1 8 flexible=6 usual=7
  > group:s@0-7 topics:[@0-7 name:s partitions:i* ] groups:[@8 group:s topics:[ name:s partitions:i* ] ] stable:b@7
  < throttle:i@3 topics:[@0-7 name:s partitions:[ index:i offset:q leader_epoch:i@5 text:s error:h ] ] error:h@2-7
    groups:[@8 group:s topics:[ name:s partitions:[ index:i offset:q leader_epoch:i text:s error:h ] ] error:h ]
FindCoordinator 10 0 4 flexible=3 usual=3
  > key:s@0-3 type:b@1 keys:s*@4
  < throttle:i@1 error:h@0-3 message:s@1-3 node:i@0-3 host:s@0-3 port:i@0-3 coordinators:[@4 key:s node:i host:s
    port:i error:h message:s ]
JoinGroup 11 0 9 flexible=6
  > group:s session_timeout:i=30000 rebalance_timeout:i@1=30000 member:s= instance:s@5 type:s=test protocols:[ name:s
    data:y ] reason:s@8
  < throttle:i@2 error:h generation:i type:s@7 protocol:s leader:s skip:b@9 member:s members:[ member:s instance:s@5
    data:y ]
Heartbeat 12 0 4 flexible=4
  > group:s generation:i member:s instance:s@3
  < throttle:i@1 error:h
LeaveGroup 13 0 5 flexible=4
  > group:s member:s@0-2 members:[@3 member:s instance:s reason:s@5 ]
  < throttle:i@1 error:h members:[@3 member:s instance:s error:h ]
SyncGroup 14 0 5 flexible=4
  > group:s generation:i member:s instance:s@3 type:s@5 protocol:s@5 assignments:[ member:s data:y ]
  < throttle:i@1 error:h type:s@5 protocol:s@5 data:y
DescribeGroups 15 0 5 flexible=5
  > groups:s* operations:b@3
  < throttle:i@1 groups:[ error:h group:s state:s type:s protocol:s members:[ member:s instance:s@4 client:s host:s
    data:y assignment:y ] operations:i@3 ]
ListGroups 16 0 5 flexible=3
  > states:s*@4 kinds:s*@5
  < throttle:i@1 error:h groups:[ group:s type:s state:s@4 kind:s@5 ]
SaslHandshake 17 0 1
  > mechanism:s
  < error:h mechanisms:s*
ApiVersions 18 0 3 flexible=3
  > software:s@3=test software_version:s@3=1
  < error:h apis:[ key:h first:h last:h ] throttle:i@1
CreateTopics 19 2 7 flexible=5
  > topics:[ name:s count:i=1 factor:h=-1 assignments:[ index:i nodes:i* ] configs:[ name:s value:s ] ]
    timeout:i=30000 validate:b
  < throttle:i topics:[ name:s id:u@7 error:h message:s count:i@5 factor:h@5 configs:[@5 name:s value:s read_only:b
    source:b sensitive:b ] ]
DeleteTopics 20 1 6 flexible=4
  > topics:s*@0-5 topics:[@6 name:s id:u ] timeout:i=30000
  < throttle:i topics:[ name:s id:u@6 error:h message:s@5 ]
DeleteRecords 21 0 2 flexible=2
  > topics:[ name:s partitions:[ index:i offset:q ] ] timeout:i=30000
  < throttle:i topics:[ name:s partitions:[ index:i start:q error:h ] ]
InitProducerId 22 0 4 flexible=2
  > transaction:s timeout:i=60000 producer:q@3=-1 epoch:h@3=-1
  < throttle:i error:h producer:q epoch:h
AddPartitionsToTxn 24 0 2
  > transaction:s producer:q epoch:h topics:[ name:s partitions:i* ]
  < throttle:i topics:[ name:s partitions:[ index:i error:h ] ]
AddOffsetsToTxn 25 0 2
  > transaction:s producer:q epoch:h group:s
  < throttle:i error:h
EndTxn 26 0 2
  > transaction:s producer:q epoch:h commit:b
  < throttle:i error:h
TxnOffsetCommit 28 0 3 flexible=3
  > transaction:s group:s producer:q epoch:h generation:i@3=-1 member:s@3= instance:s@3 topics:[ name:s partitions:[
    index:i offset:q leader_epoch:i@2=-1 text:s= ] ]
  < throttle:i topics:[ name:s partitions:[ index:i error:h ] ]
DescribeConfigs 32 1 4 flexible=4
  > resources:[ type:b=2 name:s keys:s* ] synonyms:b documentation:b@3
  < throttle:i resources:[ error:h message:s type:b name:s configs:[ name:s value:s read_only:b source:b sensitive:b
    synonyms:[ name:s value:s source:b ] type:b@3 documentation:s@3 ] ]
SaslAuthenticate 36 0 2 flexible=2
  > data:y
  < error:h message:s data:y lifetime:q@1
CreatePartitions 37 0 2 flexible=2
  > topics:[ name:s count:i assignments:[ nodes:i* ] ] timeout:i=30000 validate:b
  < throttle:i topics:[ name:s error:h message:s ]
DeleteGroups 42 0 2 flexible=2
  > groups:s*
  < throttle:i groups:[ group:s error:h ]
IncrementalAlterConfigs 44 0 1 flexible=1
  > resources:[ type:b=2 name:s configs:[ name:s operation:b value:s ] ] validate:b
  < throttle:i resources:[ error:h message:s type:b name:s ]
OffsetDelete 47 0 0
  > group:s topics:[ name:s partitions:i* ]
  < error:h throttle:i topics:[ name:s partitions:[ index:i error:h ] ]
AlterConfigs 33 0 2 flexible=2
  > resources:[ type:b=2 name:s configs:[ name:s value:s ] ] validate:b
  < throttle:i resources:[ error:h message:s type:b name:s ]
DescribeCluster 60 0 1 flexible=0
  > operations:b endpoints:b@1=1
  < throttle:i error:h message:s endpoints:b@1 cluster:s controller:i brokers:[ node:i host:s port:i rack:s ]
    operations:i
DescribeQuorum 55 0 1 flexible=0
  > topics:[ name:s partitions:[ index:i ] ]
  < error:h topics:[ name:s partitions:[ index:i error:h leader:i leader_epoch:i position:q voters:[ node:i position:q
    fetched:q@1 caught_up:q@1 ] observers:[ node:i position:q fetched:q@1 caught_up:q@1 ] ] ]
DescribeLogDirs 35 1 4 flexible=2
  > topics:[ name:s partitions:i* ]
  < throttle:i error:h@3 directories:[ error:h path:s topics:[ name:s partitions:[ index:i size:q lag:q future:b ] ]
    total:q@4 usable:q@4 ]
DescribeProducers 61 0 0 flexible=0
  > topics:[ name:s partitions:i* ]
  < throttle:i topics:[ name:s partitions:[ index:i error:h message:s producers:[ producer:q epoch:i sequence:i time:q
    coordinator_epoch:i transaction_start:q ] ] ]
ListPartitionReassignments 46 0 0 flexible=0
  > timeout:i=30000 topics:[ name:s partitions:i* ]
  < throttle:i error:h message:s topics:[ name:s partitions:[ index:i replicas:i* adding:i* removing:i* ] ]
DescribeAcls 29 1 3 flexible=2
  > type:b=1 name:s pattern:b=1 principal:s host:s operation:b=1 permission:b=1
  < throttle:i error:h message:s resources:[ type:b name:s pattern:b acls:[ principal:s host:s operation:b
    permission:b ] ]
DescribeClientQuotas 48 0 1 flexible=1
  > components:[ type:s match_type:b match:s ] strict:b
  < throttle:i error:h message:s entries:[ entity:[ type:s name:s ] values:[ key:s value:d ] ]
DescribeUserScramCredentials 50 0 0 flexible=0
  > users:[ name:s ]
  < throttle:i error:h message:s users:[ name:s error:h message:s credentials:[ mechanism:b iterations:i ] ]
ListTransactions 66 0 1 flexible=0
  > states:s* producers:q* duration:q@1=-1
  < throttle:i error:h unknown:s* transactions:[ transaction:s producer:q state:s ]
"""
APIS = {
    name: Api(int(key), int(first), int(last), int(flexible or 999), int(usual or last), request, response)
    for name, key, first, last, flexible, usual, request, response in re.findall(
        r"(\w+) (\d+) (\d+) (\d+)(?: flexible=(\d+))?(?: usual=(\d+))?\s+>([^<]*)<((?: .*\n)+)", SCHEMAS
    )
}
NO_ID = bytes(16)
Record = namedtuple("Record", "value key headers time offset", defaults=(None, (), 1_700_000_000_000, None))


def parse(words, version):
    """Turns the words of a schema into (name, type, default) for one version."""
    fields = []
    for word in words:
        if word == "]":
            break
        word, has_default, default = word.partition("=")
        word, _, versions = word.partition("@")
        name, kind = word.split(":")
        if kind == "[" or kind.endswith("*"):
            kind, default = [parse(words, version) if kind == "[" else kind[0]], []
        elif kind == "u":
            default = NO_ID
        else:
            default = (default if has_default else None) if kind in "sy" else int(default or 0)
        first, _, last = versions.partition("-")
        if int(first or 0) <= version <= int(last or version):
            fields.append((name, kind, default))
    return tuple(fields)


def encode(kind, value, flexible: bool = False):
    if isinstance(kind, tuple):
        value = {"name": value} if isinstance(value, str) else value
        fields = (encode(field, value.get(name, default), flexible) for name, field, default in kind)
        return b"".join(fields) + (b"\0" if flexible else b"")
    if kind == "u":
        return value
    if isinstance(kind, str) and kind not in "sy":
        return struct.pack(">" + kind, value)
    value = value.encode() if isinstance(value, str) else value
    size = -1 if value is None else len(value)
    prefix = unsigned(size + 1) if flexible else encode("h" if kind == "s" else "i", size)
    if isinstance(kind, list):
        return prefix + b"".join(encode(kind[0], item, flexible) for item in value or ())
    return prefix + (value or b"")


class Reader:
    def __init__(self, data):
        self.data, self.at, self.flexible = data, 0, False

    def left(self):
        return len(self.data) - self.at

    def take(self, size):
        if not 0 <= size <= self.left():
            raise Failed(f"a field of {size} bytes at byte {self.at} of {self.data[:200]!r}")
        self.at += size
        return self.data[self.at - size : self.at]

    def decode(self, kind):
        if isinstance(kind, tuple):
            fields = {name: self.decode(field) for name, field, _ in kind}
            for _ in range(self.unsigned() if self.flexible else 0):
                self.unsigned()
                self.take(self.unsigned())
            return fields
        if kind == "u":
            return self.take(16)
        if isinstance(kind, str) and kind not in "sy":
            return struct.unpack(">" + kind, self.take(struct.calcsize(">" + kind)))[0]
        if (size := self.unsigned() - 1 if self.flexible else self.decode("h" if kind == "s" else "i")) == -1:
            return None
        if isinstance(kind, list):
            return [self.decode(kind[0]) for _ in range(size)]
        return self.take(size).decode() if kind == "s" else self.take(size)

    def unsigned(self) -> int:
        value = shift = 0
        while (byte := self.take(1)[0]) & 128:
            value, shift = value | (byte & 127) << shift, shift + 7
        return value | byte << shift

    def varint(self):
        value = self.unsigned()
        return value >> 1 ^ -(value & 1)

    def blob(self):
        return None if (size := self.varint()) == -1 else self.take(size)


def unsigned(value: int) -> bytes:
    result = b""
    while value > 127:
        value, result = value >> 7, result + bytes([value & 127 | 128])
    return result + bytes([value])


def varint(value):
    return unsigned(value << 1 ^ value >> 63)


def blob(data):
    return varint(-1) if data is None else varint(len(data)) + data


CRC_TABLE = list(range(256))
for _ in range(8):
    CRC_TABLE = [crc >> 1 ^ (0x82F63B78 if crc & 1 else 0) for crc in CRC_TABLE]


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = CRC_TABLE[(crc ^ byte) & 255] ^ crc >> 8
    return struct.pack(">I", crc ^ 0xFFFFFFFF)


BATCH_HEADER = struct.Struct(">hiqqqhii")


def batch(records, producer=-1, epoch=-1, sequence=-1, zipped=False, transactional=False):
    first_time, body = records[0].time, b""
    for delta, record in enumerate(records):
        headers = varint(len(record.headers)) + b"".join(blob(key) + blob(value) for key, value in record.headers)
        body += blob(
            b"\0" + varint(record.time - first_time) + varint(delta) + blob(record.key) + blob(record.value) + headers
        )
    covered = BATCH_HEADER.pack(
        zipped | transactional << 4,
        len(records) - 1,
        first_time,
        max(record.time for record in records),
        producer,
        epoch,
        sequence,
        len(records),
    ) + (gzip.compress(body) if zipped else body)
    return struct.pack(">qiib", 0, len(covered) + 9, -1, 2) + crc32c(covered) + covered


def unbatch(data):
    """Decodes and validates batches. Like the clients, it ignores a truncated last batch."""
    batches, records = Reader(data or b""), []
    while batches.left() >= 12:
        base, size = batches.decode("q"), batches.decode("i")
        if size > batches.left():
            break
        whole = batches.take(size)
        equal((whole[4], whole[5:9]), (2, crc32c(whole[9:])), "magic and CRC of a batch")
        attributes, last, first_time, max_time, *_, count = BATCH_HEADER.unpack_from(whole, 9)
        require(0 < count <= last + 1, f"a batch of {count} records has the last offset delta {last}")
        body = whole[9 + BATCH_HEADER.size :]
        body = Reader(gzip.decompress(body) if attributes & 7 == 1 else body)
        for _ in range(count):
            fields = Reader(body.blob())
            _, time, delta, key, value = fields.take(1), fields.varint(), fields.varint(), fields.blob(), fields.blob()
            headers = tuple((fields.blob(), fields.blob()) for _ in range(fields.varint()))
            records.append(Record(value, key, headers, max_time if attributes & 8 else first_time + time, base + delta))
        equal(
            (body.left(), max_time),
            (0, max(record.time for record in records[-count:])),
            "spare bytes and time of a batch",
        )
    return records


# The latest small requests of each API and version, for the check `mutations`.
samples = collections.defaultdict(lambda: collections.deque(maxlen=20))


class Connection:
    def __init__(self, address, tls=None):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), PATIENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.input, self.correlation = self.socket.makefile("rb"), 0

    def send_raw(self, key, version, body):
        self.correlation += 1
        if len(body) < 2000:
            samples[key, version].append(body)
        self.socket.sendall(
            encode("y", struct.pack(">hhi", key, version, self.correlation) + encode("s", "test") + body)
        )
        return self.correlation

    def receive_raw(self, correlation):
        if len(size := self.input.read(4)) < 4 or len(data := self.input.read(int.from_bytes(size, "big"))) < 4:
            raise ConnectionError("the broker closed the connection")
        reader = Reader(data)
        equal(reader.decode("i"), correlation, "the correlation id")
        return reader

    def send(self, api, version=None, **fields):
        version = APIS[api].usual if version is None else version
        flexible = version >= APIS[api].flexible
        # A flexible header ends with tagged fields, like an empty structure.
        body = encode((), {}, flexible) + encode(parse(iter(APIS[api].request.split()), version), fields, flexible)
        return api, version, self.send_raw(APIS[api].key, version, body)

    def receive(self, ticket):
        api, version, correlation = ticket
        reader = self.receive_raw(correlation)
        reader.flexible = version >= APIS[api].flexible
        if api != "ApiVersions":  # Its header is never flexible.
            reader.decode(())
        response = reader.decode(parse(iter(APIS[api].response.split()), version))
        equal(reader.left(), 0, f"bytes after the response to {api} v{version}")
        return response

    def call(self, api, version=None, **fields):
        return self.receive(self.send(api, version, **fields))


def one(topic, index=0, **fields):
    """The `topics` of a request for one partition."""
    return [{"name": topic, "partitions": [{"index": index, **fields}]}]


def only(response):
    """The only partition of a response."""
    [topic] = response["topics"]
    [partition] = topic["partitions"]
    return partition


def topic_id(connection: Connection, topic: str) -> bytes:
    return connection.call("Metadata", topics=[topic])["topics"][0]["id"]


def ask(test, what, request):
    """Repeats `request` on connections to the brokers in turn until it returns a true value."""
    addresses = test.bootstrap.split(",")

    def attempt():
        addresses.append(addresses.pop(0))
        try:
            return request(Connection(addresses[0]))
        except ConnectionError:
            return None

    return test.wait(what, attempt)


def leader(test, topic, index=0):
    """Connects to the leader of a partition, once that serves it."""

    def find(connection):
        metadata = connection.call("Metadata", topics=[topic])
        leaders = [p["leader"] for p in metadata["topics"][0]["partitions"] if p["index"] == index]
        for broker in metadata["brokers"]:
            if broker["node"] in leaders:
                connection = Connection(f"{broker['host']}:{broker['port']}")
                return (
                    only(connection.call("ListOffsets", topics=one(topic, index, time=-1)))["error"] == 0 and connection
                )

    return ask(test, f"a leader of {topic}", find)


def coordinator(test, group):
    """Connects to the coordinator of a group, once that has loaded it."""

    def find(connection):
        if (found := connection.call("FindCoordinator", key=group))["error"] == 0:
            connection = Connection(f"{found['host']}:{found['port']}")
            return connection.call("OffsetFetch", group=group)["error"] == 0 and connection

    return ask(test, f"a coordinator of {group}", find)


def create(test, topic, count=1):
    def request(connection):  # 36: an earlier attempt has created it.
        return connection.call("CreateTopics", topics=[{"name": topic, "count": count}])["topics"][0]["error"] in (
            0,
            36,
        )

    ask(test, f"the creation of {topic}", request)
    for index in range(count):
        leader(test, topic, index)
    return topic


def committed(test, group, topic, count):
    """The group's committed offset in each partition; 0 where it has none."""

    def request(_):
        response = coordinator(test, group).call(
            "OffsetFetch", group=group, topics=[{"name": topic, "partitions": range(count)}]
        )
        return response["error"] == 0 and {p["index"]: max(p["offset"], 0) for p in response["topics"][0]["partitions"]}

    return ask(test, f"the offsets of {group}", request)
