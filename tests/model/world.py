"""One seed's cluster and model, and how a request's answer is compared with the model.

Requests run one at a time. After a write of unknown outcome all nodes are restarted, so that it cannot take
effect later; a read then tells whether it happened.
"""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import TypeVar

from cluster import NODES, Cluster
from languages import Installation, Languages
from model import ADMIN, CALLERS, TOPICS, Caller, Model, Record, Stream, Topic
from ports import Outcome, Port, Ports, Reply
from rules import Rule, Violation, patiently, require

T = TypeVar("T")
Action = Callable[["World"], None]

# Ordinary requests, with their weights.
REQUESTS: dict[Action, float] = {}
# Faults and long episodes, with how often each occurs in a round.
EVENTS: dict[Action, int] = {}
# Comparisons of a feature's whole state with the model. They run after faults, and at the end.
AUDITS: list[Action] = []


def request(weight: float) -> Callable[[Action], Action]:
    def register(action: Action) -> Action:
        REQUESTS[action] = weight
        return action

    return register


def event(times: int) -> Callable[[Action], Action]:
    def register(action: Action) -> Action:
        EVENTS[action] = times
        return action

    return register


def audit(action: Action) -> Action:
    AUDITS.append(action)
    return action


@dataclass
class Expect:
    """What the model says about a write."""

    is_allowed: bool = True
    # Why the request must be refused; empty if it is valid.
    invalid: str = ""
    # The codes with which a valid request may be refused.
    may_refuse: Collection[str] = ()
    # Whether the request may be sent again after an unknown outcome.
    is_idempotent: bool = False
    # Whether the request must work on a full disk.
    is_remedy: bool = False
    # The rule that any other refusal violates.
    rule: Rule = Rule.ACCEPTED


