"""Checks of what Kafka's port shares with graven's other ports: records and credentials."""

import base64
import contextlib
import json
import select
import socket
import ssl
import urllib.request

import fetch
import keys
import wire
from harness import NODES, STEADY, Test, equal, require
from wire import Record, batch, one, only


def payloads(lines):
    rows = map(json.loads, lines)
    return [(row["offset"], row["text"].encode() if "text" in row else base64.b64decode(row["base64"])) for row in rows]


def check_records(test):
    test.connect(needs_graven=True, settings=STEADY)
    cluster, topic = test.cluster, wire.create(test, "shared", 2)

    def http(node, path, body=None):
        request = urllib.request.Request(
            f"http://127.0.0.1:{cluster.port(node) + 2}/v1/{path}",
            body,
            {"content-type": "application/octet-stream"} if body else {},
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
            return response.read().decode().splitlines()

    def produce(topic, records, index=0):
        answer = only(wire.leader(test, topic, index).call("Produce", topics=one(topic, index, records=batch(records))))
        return answer["error"], answer["offset"]

    def fetched(address, index):
        found = []

        def reaches_end():
            answer = only(wire.Connection(address).call("Fetch", topics=one(topic, index, offset=len(found))))
            found.extend(wire.unbatch(answer["records"]))
            return answer["error"] == 0 and len(found) >= answer["end"]

        test.wait(f"a fetch from {address}", lambda: suppressed(reaches_end))
        return found

    headers = ((), ((b"", b""),), ((b"a", None), (b"a", b"\xff"), ("é".encode(), b"")))
    records = [
        Record(value, key, header)
        for value in (b"text", None, b"", bytes(range(256)))
        for key in (None, b"", b"\0key")
        for header in headers
    ]
    records += [Record(b"time", time=time_ms) for time_ms in (-1, 0, 1, 2**42)]
    count = len(records)
    for index, stream in enumerate((topic, f"{topic}/1")):
        equal(produce(topic, records, index), (0, 0), "the first batch")
        cluster.graven("append", "--stream", stream, text="from the command line\n\n")
        http("n2", f"stream/{stream}", b"from HTTP")
        equal(produce(topic, records[:1], index), (0, count + 3), "the batch after other writers")
    expected = [record.value for record in records] + [b"from the command line", b"", b"from HTTP", b"text"]

    for _ in ("before", "after a kill"):
        for index, stream in enumerate((topic, f"{topic}/1")):
            plain = [(offset, value or b"") for offset, value in enumerate(expected)]
            equal(
                payloads(cluster.graven("read", "--topic", topic, "--partition", str(index), "--format", "json")),
                plain,
                f"graven read of {stream}",
            )
            for node, address in zip(NODES, test.bootstrap.split(",")):
                lines = http(node, f"log?topic={topic}&partition={index}")
                equal(payloads(lines), plain, f"HTTP read of {stream} at {node}")
                found = fetched(address, index)
                equal([(r.offset, r.value) for r in found], list(enumerate(expected)), f"Fetch at {node}")
                for offset, record in enumerate(records):
                    equal(found[offset], record._replace(offset=offset), f"record {offset} of {stream} at {node}")
                for record in found[count : count + 3]:
                    require(
                        record.key is None and record.time > 0, f"a record of another writer is fetched as {record}"
                    )
        test.maybe_kill_leader()

    listed = wire.leader(test, topic).call("Metadata", topics=None)["topics"]
    equal([(entry["name"], len(entry["partitions"])) for entry in listed], [(topic, 2)], "the listed topics")
    keys.compare_copies(test, records)
    cluster.graven("stream", "create", "json", "--type", "application/json")
    equal(
        [produce("json", [Record(value)])[0] for value in (b"{}", b"{", None)],
        [0, 87, 87],
        "JSON, text and null in a JSON stream",
    )
    cluster.graven("stream", "close", "json")
    equal(produce("json", [Record(b"{}")])[0], 44, "an append to a closed stream")


def suppressed(request):
    """The result of `request`, or None if the node refuses or ends the connection."""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        return request()


def check_backlog(test):
    """A consumer that is far behind, for which the node reads ahead."""
    test.connect(needs_graven=True, settings=STEADY)
    topic, values = wire.create(test, "backlog", 2), [b"%050000d" % n for n in range(20)]
    for value in values:
        for stream in (topic, f"{topic}/1"):
            test.cluster.graven("append", "--stream", stream, text=value.decode())
    connection = wire.leader(test, topic)

    def fetch(offsets, limit):
        partitions = [{"index": index, "offset": offset} for index, offset in enumerate(offsets)]
        response = connection.call("Fetch", max_bytes=limit, topics=[{"name": topic, "partitions": partitions}])
        return response["topics"][0]["partitions"]

    found = [], []

    def reaches_end():
        for records, answer in zip(found, fetch(map(len, found), test.random.choice((1, 160_000, 400_000)))):
            records += [(record.offset, record.value) for record in wire.unbatch(answer["records"])]
        return min(map(len, found)) >= len(values)

    test.wait("the end of both partitions", reaches_end)
    require(found[0] == found[1] == list(enumerate(values)), f"wrong records: {[[at for at, _ in r] for r in found]}")

    first = test.wait("three records", lambda: wire.unbatch(fetch([0], 160_000)[0]["records"])[2:])
    test.cluster.graven("trim", "--before", "30")
    test.wait("the trim", lambda: only(connection.call("ListOffsets", topics=one(topic, time=-2)))["offset"] == 15)
    equal(fetch([first[-1].offset + 1], 160_000)[0]["error"], 1, "a fetch of records that were trimmed meanwhile")
    large_answers(test)


def large_answers(test: Test) -> None:
    """Responses grow to 4 MiB while a consumer catches up."""
    topic = wire.create(test, "large-answers", 6)
    connection = wire.leader(test, topic)
    values = [b"%0100000d" % number for number in range(16)]
    for value in values:
        records = batch([Record(value)])
        for index in range(6):
            equal(only(connection.call("Produce", topics=one(topic, index, records=records)))["error"], 0, "a write")

    # Decoding is slow, so it waits until the end.
    fetched = [b""] * 6
    sizes = []

    def reaches_end() -> bool:
        partitions = [{"index": index, "offset": len(data) // len(values[0])} for index, data in enumerate(fetched)]
        answers = connection.call("Fetch", topics=[{"name": topic, "partitions": partitions}])["topics"][0]
        for answer in answers["partitions"]:
            fetched[answer["index"]] += answer["records"]
        sizes.append(sum(len(answer["records"]) for answer in answers["partitions"]))
        return min(map(len, fetched)) >= sum(map(len, values))

    test.wait("the end of all partitions", reaches_end)
    require(all([record.value for record in wire.unbatch(data)] == values for data in fetched), "wrong records")
    require(2 << 20 < max(sizes) <= (4 << 20) + 6 * 4096, f"the sizes of the responses are {sizes}")


def check_reset(test):
    """A killed node, a full one and a cut-off one reset connections. After an orderly close, franz-go may give up."""
    test.connect(needs_graven=True, relayed=True, settings=["limits.connections=32"])
    cluster = test.cluster

    def idle_connection(node):
        connection = wire.Connection(f"127.0.0.1:{cluster.port(node) + 3}")
        connection.call("ApiVersions", 0)
        return connection

    def require_reset(connection, what):
        with contextlib.suppress(ConnectionResetError):
            require(False, f"{what} sent {connection.socket.recv(1)!r} instead of a reset")

    wire.create(test, "ready")
    node = cluster.leader()
    connection = test.wait("a connection", lambda: suppressed(lambda: idle_connection(node)))
    cluster.restart(node)
    require_reset(connection, "a killed node")
    connection = test.wait("a connection", lambda: suppressed(lambda: idle_connection(node)))
    with contextlib.ExitStack() as held, contextlib.suppress(ConnectionResetError):
        address = "127.0.0.1", cluster.port(node) + 3
        others = [held.enter_context(socket.create_connection(address)) for _ in range(32)]
        ended = test.wait("the limit of connections", lambda: select.select(others, [], [], 0)[0])
        require(False, f"a full node sent {ended[0].recv(1)!r} instead of a reset")
    test.wait("a warning", lambda: "limits.connections" in cluster.nodes[node].log.read_text())
    cluster.isolated = node
    require_reset(connection, "a cut-off node")


def check_tls(test):
    test.connect(needs_graven=True, tls=True, settings=STEADY)
    cluster, ca = test.cluster, test.cluster.dir / "ca.crt"
    writer, reader, billing = (
        cluster.graven("certs", "token", *arguments.split())[0]
        for arguments in ("writer --role append", "reader --role read", "billing --role append --only bills")
    )
    cluster.graven("certs", "client", "holder", "--role", "append", "--dir", cluster.dir)
    certificate, key = cluster.dir / "client-holder/client.crt", cluster.dir / "client-holder/client.key"

    def kcat(settings, *arguments, text=""):
        settings = [part for setting in (f"ssl.ca.location={ca}", *settings) for part in ("-X", setting)]
        return test.run("kcat", [*fetch.kcat(test.work), "-b", test.bootstrap, *settings, *arguments], text).lines

    def sasl(token):
        return ["security.protocol=SASL_SSL", "sasl.mechanism=PLAIN", "sasl.username=any", f"sasl.password={token}"]

    mutual = ["security.protocol=SSL", f"ssl.certificate.location={certificate}", f"ssl.key.location={key}"]
    kcat(sasl(writer), "-P", "-t", "orders", text="token\n")
    kcat(mutual, "-P", "-t", "orders", text="certificate\n")
    kcat(sasl(billing), "-P", "-t", "bills", "-X", "enable.idempotence=true", text="restricted\n")
    equal(kcat(mutual, "-C", "-e", "-t", "bills"), ["restricted"], "a read with a certificate")
    equal(
        kcat(sasl(reader), "-e", "-X", "auto.offset.reset=earliest", "-G", "audit", "orders"),
        ["token", "certificate"],
        "a group with a read-only token",
    )

    def connect(token=None):
        connection = wire.Connection(
            f"127.0.0.1:{cluster.port(cluster.leader()) + 3}", ssl.create_default_context(cafile=ca)
        )
        if token:
            equal(connection.call("SaslHandshake", mechanism="PLAIN")["error"], 0, "the handshake")
            connection.login = connection.call("SaslAuthenticate", data=f"\0any\0{token}".encode())["error"]
        return connection

    def errors(connection, topic):
        """The error codes of Produce, Fetch, ListOffsets and OffsetCommit."""
        partition = one(topic, records=batch([Record(b"raw")]), time=-1)
        return [
            only(connection.call(api, group="raw", topics=partition))["error"]
            for api in ("Produce", "Fetch", "ListOffsets", "OffsetCommit")
        ]

    equal(errors(connect(reader), "orders"), [29, 0, 0, 0], "a read-only token")
    equal(errors(connect(billing), "bills"), [0, 0, 0, 0], "a restricted token at its topic")
    equal(errors(connect(billing), "orders"), [29] * 4, "a restricted token at another topic")
    equal(
        [topic["name"] for topic in connect(billing).call("Metadata", topics=None)["topics"]],
        ["bills"],
        "its list of topics",
    )
    orders = {"id": wire.topic_id(connect(writer), "orders"), "partitions": [{"index": 0}]}
    for token, expected in ((reader, [0, 0, 29]), (billing, [100] * 3)):
        connection = connect(token)
        answers = [connection.call(api, topics=[orders])["topics"][0] for api in ("Metadata", "DeleteTopics")]
        answers.insert(0, only(connection.call("Fetch", 13, topics=[orders])))
        equal([it["error"] for it in answers], expected, "Fetch, Metadata and DeleteTopics by id")
        require(token == reader or "orders" not in repr(answers), "an answer names a foreign topic")
    deleted = connect(writer).call("DeleteGroups", groups=["raw"])
    equal(deleted["groups"][0]["error"], 30, "DeleteGroups without the role admin")
    for token in (reader, billing):
        connection = connect(token)
        connection.call("Metadata", topics=["new"], create=1)
        equal(
            [
                connection.call("CreateTopics", topics=[{"name": "new"}])["topics"][0]["error"],
                connection.call("DeleteTopics", topics=["orders"])["topics"][0]["error"],
                only(connection.call("DeleteRecords", topics=one("orders", offset=1)))["error"],
            ],
            [29] * 3,
            "CreateTopics, DeleteTopics and DeleteRecords without the right",
        )
    equal(
        sorted(topic["name"] for topic in connect(writer).call("Metadata", topics=None)["topics"]),
        ["bills", "orders"],
        "all topics",
    )
    equal(cluster.graven("read", "--stream", "orders"), ["token", "certificate"], "the records after refused requests")

    equal(
        connect().call("SaslHandshake", mechanism="GSSAPI"), {"error": 33, "mechanisms": ["PLAIN"]}, "another mechanism"
    )
    wrong = connect("graven_" + "0" * 64)
    equal(wrong.login, 58, "a wrong token")
    revoked = connect(writer)
    cluster.graven("certs", "token", "revoke", "writer")

    def reads(connection):
        return suppressed(lambda: only(connection.call("Fetch", topics=one("orders")))["records"])

    require(not reads(connect()) and not reads(wrong), "a caller without valid credentials reads records")
    test.wait("the revocation to reach an open connection", lambda: not reads(revoked))
