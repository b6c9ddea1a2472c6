"""Random restrictions, and names that look like partitions or dead letters.

On every port, a request is refused as `forbidden` exactly if `rights_model.py` does not allow it.
"""

import json
import re
import subprocess
import time
from collections.abc import Callable
from functools import partial

from cluster import NODES
from limits import accept, settle
from model import ADMIN, Caller, Selection
from ports import Reply, wire
from rights_model import FAILED, Row, Streams, has_write_role, names, partition_name
from rules import Rule, equal, patiently, require
from world import World

Send = Callable[[], Reply]

EPISODES_MIN = 2
STEPS = 200
# How often a request goes through the command line, which costs most, relative to each other way.
CLI_SHARE = 0.5
SUFFIXES = ("", "/1", "/2", "/3", "/01", "/ann", "/1/1", FAILED, "/failed/1", "/1/failed", "/2/failed")
CURSORS = ("listed", "other")
LISTS = ("streams", "topics", "cursors", "cursors?lagging", "groups?lagging", "status")
BYTES = {"content-type": "application/octet-stream"}


class Episode:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        self.prefix = f"rights-{world.step}."
        self.topics = [f"{self.prefix}chat", f"{self.prefix}jobs"]
        self.names = [topic + suffix for topic in self.topics for suffix in SUFFIXES]
        self.streams = Streams()
        self.callers = [self.draw_caller(number) for number in range(3)]
        # A live reader of the prefix, and the payloads that it has had a right to at some time.
        self.follower = self.callers[0]
        self.followable: set[str] = set()

    def draw_caller(self, number: int) -> Caller:
        """The first two callers each name a topic and can write, so that all episodes have such callers."""
        wide = [f"{self.random.choice(self.topics)}/", f"{self.random.choice(self.topics)}*"]
        choices = [*self.topics, *self.random.sample(self.names, 3), self.random.choice(wide)]
        only = self.topics[number : number + 1] + self.random.sample(choices, self.random.randint(0, number))
        read = self.random.sample(choices, self.random.randint(0, 2))
        role = self.random.choice(("append", "admin") if number < 2 else ("append", "read"))
        name = f"app-{self.world.step}-{number}"
        return Caller(name, role, (*only, f"{name}/"), tuple(read), CURSORS[:1] if read else ())

    def play(self) -> None:
        for caller in self.callers:
            issue(self.world, caller)
        weights = {
            self.append: 10,
            self.create: 3,
            self.grow: 3,
            self.drop: 2,
            self.give_up: 4,
            self.read: 8,
            self.schedule: 1,
            self.configure: 2,
            self.fork: 2,
            self.use_cursor: 4,
            self.use_key: 1,
            self.survey: 4,
        }

        output = self.world.cluster.home / "follower.jsonl"
        client = self.world.cluster.dir / f"client-{self.follower.name}" / "client.toml"
        options = [f"--client={client}", f"--prefix={self.prefix}", "--follow", "--skip-trimmed", "--format=json", "-q"]
        with (
            output.open("wb") as file,
            subprocess.Popen([self.world.cluster.program, "read", *options], stdout=file) as it,
        ):
            try:
                for step in self.random.choices(list(weights), list(weights.values()), k=STEPS):
                    step(self.random.choice([ADMIN, *self.callers]), self.pick_name())
                    self.check_streams()
                self.check_follower(output.read_text)
            finally:
                it.kill()

    def pick_name(self) -> str:
        return self.random.choice(self.random.choice([self.topics, self.names, list(self.streams) or self.names]))

    def send(self, commands: list[Send], others: list[Send]) -> Reply:
        """Makes one of several requests that mean the same."""
        weights = [CLI_SHARE] * len(commands) + [1] * len(others)
        return settle(self.world, self.random.choices(commands + others, weights)[0])

    def judge(self, reply: Reply, is_allowed: bool, is_valid: bool = True) -> bool:
        """Checks the answer to a request, and returns whether the request took effect."""
        self.world.counts["allowed" if is_allowed else "forbidden"] += 1
        equal(reply.code != "forbidden", is_allowed, Rule.RIGHTS, f"whether the rights allow what was {reply}")
        if is_allowed:
            equal(reply.is_done, is_valid, Rule.ACCEPTED if is_valid else Rule.REFUSED, f"whether it is done: {reply}")
        return reply.is_done

    def in_kafka(self, name: str) -> tuple[str, int] | None:
        """The topic and partition that Kafka's clients see in an existing stream."""
        topic = (self.streams[name].topic or name) if name in self.streams else ""
        return (topic, int(name.removeprefix(topic).lstrip("/") or 0)) if topic in self.topics else None

    def selection(self, name: str) -> Selection:
        return Selection(name, name in self.streams and self.streams[name].partitions > 1)

    def new_payload(self) -> str:
        return f"secret-{next(self.world.serials)}-"

    def append(self, caller: Caller, name: str) -> None:
        payload = self.new_payload()
        cli, http = partial(self.world.cli, caller), partial(self.world.http, caller)
        line = json.dumps({"stream": name, "text": payload})
        commands: list[Send] = [partial(cli, "append", f"--stream={name}", as_file(self.world, "record", payload))]
        others: list[Send] = [partial(http, f"POST /v1/log?stream={name}", payload.encode())]
        if name in self.streams:
            commands.append(partial(cli, "transact", as_file(self.world, "transaction", line)))
            others.append(partial(http, f"POST /v1/stream/{name}", payload.encode(), BYTES))
            others.append(partial(http, "POST /v1/transactions", line.encode()))
        # Kafka's clients need the right to the whole topic.
        if (place := self.in_kafka(name)) and self.streams.may_write(caller, name) == self.may_manage(caller, place[0]):
            batch = wire.batch([wire.Record(payload.encode())])
            others.append(partial(self.world.kafka, caller, "Produce", topics=wire.one(*place, records=batch)))

        if self.judge(self.send(commands, others), self.streams.may_write(caller, name)):
            self.streams.setdefault(name, Row(caller)).payloads.append(payload)

    def may_manage(self, caller: Caller, topic: str) -> bool:
        return has_write_role(caller) and names(caller, topic, writes=True)

    def schedule(self, caller: Caller, name: str) -> None:
        command = partial(
            self.world.cli, caller, "append", f"--stream={name}", "--in=1d", as_file(self.world, "record", "x")
        )
        request = partial(self.world.http, caller, f"POST /v1/log?stream={name}&in=1d", b"x")
        if self.judge(self.send([command], [request]), self.streams.may_write(caller, name)):
            self.streams.setdefault(name, Row(caller))

    def create(self, caller: Caller, name: str) -> None:
        if name in self.streams:
            return
        count = self.random.choice((1, 1, 2, 3))
        commands: list[Send] = [partial(self.world.cli, caller, "stream", "create", name, f"--partitions={count}")]
        headers = BYTES | ({"stream-partitions": str(count)} if count > 1 else {})
        request = partial(self.world.http, caller, f"PUT /v1/stream/{name}", b"", headers)

        is_allowed = self.streams.may_write(caller, name) and (count == 1 or self.may_manage(caller, name))
        if self.judge(self.send(commands, [request]), is_allowed, self.can_add(caller, name, range(1, count))):
            self.streams[name] = Row(caller)
            self.streams.grow(name, count)

    def can_add(self, caller: Caller, topic: str, numbers: range) -> bool:
        partitions = [partition_name(topic, number) for number in numbers]
        return not any(name in self.streams or self.streams.would_adopt(caller, name) for name in partitions)

    def grow(self, caller: Caller, name: str) -> None:
        if name not in self.streams or self.streams[name].topic:
            return
        before = self.streams[name].partitions
        command = partial(self.world.cli, caller, "stream", "set", name, f"--partitions={before + 1}")
        request = partial(self.world.kafka, caller, "CreatePartitions", topics=[{"name": name, "count": before + 1}])
        reply = self.send([command], [request] if name in self.topics else [])
        if self.judge(reply, self.may_manage(caller, name), self.can_add(caller, name, range(before, before + 1))):
            self.streams.grow(name, before + 1)

    def drop(self, caller: Caller, name: str) -> None:
        if name not in self.streams:
            return
        others: list[Send] = [partial(self.world.http, caller, f"DELETE /v1/stream/{name}")]
        if name in self.topics:
            others.append(partial(self.world.kafka, caller, "DeleteTopics", topics=[name]))
        reply = self.send([partial(self.world.cli, caller, "stream", "drop", name)], others)
        if self.judge(reply, self.streams.may_write(caller, name), not self.streams[name].topic):
            self.streams.drop(name)

    def configure(self, caller: Caller, name: str) -> None:
        """Makes a request that could delete records, but deletes none."""
        if name in self.streams and not self.streams[name].topic:
            trim = ["trim", *self.selection(name).trim_arguments, "--before=0"]
            words = self.random.choice((trim, ["set", name, "--keep=forever"]))
            reply = settle(self.world, partial(self.world.cli, caller, "stream", *words))
            self.judge(reply, self.streams.may_write(caller, name))

    def give_up(self, caller: Caller, name: str) -> None:
        """Takes a stream's first record from a new queue, and makes it a dead letter."""
        if name not in self.streams or not self.streams[name].payloads or name.endswith(FAILED):
            return
        queue = f"queue-{next(self.world.serials)}"
        selection = self.selection(name)
        reply = settle(self.world, partial(self.world.http, caller, f"POST /v1/work/{queue}?{selection.query}&max=1"))
        if not self.judge(reply, self.streams.may_write(caller, name)):
            return

        accept(self.world, partial(self.world.cli, ADMIN, "cursor", "skip", queue, 0, *selection.options))
        if self.streams.takes_dead_letters(name, caller):
            letters = self.streams.setdefault(name + FAILED, Row(self.streams[name].creator))
            letters.payloads.append(self.streams[name].payloads[0])
            letters.has_dead_letters = True
            self.world.counts["dead letters"] += 1
            for _ in patiently(Rule.DEAD_LETTER, f"a dead letter of {name}"):
                if self.ends(ADMIN).get(name + FAILED) == len(letters.payloads):
                    break
        accept(self.world, partial(self.world.cli, ADMIN, "cursor", "drop", queue, *selection.options))

    def read(self, caller: Caller, name: str) -> None:
        cli, http = partial(self.world.cli, caller), partial(self.world.http, caller)
        is_allowed = self.streams.may_read(caller, name)
        selection = self.selection(name)
        if self.random.random() < 0.3:
            describe = [f"GET /v1/streams/{name}", f"GET /v1/cursors?{selection.query}", f"GET /v1/groups?topic={name}"]
            reply = self.send([partial(cli, "stream", "info", name)], [partial(http, it) for it in describe])
            if reply.code != "not_found" or not self.is_gone(name):
                self.judge(reply, is_allowed, name in self.streams)
            return

        commands: list[Send] = [partial(cli, "read", *selection.options)]
        others: list[Send] = [
            partial(http, f"GET {path}") for path in (f"/v1/log?{selection.query}", selection.durable_path())
        ]
        if (place := self.in_kafka(name)) and is_allowed == names(caller, place[0], writes=False):
            others.append(partial(self.world.kafka, caller, "Fetch", topics=wire.one(*place, offset=0), wait=0))
        reply = self.send(commands, others)
        if self.judge(reply, is_allowed, name in self.streams):
            body = reply.fields["records"] if reply.fields else reply.body
            require(payloads_in(body or b"") <= set(self.streams[name].payloads), Rule.SAME, f"records in {name}")

    def fork(self, caller: Caller, name: str) -> None:
        copy = f"/v1/stream/{caller.name}/copy"
        request = partial(self.world.http, caller, f"PUT {copy}", b"", {"stream-forked-from": f"/v1/stream/{name}"})
        is_allowed = has_write_role(caller) and self.streams.may_read(caller, name)
        if self.judge(settle(self.world, request), is_allowed, name in self.streams):
            accept(self.world, partial(self.world.http, caller, f"DELETE {copy}"))

    def use_cursor(self, caller: Caller, name: str) -> None:
        cursor = self.random.choice(CURSORS)
        selection = self.selection(name)
        http = partial(self.world.http, caller)
        others: list[Send] = [partial(http, f"POST /v1/cursors/{cursor}?{selection.query}&from=start")]
        if has_write_role(caller):
            line = json.dumps({"cursor": cursor, "stream": name, "offset": 0})
            others.append(partial(http, "POST /v1/transactions", line.encode()))
        command = partial(self.world.cli, caller, "read", *selection.options, f"--cursor={cursor}", "--until=0")
        reply = self.send([command], others)

        # A caller that may read a missing stream can learn that it is missing.
        is_missing = self.is_gone(name) or (name not in self.streams and self.streams.may_read(caller, name))
        if reply.code != "not_found" or not is_missing:
            self.judge(reply, self.streams.may_use_cursor(caller, name, cursor), name in self.streams)

    def is_gone(self, name: str) -> bool:
        """Whether `name` may be what a dropped topic has left, so that its consumers may be told `not_found`."""
        topic, _, last = name.rpartition("/")
        return name not in self.streams and not (last.isdigit() and topic in self.streams)

    def use_key(self, caller: Caller, name: str) -> None:
        """Keys have neither partitions nor dead letters."""
        command = partial(self.world.cli, caller, "key", "put", name, "value")
        request = partial(self.world.http, caller, f"PUT /v1/keys/{name}", b"value")
        self.judge(self.send([command], [request]), self.may_manage(caller, name))

    def survey(self, caller: Caller, _name: str) -> None:
        """Checks the answers that cover many streams."""
        cli, http = partial(self.world.cli, caller), partial(self.world.http, caller)
        reached = {name: row for name, row in self.streams.items() if self.streams.may_read(caller, name)}
        equal(self.ends(caller), ends_of(reached), Rule.RIGHTS, f"the streams that {caller.name} sees")

        command = partial(cli, "read", f"--prefix={self.prefix}")
        reply = self.send([command], [partial(http, f"GET /v1/log?prefix={self.prefix}")])
        self.judge(reply, is_allowed=True)
        expected = {payload for row in reached.values() for payload in row.payloads}
        equal(payloads_in(reply.body), expected, Rule.RIGHTS, f"the records that {caller.name} gets by their prefix")

        commands: list[Send] = [partial(cli, "stream", "list"), partial(cli, "status")]
        others: list[Send] = [partial(http, f"GET /v1/{it}") for it in LISTS]
        others.append(partial(self.world.kafka, caller, "Metadata", topics=None))
        reply = self.send(commands, others)
        self.judge(reply, is_allowed=True)
        text = str(reply.fields) if reply.fields else reply.body.decode()
        shown = set(re.findall(rf"{re.escape(self.prefix)}[\w/]+", text)) & set(self.streams)
        own = {prefix.rstrip("*") for prefix in caller.only + caller.read}
        equal(shown - set(reached) - own, set(), Rule.RIGHTS, f"the foreign names that {caller.name} sees")

    def ends(self, caller: Caller) -> dict[str, int]:
        rows = accept(self.world, partial(self.world.http, caller, f"GET /v1/streams?prefix={self.prefix}")).lines()
        return {row["name"]: row["next_offset"] for row in rows}

    def check_streams(self) -> None:
        equal(self.ends(ADMIN), ends_of(self.streams), Rule.RIGHTS, "the streams after the last request")
        self.followable |= self.readable_payloads(self.follower)

    def readable_payloads(self, caller: Caller) -> set[str]:
        return {it for name, row in self.streams.items() if self.streams.may_read(caller, name) for it in row.payloads}

    def check_follower(self, output: Callable[[], str]) -> None:
        """Appends to each stream that the follower reaches, last of all, and waits until those records arrive."""
        last = set()
        for name in sorted(self.streams, key=lambda name: self.streams.may_read(self.follower, name)):
            payload = self.new_payload()
            accept(self.world, partial(self.world.http, ADMIN, f"POST /v1/log?stream={name}", payload.encode()))
            self.streams[name].payloads.append(payload)
            last.add(payload)
        self.check_streams()

        for _ in patiently(Rule.RIGHTS, f"the live reader {self.follower.name} to get its records"):
            delivered = payloads_in(output().encode())
            if last & self.followable <= delivered:
                break
        equal(delivered - self.followable, set(), Rule.RIGHTS, f"the foreign records that {self.follower.name} follows")


