"""Lets a release write a stopped cluster into bin/testdata/clusters. See the README in bin/testdata."""

import argparse
import json
import random
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import defaultdict
from dataclasses import asdict
from pathlib import Path
from typing import Any

from stored_nodes import HOST, STORED, UNSHARE, Answer, Cluster, Request, port, shortened, wait_until

# The release's clock is this far behind, so that even a new cluster has been stopped for longer than any timeout.
AGE_S = 100 * 24 * 3600
# A scheduled record is due this long after it was stored, while the cluster is stopped.
DUE_S = 45
# Idempotency keys last for five minutes of uptime. The check would not reach an older key in time.
KEY_AGE_S_MAX = 150
SETTINGS = ("wal.segment_bytes=64K", "raft.election_ms=1000", "raft.disk_stall_ms=30000")
# Fields that depend on the time of the request, on the running nodes, or on the leader. A worker's lease ends during
# an outage, which changes `workers` and `state`, but must not count as a failed attempt.
VOLATILE = {"lag_ms", "still_ms", "until", "workers", "state", "held_by", "throttle", "leader_epoch", "preferred"}
RECORDS = "first\nsecond\nthird\n"
# Versions that every release with the API accepts.
KAFKA_VERSIONS = {
    "AddPartitionsToTxn": 1,
    "CreateTopics": 4,
    "EndTxn": 1,
    "Fetch": 11,
    "Heartbeat": 3,
    "InitProducerId": 1,
    "JoinGroup": 5,
    "ListOffsets": 5,
    "OffsetCommit": 7,
    "OffsetFetch": 5,
    "Produce": 8,
    "SyncGroup": 3,
}

# The feature levels at which the tables appeared.
FENCES = 4
KEYS_AND_TOKENS = 5
STREAMS_AND_LOCKS = 6
WORK = 7
KAFKA_AUDIT_AND_ARCHIVE = 8
TRANSACTIONS = 10
COMPACTION = 11
HTTP_SESSIONS = 13
LOSSES = 16


def kafka(api: str, **fields: Any) -> str:
    return shlex.join(["kafka", api, json.dumps({"version": KAFKA_VERSIONS[api], **fields})])


def partition(topic: str, **fields: Any) -> list[dict[str, Any]]:
    return [{"name": topic, "partitions": [{"index": 0, **fields}]}]


def lasting(value: Any) -> Any:
    """`value` without its volatile fields."""
    if isinstance(value, dict):
        return {name: lasting(field) for name, field in value.items() if name not in VOLATILE}
    if isinstance(value, list):
        return [lasting(item) for item in value]
    return value