@dataclass
class World:
    seed: int
    cluster: Cluster
    counts: Counter[str]
    installation: Installation = field(default_factory=Installation)
    model: Model = field(default_factory=Model)
    history: list[str] = field(default_factory=list)
    # The topic of the latest requests. Most requests stay with it.
    focus: str = TOPICS[0]
    # Whether the disks may be full, so that ordinary writes may be refused.
    is_tight: bool = False
    is_log_large: bool = False
    # The size of the large commands written so far, which the log's retention counts like records.
    command_bytes: int = 0
    # The node to kill during the next write.
    victim: str | None = None
    restores: int = 0

    def __post_init__(self) -> None:
        self.began, self.step = time.monotonic(), 0
        self.random = Random(self.seed)
        self.serials = itertools.count(1)
        self.ports = Ports(self.cluster, self.log, self.counts)
        self.cli, self.http, self.kafka = self.ports.cli, self.ports.http, self.ports.kafka
        self.languages = Languages(self.ports, self.installation, self.seed)
        self.states: dict[type, object] = {}
        # Each seed leaves out some kinds of requests and stresses others.
        self.weights = {action: weight * self.random.choice((0.2, 1, 1, 3)) for action, weight in REQUESTS.items()}

    def log(self, text: str) -> None:
        self.history.append(f"{time.monotonic() - self.began:6.2f} s, step {self.step}: {' '.join(text.split())}")

    def state(self, kind: type[T]) -> T:
        """A feature's state on the clients' side. Unlike the model, a restore does not set it back."""
        state = self.states.setdefault(kind, kind())
        assert isinstance(state, kind)
        return state

    def perform(self, action: Action | None = None) -> None:
        """Runs an event or a random request. Each step has its own generator, so that reruns diverge little."""
        self.step += 1
        self.random = Random(f"{self.seed} {self.step}")
        action = action or self.random.choices(list(self.weights), list(self.weights.values()))[0]
        if self.random.random() < 0.08:
            self.focus = self.random.choice(TOPICS)
        if action in EVENTS:
            self.log(f"== {action.__name__}")
            self.counts[action.__name__] += 1
        if self.step % 20 == 0:
            self.measure_log()
        action(self)
        self.cluster.require_running()

    def audit(self) -> None:
        for action in AUDITS:
            action(self)

    def create_cluster(self, *command: str) -> None:
        self.log(f"graven {' '.join(command)}")
        self.cluster.create(*command)
        self.await_service()
        self.measure_log()
        if self.languages.kinds and "--keep-tokens" not in command:
            self.issue_token(ADMIN, ["--role=admin"])
        for caller in CALLERS[1:]:
            rights = [f"--role={caller.role}"]
            for option, names in (("only", caller.only), ("read", caller.read), ("cursor", caller.cursors)):
                rights += [f"--{option}={name}" for name in names]
            self.cluster.offline("certs", "client", caller.name, *rights, "--dir", self.cluster.dir)
            if "--keep-tokens" not in command:
                self.issue_token(caller, rights)

    def issue_token(self, caller: Caller, rights: list[str]) -> None:
        for _ in patiently(Rule.LIVE, f"a token for {caller.name}"):
            if (reply := self.cli(ADMIN, "certs", "token", caller.name, *rights)).is_done:
                self.ports.tokens[caller] = reply.json()["token"]
                return
            self.cli(ADMIN, "certs", "token", "revoke", caller.name)

    def await_service(self) -> None:
        """Waits until the running nodes serve linearizable reads. A full follower need not."""
        for node in [None] if self.ports.prefers_leader else sorted(self.cluster.running):
            for _ in patiently(Rule.LIVE, f"{node or 'the leader'} to serve a read"):
                self.cluster.require_running()
                if self.ports.exchange(ADMIN, node or self.ports.leader(), "GET /v1/streams?count=1", b"", {}).is_done:
                    break

    def restart(self, *nodes: str) -> None:
        """Kills `nodes`, and starts all that are down."""
        if nodes or len(self.cluster.running) < len(NODES):
            self.log(f"kill {list(nodes)}, start all")
            self.cluster.kill(*nodes)
            self.cluster.start_all()
            self.await_service()

    def log_bytes(self) -> list[int]:
        """The size of log and archive on each running node, in ascending order."""
        for _ in patiently(Rule.LIVE, "the status of all running nodes"):
            self.cluster.require_running()
            status = self.ports.exchange(ADMIN, self.ports.leader(), "GET /v1/status", b"", {})
            nodes = [node for node in status.json()["nodes"] if node["reachable"]] if status.is_done else []
            if len(nodes) >= len(self.cluster.running):
                break
        return sorted(node["bytes"] + node["archive_bytes"] for node in nodes)

    def measure_log(self) -> None:
        """Notes whether the log's retention may trim.

        The margins are for growth between two measurements, and for headers, small commands and dead letters.
        """
        if limit := self.cluster.retention_bytes:
            self.allow_removals()
            counted_bytes = self.model.bytes_under_log_retention() + self.command_bytes
            self.is_log_large = counted_bytes > limit // 2 and self.log_bytes()[-1] > limit * 3 // 4

    def allow_removals(self) -> None:
        self.model.allow_removals(time.time(), self.is_log_large)

    def write(self, send: Callable[[], Reply], happened: Callable[[], bool], expect: Expect) -> Reply | None:
        """Sends a write until it has a final answer, and checks that answer.

        Returns `None` unless the write took effect; the caller then updates the model. The reply's outcome is
        unknown if only `happened` found the effect.
        """
        self.allow_removals()
        is_in_doubt = False
        for _ in patiently(Rule.REMEDY if self.is_tight else Rule.LIVE, "a final answer to the last request"):
            reply = self.send_under_fire(send)
            self.allow_removals()
            is_in_doubt |= reply.outcome is Outcome.UNKNOWN
            if reply.is_done:
                require(expect.is_allowed, Rule.RIGHTS, "the last request exceeds the caller's rights")
                require(not expect.invalid, Rule.REFUSED, f"the last request succeeded, but {expect.invalid}")
                return reply
            is_final = self.is_final(reply, expect)
            if is_in_doubt and (is_final or not expect.is_idempotent):
                self.counts["unknown outcomes"] += 1
                self.restart(*NODES)
                is_in_doubt = False
                if expect.is_allowed and not expect.invalid and happened():
                    self.allow_removals()
                    return Reply(Outcome.UNKNOWN)
            if is_final:
                break
        return None

    def is_final(self, reply: Reply, expect: Expect) -> bool:
        """Whether the model accepts a failure as the answer. If not, the write is sent again."""
        if not expect.is_allowed or expect.invalid or reply.code in expect.may_refuse:
            return True
        lacks_room = reply.code in ("disk_full", "share") or (reply.code == "conflict" and "share" in reply.message)
        if self.is_tight and not expect.is_remedy and (lacks_room or reply.is_transient):
            return True
        # Nodes notice free space with a delay, and Kafka's clients retry an unknown topic.
        is_retried = reply.is_transient or lacks_room or (reply.code == "not_found" and reply.fields)
        require(is_retried, expect.rule, f"the last request was {reply}")
        return False

    def send_under_fire(self, send: Callable[[], Reply]) -> Reply:
        victim, self.victim = self.victim, None
        self.cluster.require_running()
        if not victim:
            return send()
        delay_s = 0.0005 * 100 ** self.random.random()
        self.log(f"kill {victim} {delay_s * 1000:.1f} ms into the next request")
        killer = threading.Timer(delay_s, self.cluster.kill, [victim])
        killer.start()
        try:
            reply = send()
        finally:
            killer.join()
        if self.ports.prefers_leader:
            # A follower may be full, and then the others need each other.
            self.cluster.start_all()
        self.await_service()
        return reply

    def read(self, send: Callable[[], Reply], may_refuse: Collection[str] = ()) -> Reply:
        """Sends a read until it succeeds, or is refused with one of the given codes."""
        for _ in patiently(Rule.LIVE, "an answer to the last read"):
            self.cluster.require_running()
            reply = send()
            if not reply.is_transient:
                break
        self.allow_removals()
        if not reply.is_done and reply.code not in may_refuse:
            raise Violation(Rule.SAME, f"the last read was {reply}")
        return reply

    def get(self, path: str, may_refuse: Collection[str] = ()) -> Reply:
        return self.read(lambda: self.http(ADMIN, f"GET {path}"), may_refuse)

    def read_log(self, caller: Caller, parameters: Sequence[str], may_refuse: Collection[str]) -> Reply:
        """Reads records over HTTP, directly or through a client. The first parameter is the source."""
        if kind := self.languages.pick():
            return self.read(lambda: self.languages.read(kind, caller, *parameters), may_refuse)
        return self.read(lambda: self.http(caller, f"GET /v1/log?{'&'.join(parameters)}"), may_refuse)

    def pick_topic(self) -> Topic | None:
        return self.model.topics.get(self.focus)

    def pick_stream(self) -> Stream | None:
        topic = self.pick_topic()
        return self.random.choice(topic.partitions) if topic else None

    def pick_caller(self, is_entitled: Callable[[Caller], bool]) -> Caller:
        """Picks a caller, mostly one that has the right."""
        entitled = [caller for caller in CALLERS if is_entitled(caller)]
        return self.random.choice(CALLERS if self.random.random() < 0.1 else entitled)

    def pick_port(self, topic: str | None = None, without: Port | None = None) -> Port:
        """Picks a port; Kafka only for a `topic` whose name it allows. Commands cost most, so they are rarer."""
        ports = [Port.CLI, Port.HTTP, Port.HTTP] + [Port.KAFKA] * (2 if topic and "/" not in topic else 0)
        return self.random.choice([port for port in ports if port is not without])

    def new_records(self, count: int, size: int | None = None, key: bytes | None = None) -> list[Record]:
        size = size or self.random.choice((4, 40, 40, 400, 2000))
        return [Record(next(self.serials), size, time.time(), key) for _ in range(count)]