def ends_of(streams: dict[str, Row]) -> dict[str, int]:
    return {name: len(row.payloads) for name, row in streams.items()}


def payloads_in(body: bytes) -> set[str]:
    return {found.decode() for found in re.findall(rb"secret-\d+-", body)}


def as_file(world: World, name: str, text: str) -> str:
    file = world.cluster.home / name
    file.write_text(text)
    return str(file)


def issue(world: World, caller: Caller) -> None:
    """Gives the caller a certificate and a token."""
    rights = [f"--role={caller.role}"]
    for option, prefixes in (("only", caller.only), ("read", caller.read), ("cursor", caller.cursors)):
        rights += [f"--{option}={prefix}" for prefix in prefixes]
    world.cluster.offline("certs", "client", caller.name, *rights, "--dir", world.cluster.dir)
    world.issue_token(caller, rights)


def rights_episode(world: World) -> None:
    episode = Episode(world)
    world.focus = episode.prefix
    episode.play()


def require_forbidden(world: World, requests: list[Send]) -> None:
    for send in requests:
        reply = settle(world, send)
        equal(reply.code, "forbidden", Rule.RIGHTS, f"the answer to the last request, {reply}")


def monitor_gets_no_data(world: World) -> None:
    monitor = Caller("monitor", "monitor")
    world.focus = name = "monitor"
    issue(world, monitor)
    accept(world, partial(world.http, ADMIN, f"POST /v1/log?stream={name}", b"secret-0-"))
    accept(world, partial(world.http, ADMIN, f"PUT /v1/keys/{name}", b"secret-0-"))
    accept(world, partial(world.kafka, ADMIN, "OffsetCommit", group=name, topics=wire.one(name, 0, offset=0)))
    cli, http, kafka = partial(world.cli, monitor), partial(world.http, monitor), partial(world.kafka, monitor)

    require(b"graven_" in accept(world, partial(http, "GET /metrics")).body, Rule.ACCEPTED, "a monitor's metrics")
    equal(accept(world, partial(http, "GET /v1/status")).json()["caller"]["role"], "monitor", Rule.SAME, "the role")
    accept(world, partial(cli, "status"))
    tokens = accept(world, partial(world.cli, ADMIN, "certs", "token", "list")).json()["tokens"]
    equal([token["role"] for token in tokens if token["name"] == name], ["monitor"], Rule.SAME, "the listed role")
    refusal = world.cli(ADMIN, "certs", "token", "wider", "--role=monitor", f"--read={name}")
    equal(refusal.code, "usage", Rule.REFUSED, "the answer to a monitor with a prefix")
    # The nodes' disks are in memory, so `doctor` has findings and fails.
    command = [
        str(world.cluster.program),
        "doctor",
        "--json",
        f"--client={world.cluster.dir}/client-monitor/client.toml",
    ]
    findings = subprocess.run(command, capture_output=True, check=False).stdout
    require(b"memory_disk" in findings, Rule.ACCEPTED, f"a monitor's doctor has not seen the nodes: {findings!r}")

    paths = ["log", f"log?stream={name}", f"stream/{name}", f"streams/{name}", f"keys/{name}", f"locks/{name}"]
    requests: list[Send] = [partial(http, f"GET /v1/{path}") for path in [*paths, f"cursors/{name}?stream={name}"]]
    requests += [partial(http, f"PUT /v1/cursors/{name}?stream={name}", b"1"), partial(http, "POST /v1/log", b"x")]
    commands = ["read", f"read --stream={name}", f"key get {name}", f"cursor advance {name} 0", "snapshot list"]
    requests += [partial(cli, *command.split()) for command in commands]
    requests.append(partial(kafka, "Fetch", topics=wire.one(name, 0, offset=0)))
    requests.append(partial(kafka, "OffsetCommit", group=name, topics=wire.one(name, 0, offset=1)))
    require_forbidden(world, requests)
    state = accept(world, partial(kafka, "DescribeGroups", groups=[name])).fields["state"]
    equal(state, "Dead", Rule.RIGHTS, "the state in which a monitor sees another caller's group")
    for path in ("log?prefix=m", "keys", *LISTS[:-1]):
        body = accept(world, partial(http, f"GET /v1/{path}")).body
        require(name.encode() not in body, Rule.RIGHTS, f"a monitor gets {body!r} from /v1/{path}")