class Writer:
    """Fills the tables in phases, and collects the requests that show their content."""

    def __init__(self, program: Path, faketime: Path) -> None:
        self.cluster = Cluster(program, Path("cluster"))
        self.cluster.environment |= {"LD_PRELOAD": str(faketime), "DONT_FAKE_MONOTONIC": "1", "FAKETIME": f"-{AGE_S}"}
        self.members = ["n1", "n2", "n3"]
        self.level = 0
        # `stored_clusters.py` describes the groups.
        self.requests: dict[str, list[Request]] = defaultdict(list)
        # The requests with an idempotency key, and when each was sent.
        self.keyed_requests: dict[Request, float] = {}

    def do(self, line: str, data: str = "") -> Any:
        """Sends a request that must succeed, and returns the first line of its output."""
        answer = self.cluster.ask(Request(line, data))
        assert answer.is_ok, f"{line}: {answer}"
        return answer.lines[0] if answer.lines else None

    def if_known(self, command: str, option: str) -> str:
        """`option` if the release's command has it, or else nothing."""
        return option if option in str(self.cluster.ask(Request(f"graven {command} --help")).lines) else ""

    def note(self, line: str, data: str = "", group: str = "lasting") -> None:
        if Request(line, data) not in self.requests[group]:
            self.requests[group].append(Request(line, data))

    def do_and_note(self, line: str, data: str = "", group: str = "lasting") -> None:
        """Sends a write whose repetition stores nothing, and gets the first answer."""
        self.do(line, data)
        self.note(line, data, group)

    def do_with_key(self, line: str, key: str, data: str) -> None:
        request = Request(f"{line} idempotency-key:{key}", data)
        self.keyed_requests[request] = time.monotonic()
        self.do(request.line, data)

    def note_stream(self, name: str, group: str = "lasting") -> None:
        self.note(f"graven read --stream {name} --format json", group=group)

    def append(self, data: str = RECORDS) -> tuple[int, int]:
        """Appends to the log, and returns the first offset and the next one."""
        first, last = self.do("graven append", data).split("..")
        return int(first), int(last) + 1

    def create(self) -> None:
        nodes = " ".join(f"--node {name}={HOST}:{port(name)}" for name in self.members)
        self.do(f"graven init --dir cluster {nodes} --set {' --set '.join(SETTINGS)}")
        if self.do("graven --version").split()[1] >= "0.1.3":
            for name in self.members:
                with Path(f"cluster/{name}/graven.toml").open("a") as config:
                    config.write('\n[archive]\nafter = "never"\n')

        self.cluster.start(self.members)
        self.cluster.wait_until_replicated()
        self.level = self.cluster.statuses()[0]["feature_level"]

    def fill(self, phase: str) -> None:
        self.fill_log(phase)
        if self.level >= KEYS_AND_TOKENS:
            self.fill_keys(phase)
            self.fill_tokens(phase)
        if self.level >= STREAMS_AND_LOCKS:
            self.fill_locks(phase)
            self.fill_streams(phase)
        if self.level >= WORK:
            self.fill_stream_retention(phase)
            self.fill_queues(phase)
        if self.level >= KAFKA_AUDIT_AND_ARCHIVE:
            self.fill_kafka(phase)
            self.note("graven verify -", json.dumps(self.do("graven append --receipt", "signed\n")), "statuses")
            self.note("graven audit --json")
        if self.level >= TRANSACTIONS:
            self.fill_transactions(phase)
        if self.level >= COMPACTION:
            self.fill_compacted(phase)
        if self.level >= LOSSES:
            self.fill_losses(phase)

    def fill_log(self, phase: str) -> None:
        first, end = self.append()
        self.note(f"graven read --from {first} --until {end} --format json")

        self.do(f"graven cursor set {phase} {first + 1}")
        self.do(f"graven cursor set {phase}-dropped {first}")
        self.do(f"graven cursor drop {phase}-dropped")
        self.note(f"graven cursor get {phase}")
        self.note(f"graven cursor get {phase}-dropped")

        if self.level >= FENCES:
            self.do(f"graven fence set {self.do('graven fence get') + 7}")
            self.note("graven fence get")
        if self.level >= KEYS_AND_TOKENS:
            self.do_with_key("POST /v1/log", phase, "once")
        if self.level >= HTTP_SESSIONS:
            session = self.do("POST /v1/append-sessions")["session"]
            self.do_and_note(f"POST /v1/log?session={session}&sequence=1", "once")

    def fill_keys(self, phase: str) -> None:
        for change in ("put @/url old", "put @/url new", "put @/deleted value", "delete @/deleted"):
            self.do(f"graven key {change.replace('@', phase)}")
        if self.level >= WORK:
            self.do("graven key apply", f'{{"key":"{phase}/a","value":"1"}}\n{{"key":"{phase}/b","value":"2"}}\n')
        self.note(f"GET /v1/keys/{phase}/?list")

    def fill_tokens(self, phase: str) -> None:
        reader = self.do(f"graven certs token {phase}-reader --role read")
        revoked = self.do(f"graven certs token {phase}-revoked --role read")
        self.do(f"graven certs token revoke {phase}-revoked")
        self.note("graven certs token list --json")
        for token in (reader, revoked):
            self.note(f"GET /v1/keys/{phase}/url 'authorization:Bearer {token}'")

        if self.level >= WORK:
            token = self.do(f"graven certs token {phase}-shop --role append --only {phase}/shop/")
            self.do(f"PUT /v1/keys/{phase}/shop/key 'authorization:Bearer {token}'", "owned")
            self.do(f"PUT /v1/stream/{phase}/shop/sales 'authorization:Bearer {token}'", "owned")
            for key in ("shop/key", "url"):
                self.note(f"GET /v1/keys/{phase}/{key} 'authorization:Bearer {token}'")

    def fill_locks(self, phase: str) -> None:
        self.do(f"graven lock {phase}-released -- true")
        held = self.do(f"POST /v1/locks/{phase}-held?ttl=1h")
        self.note(f"PUT /v1/sessions/{held['session']}")
        self.note("graven lock list --json")

    def fill_streams(self, phase: str) -> None:
        for name in ("orders", "closed", "dropped"):
            self.do(f"graven append --stream {phase}/{name}", RECORDS)
        self.do(f"graven stream close {phase}/closed")
        self.do(f"graven stream drop {phase}/dropped")
        self.note(f"graven append --stream {phase}/closed", "refused\n")

        self.do(f"PUT /v1/stream/{phase}/chat content-type:text/plain")
        producer = "producer-id:writer producer-epoch:0 producer-seq:0"
        self.do_and_note(f"POST /v1/stream/{phase}/chat content-type:text/plain {producer}", "hello")
        self.do(f"PUT /v1/stream/{phase}/fork stream-forked-from:/v1/stream/{phase}/chat")
        self.do(f"POST /v1/stream/{phase}/fork content-type:text/plain", "forked")

        for name in ("orders", "dropped", "chat", "fork"):
            self.note_stream(f"{phase}/{name}")
        self.note(f"graven stream list {phase}/ --json")

        self.do(f"graven stream create timed/{phase}/ttl --ttl 1h")
        self.do(f"graven append --stream timed/{phase}/ttl", RECORDS)
        self.note_stream(f"timed/{phase}/ttl", "timed")

    def fill_stream_retention(self, phase: str) -> None:
        self.do(f"graven stream create {phase}/kept --keep 36000d --keep-bytes 1G")
        self.do(f"graven append --stream {phase}/kept", RECORDS)
        self.do(f"graven stream trim {phase}/kept --before 1")
        self.do(f"graven cursor set reader 2 --stream {phase}/kept")
        self.note_stream(f"{phase}/kept")
        self.note(f"graven cursor get reader --stream {phase}/kept")

        if self.level >= KAFKA_AUDIT_AND_ARCHIVE:
            self.do(f"graven stream create timed/{phase}/read --keep-read 1h")
            self.do(f"graven append --stream timed/{phase}/read", RECORDS)
            self.do(f"graven cursor set reader 0 --stream timed/{phase}/read")
            self.do(f"graven cursor advance reader 3 --stream timed/{phase}/read")
            self.note_stream(f"timed/{phase}/read", "timed")

    def fill_queues(self, phase: str) -> None:
        stream = f"{phase}/jobs"
        self.do(f"graven append --stream {stream}", RECORDS)
        hold = self.do(f"POST /v1/work/queue?stream={stream}&max=2&lease=1h")["hold"]
        self.do(f"POST /v1/work/queue/ack?stream={stream}&hold={hold}", "[0]")
        self.do(f"graven cursor skip queue 1 --stream {stream}")
        dead_letters = Request(f"graven read --stream {stream}/failed")
        wait_until("the dead letter", lambda: self.cluster.ask(dead_letters) == Answer(0, ["second"]))
        self.note_stream(f"{stream}/failed")
        self.note(f"graven cursor info queue --stream {stream} --json")

        leased = f"timed/{phase}/leased"
        self.do(f"graven append --stream {leased}", RECORDS)
        self.do(f"POST /v1/work/queue?stream={leased}&max=1&lease=1h")
        self.note(f"graven cursor info queue --stream {leased} --json", group="timed")

        if self.level >= TRANSACTIONS:
            self.do(f"graven append --stream {phase}/ordered", RECORDS)
            self.do(f"POST /v1/work/queue?stream={phase}/ordered&max=1&lease=1h&ordered=true")
            self.note(f"POST /v1/work/queue?stream={phase}/ordered")

    def fill_kafka(self, phase: str) -> None:
        topic = f"{phase}-topic"
        self.do(kafka("CreateTopics", topics=[{"name": topic, "count": 3}]))
        self.do(f"graven append --stream {topic}/2", RECORDS)
        self.note_stream(f"{topic}/2")

        producer = self.do(kafka("InitProducerId"))
        batch = {"values": ["a", "b"], "producer": producer["producer"], "epoch": producer["epoch"], "sequence": 0}
        self.do_and_note(kafka("Produce", topics=partition(topic, records=batch)), group="timed")
        self.note(kafka("Fetch", topics=partition(topic, offset=0)))
        self.note(kafka("ListOffsets", topics=partition(topic, time=-1)))

        # A topic of its own, because the expiry of a group changes the description of its topic.
        topic = f"timed-{phase}"
        self.do(kafka("CreateTopics", topics=[{"name": topic}]))
        self.do(f"graven append --stream {topic}", RECORDS)
        self.do(kafka("OffsetCommit", group=topic, topics=partition(topic, offset=2, text="note")))
        self.note(kafka("OffsetFetch", group=topic, topics=[{"name": topic, "partitions": [0]}]), group="timed")

        group = f"{phase}-members"
        join = {"group": group, "session_timeout": 1_800_000, "protocols": [{"name": "range", "data": "wish"}]}
        member = self.cluster.ask(Request(kafka("JoinGroup", **join))).lines[0]["member"]
        generation = self.do(kafka("JoinGroup", member=member, **join))["generation"]
        claim = {"group": group, "member": member, "generation": generation}
        self.do(kafka("SyncGroup", assignments=[{"member": member, "data": "share"}], **claim))
        self.note(kafka("Heartbeat", **claim), group="timed")

    def begin_kafka_transaction(self, topic: str) -> dict[str, Any]:
        """Creates the topic, writes to it in a transaction, and returns the fields that name the transaction."""
        self.do(kafka("CreateTopics", topics=[{"name": topic}]))
        answer = self.do(kafka("InitProducerId", transaction=topic, timeout=3_600_000))
        producer = {"producer": answer["producer"], "epoch": answer["epoch"]}
        claim = {"transaction": topic, **producer}

        self.do(kafka("AddPartitionsToTxn", topics=[{"name": topic, "partitions": [0]}], **claim))
        batch = {"values": ["a", "b"], "sequence": 0, "transactional": True, **producer}
        self.do(kafka("Produce", transaction=topic, topics=partition(topic, records=batch)))
        return claim

    def fill_transactions(self, phase: str) -> None:
        lines = [
            {"stream": f"{phase}/orders", "text": "paid", "expect": 3},
            {"key": f"{phase}/stock", "value": "41", "if": 0},
            {"cursor": "ledger", "stream": f"{phase}/orders", "offset": 1},
        ]
        transaction = "".join(f"{json.dumps(line)}\n" for line in lines)
        self.do_with_key("POST /v1/transactions", f"{phase}-transaction", transaction)
        self.note(f"graven cursor get ledger --stream {phase}/orders")

        claim = self.begin_kafka_transaction(f"{phase}-committed")
        self.do_and_note(kafka("EndTxn", commit=1, **claim), group="timed")
        self.note_stream(f"{phase}-committed")

        # A waiting record would stop the trim.
        if phase != "trimmed":
            self.do(f"graven append --stream {phase}/waiting --at @2100-01-01T00:00:00Z", "later\n")
            self.note(f"graven stream info {phase}/waiting --json")

    def fill_compacted(self, phase: str) -> None:
        self.do(f"graven stream create {phase}/table --compact")
        for key, text in (("ann", "Oslo"), ("bob", "Rome"), ("ann", "Paris")):
            self.do(f"graven append --stream {phase}/table --format json", json.dumps({"key": key, "text": text}))
        self.note_stream(f"{phase}/table", "unarchived")

    def fill_losses(self, phase: str) -> None:
        """Notes reads that must fail with `trimmed`: across a dropped stream, and from a time before a trim."""
        _, end = self.append()
        self.do(f"graven append --stream {phase}/unread/dropped", RECORDS)
        self.do(f"graven stream drop {phase}/unread/dropped")
        self.note(f"graven read --prefix {phase}/unread/ --from {end}")

        self.note(f"graven read --stream {phase}/kept --from @2000-01-01T00:00:00Z")
        self.note("graven read --from @2000-01-01T00:00:00Z --count 1")

    def fill_segments(self, count: int, options: str = "") -> None:
        for _ in range(2 * count):
            self.do(f"graven append {options}", f"{random.randrange(10**7):08}" * 4200)

    def data_files(self, pattern: str) -> list[list[Path]]:
        return [list((self.cluster.home / name / "data").glob(pattern)) for name in self.members]

    def trim(self) -> None:
        self.fill_segments(3)
        first, _ = self.append()
        self.do(f"graven snapshot put early --offset {first}", "the early state")
        self.do(f"graven trim --before {first} {self.if_known('trim', '--force')}")
        wait_until("the trim", lambda: not any(self.data_files("0000000000000001.seg")))
        self.note("graven snapshot get early")
        self.note("graven read --from 0 --count 1")

    def archive(self) -> None:
        # Releases without the command `archive now` archive only to free the space of dead records.
        self.do_with_key("POST /v1/log", "before-the-archive", "once")
        checkpoints = self.data_files("checkpoint-*")
        self.fill_segments(10, "--stream dead")
        self.do("graven stream drop dead")

        # All records after a snapshot's offset are live, so the snapshot moves to the end.
        _, end = self.append()
        self.do(f"graven snapshot put early --offset {end}", "the archived state")

        if self.level >= COMPACTION:
            self.do("graven archive now --timeout 1m")
        wait_until("the archive", lambda: all(self.data_files("archive-*")))
        wait_until("new checkpoints", lambda: not any(file.exists() for files in checkpoints for file in files))

    def recover(self) -> None:
        """Makes n1 the first member of a new cluster, which two new nodes join."""
        self.cluster.wait_until_replicated()
        self.cluster.stop()
        keep_tokens = self.if_known("recover", "--keep-tokens")
        self.do(f"graven recover --config cluster/n1/graven.toml --accept-data-loss {keep_tokens}")

        shutil.move("cluster", "lost")
        shutil.move("lost/n1/recovered-1", "cluster")
        shutil.rmtree("cluster/n1")
        shutil.move("lost/n1", "cluster/n1")
        self.cluster.start(["n1"])

        self.members = ["n1", "n4", "n5"]
        for name in self.members[1:]:
            self.do(f"graven init --join {name}={HOST}:{port(name)} --dir cluster")
            self.cluster.start([name])
            self.do(f"graven member add {name} --address {HOST}:{port(name)}")
            self.do(f"graven member promote {name} --timeout 1m")

    def prepare_writes(self) -> None:
        """Notes writes that continue the stored state, and reads that show their effects."""
        _, end = self.append()
        self.do(f"graven snapshot put late --offset {end}", "the late state")
        self.note("graven snapshot get late")
        self.note("graven snapshot list --json")
        self.note(f"graven read --until {end} --format json", group="unarchived")

        if self.level >= STREAMS_AND_LOCKS:
            self.do("graven append --stream next/orders", RECORDS)
            self.note("graven append --stream next/orders --expect 3", "fourth\n", "writes")
            self.note("graven read --stream next/orders", group="effects")
            revision = self.do("PUT /v1/keys/next/key", "old")["revision"]
            self.note(f"graven key put next/key new --if {revision}", group="writes")
            self.note("graven key get next/key", group="effects")

        if self.level >= TRANSACTIONS:
            claim = self.begin_kafka_transaction("next-open")
            self.note(kafka("EndTxn", commit=1, **claim), group="writes")
            self.note("graven read --stream next-open --follow --count 2", group="writes")
            self.note("graven read --stream next-open", group="effects")

            self.do(f"graven append --stream next/due --in {DUE_S}s", "due\n")
            self.note("graven read --stream next/due --follow --count 1", group="writes")
            self.note("graven read --stream next/due", group="effects")

        self.note("graven append", "appended\n", "writes")
        self.note("graven read --from -1", group="effects")

    def copy_stopped(self, into: Path) -> None:
        """Stops the cluster and copies it, without private keys."""
        self.cluster.wait_until_replicated()
        self.cluster.stop()
        oldest = time.monotonic() - KEY_AGE_S_MAX
        self.requests["timed"] += [request for request, sent in self.keyed_requests.items() if sent > oldest]

        shutil.copytree(self.cluster.home, into, ignore=shutil.ignore_patterns("*.key", "ca", "certificates.before"))

    def answers(self) -> dict[str, list[dict[str, Any]]]:
        """Starts the stopped cluster again, and returns the release's answers."""
        self.cluster.environment["FAKETIME"] = f"-{AGE_S - DUE_S}"
        self.cluster.start(self.members)
        self.cluster.wait_until_replicated()

        def exchange(request: Request, group: str) -> dict[str, Any]:
            answer = self.cluster.ask(request)
            assert answer.status not in (1, 2, 400) or request.line.startswith("kafka"), f"{request}: {answer}"
            lines = shortened(lasting(answer.lines)) if answer.is_ok and group != "statuses" else None
            return asdict(request) | {"status": answer.status, "lines": lines}

        groups = ("lasting", "statuses", "timed", "unarchived", "writes", "effects")
        return {group: [exchange(request, group) for request in self.requests[group]] for group in groups}


