"""Sends the requests of a scenario, and records the responses for comparison between brokers."""

import re

import wire
from harness import Failed
from wire import one, only

# The intended differences: the results that Kafka may give, and graven's.
DIFFERENCES = {
    # Kafka remembers five batches and calls an older one out of order; graven calls it a duplicate.
    "old repetition": ({45}, 46),
    # Accepting a first sequence other than 0 loses the batch before it, if that is still to be retried.
    "unknown producer": ({0}, 6),
    # graven refuses a setting that it would not obey.
    "promise that is not kept": ({0}, 40),
    # graven applies the timestamp type when it reads, so a change would affect earlier records.
    "changed timestamp type": ({0}, 40),
    # graven has no ACLs or broker settings to alter, and no replication by Kafka's protocol.
    "operations on the cluster": ({8096}, 5408),
    # graven stores records uncompressed, so its limits apply to the inflated size.
    "inflated record": ({0}, 10),
    # graven opens no fetch sessions.
    "fetch session opened": ({True}, False),
    # Kafka serves a consumer that continues at its old offset in a topic that was created again.
    "offset of an earlier topic": ({0}, 1),
    # Under `graven dev` any credentials are accepted, so that clients need no other settings.
    "SASL without TLS": ({34}, 0),
    # Each partition is on all voters, whatever the request says.
    "replication factor 5": ({38}, 0),
}
# Fields that identify a cluster or are free text. Only the others are compared.
VARYING = {
    "id",
    "node",
    "host",
    "port",
    "cluster",
    "controller",
    "leader",
    "leader_epoch",
    "member",
    "producer",
    "message",
    "documentation",
    "path",
    "position",
    "size",
    "total",
    "usable",
}
# Fields that list nodes. Only their lengths are compared.
NODE_LISTS = {"replicas", "in_sync"}


def flatten(value, path):
    """Maps the path of each comparable field to its value. Names lose the prefix that makes them unique."""
    if isinstance(value, list):
        if all(isinstance(item, dict) and "index" in item for item in value):
            value = sorted(value, key=lambda item: item["index"])
        value = {"length": len(value), **dict(enumerate(value))}
    if not isinstance(value, dict):
        return {path: re.sub(r"^protocol-\w+-[ab]-", "", value) if isinstance(value, str) else value}
    fields = {}
    for name, item in value.items():
        if name == "aborted":  # Clients treat null like an empty list.
            item = item or []
        if name == "configs" and item:  # The defaults differ, so only a topic's own settings are compared.
            item = sorted((it for it in item if it["source"] == 1), key=lambda it: it["name"])
        if name not in VARYING:
            fields |= flatten(len(item) if name in NODE_LISTS else item, f"{path}.{name}")
    return fields


class Probe:
    """One scenario at one broker: a topic, a connection to its leader, and the responses so far."""

    def __init__(self, test, scenario, is_graven, side):
        self.test, self.is_graven, self.responses, self.problems = test, is_graven, [], []
        self.sent: set[tuple[str, int]] = set()
        self.topic = f"{test.prefix}-{side}-{scenario.__name__}"
        try:
            self.connection = wire.leader(test, wire.create(test, self.topic))
            scenario(self)
        except (Failed, OSError, LookupError, ValueError) as error:
            self.problems.append(f"after {len(self.responses)} responses: {error!r}")

    def call(self, api, version=None, **fields):
        response = self.connection.call(api, version, **fields)
        self.sent.add((api, wire.APIS[api].usual if version is None else version))
        self.responses.append((api if version is None else f"{api} v{version}", response))
        return response

    def produce(self, data, version=None, topic=None, index=0, **fields):
        answer = only(self.call("Produce", version, topics=one(topic or self.topic, index, records=data), **fields))
        if answer["error"]:  # Kafka fills these for some errors, and clients ignore them.
            answer.update(start=None, record_errors=None)
        return answer["error"], answer["offset"]

    def fetch(self, offset, version=None, topic=None, index=0, limit=1 << 20, topic_id: bytes | None = None, **fields):
        # Two followers can commit a batch before the leader can read it. This request waits for that.
        self.connection.call("ListOffsets", topics=one(topic or self.topic, index, time=-1))
        [asked] = one(topic or self.topic, index, offset=offset, limit=limit)
        if version is not None and version >= 13:
            asked["id"] = topic_id or wire.topic_id(self.connection, asked["name"])
        answer = only(self.call("Fetch", version, topics=[asked], **fields))
        # A batch may begin before the requested offset; clients skip those records.
        answer["records"] = [record for record in wire.unbatch(answer["records"]) if record.offset >= offset]
        return answer

    def values(self, offset, **options):
        return [record.value for record in self.fetch(offset, **options)["records"]]

    def offset_at(self, time_ms, version=None, topic=None):
        answer = only(self.call("ListOffsets", version, topics=one(topic or self.topic, time=time_ms)))
        return answer["error"], answer["offset"]

    def error(self, api, version=None, **fields):
        """Sends a request about one item, and returns its error code, at whichever level that is."""
        response = flatten(self.call(api, version, **fields), "")
        return next((code for path, code in response.items() if path.endswith(".error") and code), 0)

    def expect(self, actual, expected, what):
        if actual != expected:
            self.problems.append(f"{what}: got {actual!r:.300}, expected {expected!r:.300}")

    def differs(self, name, actual):
        """Checks an intended difference, and excludes the last response from the comparison."""
        kafka, graven = DIFFERENCES[name]
        self.responses.pop()
        self.expect(actual, graven if self.is_graven else actual if actual in kafka else kafka, name)

    def eventually(self, what, condition):
        """Polls without recording responses: Kafka's brokers learn of changes asynchronously."""
        count = len(self.responses)
        self.test.wait(what, condition)
        del self.responses[count:-1]
