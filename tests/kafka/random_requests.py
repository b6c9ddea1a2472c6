"""The random requests of the check `sequences`. Each class is a client of one broker, with a topic of its own.

Two clients with the same seed make the same choices, as long as their brokers give equivalent answers.
"""

import random
from dataclasses import dataclass, replace
from typing import Any

import wire
from versions import versions
from wire import Record, one

Fields = dict[str, Any]
PARTITIONS = 2
# No session or rebalance times out during a sequence.
TIMEOUT_MS = 1_200_000
MEMBER_ID_REQUIRED = 79
SET, DELETE, APPEND, SUBTRACT = range(4)


@dataclass
class Request:
    api: str
    version: int
    fields: Fields
    # The index of the group member that sends the request.
    sender: int = 0
    # A prefix for the paths of the response, by which `sequences.txt` limits a rule to one situation.
    situation: str = ""


class Client:
    def __init__(self, seed: str, name: str) -> None:
        self.random = random.Random(seed)
        self.name = name

    def next_request(self) -> Request:
        raise NotImplementedError

    def on_response(self, request: Request, response: Fields) -> None:
        """Learns from a response, and replaces the values that each broker chooses freely."""

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def mostly(self, usual: Any, *rare: Any) -> Any:
        return usual if self.random.random() < 0.88 else self.pick(*rare)

    def request(self, api: str, since: int = 0, until: int = 99, **fields: Any) -> Request:
        return Request(api, self.pick(*(version for version in versions(api) if since <= version <= until)), fields)

    def topic(self) -> str:
        return self.mostly(self.name, self.name + "-missing")

    def partition(self, **fields: Any) -> list[Fields]:
        return one(self.topic(), self.mostly(self.random.randrange(PARTITIONS), PARTITIONS), **fields)


class Offsets(Client):
    """Commits, reads and deletes the offsets of a group without members."""

    def next_request(self) -> Request:
        return self.pick(self.commit, self.commit, self.read, self.read, self.delete, self.describe)()

    def commit(self, **claim: Any) -> Request:
        topics = self.partition(offset=self.pick(-2, -1, 0, 3, 1 << 40), text=self.mostly("é", None, "", "x" * 4097))
        claim = claim or {"generation": self.mostly(-1, 0, 1), "member": self.mostly("", "nobody")}
        return self.request("OffsetCommit", group=self.name, topics=topics, **claim)

    def read(self) -> Request:
        topics = self.pick(None, [], [{"name": self.topic(), "partitions": [0, 1, 2]}])
        group = {"group": self.name, "topics": topics}
        return self.request("OffsetFetch", 2 if topics is None else 1, groups=[group], stable=self.pick(0, 1), **group)

    def delete(self) -> Request:
        topics = [{"name": self.topic(), "partitions": [self.pick(0, 1, 2)]}]
        api = self.pick("OffsetDelete", "OffsetDelete", "DeleteGroups")
        return self.request(api, group=self.name, groups=[self.name], topics=topics)

    def describe(self) -> Request:
        states = self.pick([], ["Empty"], ["Stable", "PreparingRebalance"])
        return self.request(self.pick("DescribeGroups", "ListGroups"), groups=[self.name], states=states)

    def on_response(self, request: Request, response: Fields) -> None:
        if request.api == "ListGroups":
            response["groups"] = [group for group in response["groups"] if group["group"] == self.name]


@dataclass
class Member:
    instance: str | None = None
    id: str = ""
    generation: int = -1
    is_waiting: bool = False
    # The request that a correct client would send next.
    due: str = "JoinGroup"