def write(program: Path, name: str, faketime: Path) -> None:
    writer = Writer(program, faketime)
    writer.create()
    writer.fill("trimmed")
    writer.trim()
    if writer.level >= KAFKA_AUDIT_AND_ARCHIVE:
        writer.fill("archived")
        writer.archive()
    if name.endswith("-recovered"):
        writer.fill("survived")
        writer.recover()
    writer.fill("late")
    writer.prepare_writes()

    copy = Path("stored")
    writer.copy_stopped(copy)
    answers = {"level": writer.level, "members": writer.members, "groups": writer.answers()}
    (copy / "answers.json").write_text(json.dumps(answers, indent=1))
    with tarfile.open(STORED / f"{name}.tar.xz", "w:xz") as archive:
        archive.add(copy, ".")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the release's graven program")
    parser.add_argument("name", help="the release's version; with the suffix -recovered, the cluster is recovered")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    faketime = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if not faketime:
        parser.error("faketime is not installed")
    if options.inside:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        write(options.program, options.name, faketime)
        return 0

    arguments = [str(Path(__file__).resolve()), str(options.program.resolve()), options.name, "--inside"]
    with tempfile.TemporaryDirectory(prefix="graven-stored-") as home:
        return subprocess.call([*UNSHARE, sys.executable, "-B", *arguments], cwd=home)


if __name__ == "__main__":
    sys.exit(main())