def a_drop_is_reported_as_a_drop(world: World) -> None:
    """The users of a dropped topic's partition learn of the drop, and only the topic's own users who made it."""
    world.focus = name = "dropped"
    whole, part = Caller("whole", "append", only=(name,)), Caller("part", "append", only=(f"{name}/1",))
    issue(world, whole)
    issue(world, part)
    accept(world, partial(world.cli, ADMIN, "stream", "create", name, "--partitions=2"))
    append = partial(world.cli, part, "append", f"--stream={name}/1", "--receipt", as_file(world, "record", "x"))
    receipt = as_file(world, "receipt", accept(world, append).body.decode())
    accept(world, partial(world.cli, whole, "stream", "drop", name))

    line = json.dumps({"cursor": "c", "stream": f"{name}/1", "offset": 0}).encode()
    commit = settle(world, partial(world.http, whole, "POST /v1/transactions", line))
    equal(commit.code, "not_found", Rule.SAME, "the answer to a commit in a dropped partition")
    for _ in patiently(Rule.SAME, "the audit event of the drop"):
        if "by whole" in world.cli(ADMIN, "verify", receipt).message:
            break
    verdict = settle(world, partial(world.cli, part, "verify", receipt))
    require(verdict.code == "trimmed" and "whole" not in verdict.message, Rule.RIGHTS, f"part is told: {verdict}")