class Groups(Offsets):
    """Two dynamic members, and two processes that compete for one static membership."""

    def __init__(self, seed: str, name: str) -> None:
        super().__init__(seed, name)
        self.members = self.random.sample([Member(), Member(), Member("pod"), Member("pod")], self.pick(1, 2, 3, 4))
        self.retry: Request | None = None

    def next_request(self) -> Request:
        if retry := self.retry:
            self.retry = None
            self.members[retry.sender].is_waiting = True
            return retry

        sender = self.random.randrange(len(self.members))
        member = self.members[sender]
        if member.is_waiting or self.random.random() < 0.2:
            return super().next_request()

        claim = {
            "member": self.mostly(member.id, "nobody"),
            "generation": self.mostly(member.generation, -1, 1000),
            "instance": member.instance,
        }
        match self.pick(member.due, self.pick("JoinGroup", "SyncGroup", "Heartbeat", "LeaveGroup", "OffsetCommit")):
            case "JoinGroup":
                request = self.join(claim)
                request.situation = "again " if member.instance or claim["member"] not in ("", "nobody") else ""
            case "SyncGroup":
                request = self.sync(claim)
            case "OffsetCommit":
                request = self.commit(**claim)
            case api:
                leaver = claim | {"member": self.mostly(claim["member"], "")}
                request = self.request(api, group=self.name, members=[leaver], **claim)

        request.sender = sender
        member.is_waiting = request.api in ("JoinGroup", "SyncGroup")
        return request

    def join(self, claim: Fields) -> Request:
        subscription = b"\0\0" + wire.encode(["s"], [self.topic()]) + wire.encode("y", None)
        names = self.mostly(["range", "sticky"], ["range"], ["sticky"], ["other"], [])
        return self.request(
            "JoinGroup",
            5 if claim["instance"] else 0,
            group=self.name,
            session_timeout=self.mostly(TIMEOUT_MS, TIMEOUT_MS, 5999, 1_800_001),
            rebalance_timeout=TIMEOUT_MS,
            type=self.mostly("consumer", "consumer", "connect", ""),
            protocols=[{"name": name, "data": subscription} for name in names],
            **claim,
        )

    def sync(self, claim: Fields) -> Request:
        assignments = [{"member": member.id, "data": self.random.randbytes(2)} for member in self.members]
        return self.request(
            "SyncGroup",
            group=self.name,
            type=self.mostly("consumer", "connect"),
            protocol=self.mostly("range", "sticky"),
            assignments=self.mostly(assignments, assignments[1:]),
            **claim,
        )

    def on_response(self, request: Request, response: Fields) -> None:
        super().on_response(request, response)
        member = self.members[request.sender]
        error = response.get("error")

        if request.api in ("JoinGroup", "SyncGroup"):
            member.is_waiting = False
        if request.api in ("SyncGroup", "Heartbeat"):
            member.due = "JoinGroup" if error else "Heartbeat"
        if request.api == "DescribeGroups" and response["groups"][0]["state"] != "Stable":
            for described in response["groups"][0]["members"]:
                described["outdated"] = described.pop("assignment")
        if request.api != "JoinGroup":
            return

        if error in (0, MEMBER_ID_REQUIRED):
            member.id = response["member"]
        elif error in (25, 82) and request.fields["member"] == member.id:
            member.id = ""
        if error == MEMBER_ID_REQUIRED:
            self.retry = replace(request, fields=request.fields | {"member": member.id})
        if error == 0:
            # Generations are compared by their effect: the two brokers need not count rebalances alike.
            member.generation = response.pop("generation")
            member.due = "SyncGroup"
            response["leads"] = response["leader"] == member.id


class Fetches(Client):
    """Writes, trims and reads partitions. Like a real consumer, it uses a fetch session if it gets one."""

    def __init__(self, seed: str, name: str) -> None:
        super().__init__(seed, name)
        self.session = 0
        self.epoch = 0
        self.known: dict[int, Fields] = {}

    def next_request(self) -> Request:
        match self.pick("Produce", "Produce", "Fetch", "Fetch", "Fetch", "ListOffsets", "DeleteRecords"):
            case "Produce":
                record = Record(self.random.randbytes(3), time=self.random.randrange(1, 50))
                return self.request("Produce", topics=self.partition(records=wire.batch([record])))
            case "ListOffsets":
                topics = self.partition(time=self.pick(-2, -1, self.random.randrange(50)))
                return self.request("ListOffsets", isolation=self.pick(0, 1), topics=topics)
            case "DeleteRecords":
                return self.request("DeleteRecords", topics=self.partition(offset=self.pick(-2, -1, 0, 1, 2, 99)))
            case _:
                return self.fetch()

    def fetch(self) -> Request:
        current = (self.session, self.epoch)
        session, epoch = self.pick(current, self.pick((self.session, -1), (self.session, 0), (-1, -1), (7, 0), (7, 3)))
        partitions = [{"index": index, "offset": self.random.randrange(-1, 6)} for index in range(PARTITIONS + 1)]
        topics = [{"name": self.name, "partitions": partitions}]
        return self.request("Fetch", 7, 12, session=session, session_epoch=epoch, topics=topics)

    def on_response(self, request: Request, response: Fields) -> None:
        if request.api != "Fetch" or response["error"]:
            return

        self.session = response.pop("session")
        self.epoch = request.fields["session_epoch"] + 1 if self.session else 0

        # A response within a session omits the partitions without news.
        for partition in self.known.values():
            partition.update(records=[], error=0)
        for topic in response.pop("topics"):
            for partition in topic["partitions"]:
                partition.setdefault("preferred", -1)
                self.known[partition["index"]] = partition | {"records": wire.unbatch(partition["records"])}
        response["partitions"] = list(self.known.values())


VALUES = {
    "cleanup.policy": ("delete", "compact", "compact,delete", "delete,compact"),
    "compression.type": ("producer", "gzip", "GZIP", "none"),
    "compression.gzip.level": ("-1", "0", "9", "10"),
    "delete.retention.ms": ("0", "-1", "+5"),
    "leader.replication.throttled.replicas": ("*", "0:1", "0:1,1:1", "0"),
    "max.compaction.lag.ms": ("0", "1000", "100000"),
    "max.message.bytes": ("0", "1000", "-1", "4294967296"),
    "message.timestamp.after.max.ms": ("0", "1000", "-1"),
    "min.cleanable.dirty.ratio": ("0.25", "1", "1.5", ".5"),
    "min.compaction.lag.ms": ("0", "5000", "-1"),
    "min.insync.replicas": ("0", "1"),
    "preallocate": ("true", "FALSE", "1"),
    "retention.bytes": ("-1", "-5", "0", "1000000"),
    "retention.ms": ("-1", "-2", "0", "86400000", " 60000 "),
    "segment.bytes": ("1048575", "1048576"),
    "unknown": ("1",),
}


class Settings(Client):
    """Changes and reads a few settings of a topic."""

    def __init__(self, seed: str, name: str) -> None:
        super().__init__(seed, name)
        related = [[name for name in VALUES if word in name] for word in ("lag", "retention", "policy")]
        self.names = sorted({*self.random.sample(list(VALUES), 3), *self.pick(*related)})

    def edit(self, name: str) -> Fields:
        value = self.mostly(self.pick(*VALUES[name]), None, "", "soon")
        operation = self.pick(SET, SET, SET, SET, DELETE, DELETE, APPEND, SUBTRACT)
        if operation in (APPEND, SUBTRACT):
            value = value or None
        return {"name": name, "value": value, "operation": operation}

    def next_request(self) -> Request:
        configs = [self.edit(name) for name in self.random.choices(self.names, k=self.pick(0, 1, 1, 1, 2, 2))]
        match self.pick("CreateTopics", "AlterConfigs", *["IncrementalAlterConfigs", "DescribeConfigs"] * 3):
            case "CreateTopics":
                topic = {"name": self.mostly(self.name + "-new", self.name), "count": self.mostly(1, -1, 0)}
                if len({config["name"] for config in configs}) < len(configs) and configs[0]["value"] is None:
                    del configs[0]
                topics = [topic | {"configs": configs}] * self.mostly(1, 2)
                return self.request("CreateTopics", 4, topics=topics, validate=1)
            case "DescribeConfigs":
                keys = self.pick(None, self.names)
                return self.request("DescribeConfigs", resources=[{"name": self.topic(), "keys": keys}])
            case api:
                resources = [{"name": self.topic(), "configs": configs}]
                return self.request(api, resources=resources, validate=self.mostly(0, 1))

    def on_response(self, request: Request, response: Fields) -> None:
        for resource in response.get("resources") or response["topics"]:
            resource["settings"] = {config.pop("name"): config for config in resource.pop("configs", None) or []}