def without_direct_appends(world: World) -> None:
    """No way in adds a record once `limits.direct_appends` is false. A retry still gets its answer."""
    world.focus = name = "direct"
    cli, http, kafka = partial(world.cli, ADMIN), partial(world.http, ADMIN), partial(world.kafka, ADMIN)
    line = json.dumps({"stream": name, "text": "x"})
    accept(world, partial(http, f"PUT /v1/stream/{name}", b"", BYTES))
    stored = partial(http, "POST /v1/transactions", line.encode(), {"idempotency-key": "before"})
    first = accept(world, stored).json()

    for node in NODES:
        config = world.cluster.dir / node / "graven.toml"
        config.write_text(config.read_text().replace("\n[limits]\n", "\n[limits]\ndirect_appends = false\n"))
    world.restart(*NODES)

    ids = accept(world, partial(kafka, "InitProducerId", transaction=name, timeout=60_000)).fields
    claim = {"transaction": name, "producer": ids["producer"], "epoch": ids["epoch"]}
    accept(world, partial(kafka, "AddPartitionsToTxn", **claim, topics=[{"name": name, "partitions": [0]}]))
    staged = wire.batch([wire.Record(b"x")], ids["producer"], ids["epoch"], 0, transactional=True)
    requests: list[Send] = [
        partial(cli, "append", f"--stream={name}", as_file(world, "record", "x")),
        partial(cli, "append", f"--stream={name}", "--in=1ms", as_file(world, "record", "x")),
        partial(cli, "transact", as_file(world, "transaction", line)),
        partial(http, f"POST /v1/stream/{name}", b"x", BYTES),
        partial(http, f"POST /v1/log?stream={name}&in=1ms", b"x"),
        partial(http, f"POST /v1/log?stream={name}/new&in=1ms", b"x"),
        partial(http, f"PUT /v1/stream/{name}/new", b"x", BYTES),
        partial(http, "POST /v1/transactions", line.encode()),
        partial(kafka, "Produce", topics=wire.one(name, 0, records=wire.batch([wire.Record(b"x")]))),
        partial(kafka, "Produce", **claim, topics=wire.one(name, 0, records=staged)),
    ]
    require_forbidden(world, requests)

    equal(accept(world, stored).json(), first, Rule.SEQUENCE, "the answer to the retry of a stored transaction")
    accept(world, partial(http, "POST /v1/transactions", json.dumps({"key": name, "value": "x"}).encode()))
    rows = accept(world, partial(http, f"GET /v1/streams?prefix={name}")).lines()
    equal({row["name"]: row["next_offset"] for row in rows}, {name: 1}, Rule.SAME, "the streams after the refusals")


def play(world: World, deadline: float) -> None:
    world.create_cluster("init")
    while world.step < EPISODES_MIN or time.monotonic() < deadline:
        world.perform(rights_episode)
    world.perform(monitor_gets_no_data)
    world.perform(a_drop_is_reported_as_a_drop)
    world.perform(without_direct_appends)
