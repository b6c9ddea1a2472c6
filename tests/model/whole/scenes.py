"""Scenes in which an event meets readers that already run, and readers that begin at positions from before it."""

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from checks import describe
from cluster import NODES
from model import ADMIN
from ports import wire
from rules import Rule, patiently
from whole.audience import Audience, Findings
from whole.history import DELETED_KEY, REPLACED_KEY, TOMBSTONE, History, Removal
from whole.oracle import Fault
from whole.readers import SHORT_TIMEOUT_S
from whole.reads import COMMAND, HTTP, Source, Start, draw_read
from world import Expect, World

READERS = 8
STARTS = [*Start, Start.BEGINNING, Start.AFTER, Start.AFTER, Start.CURSOR, Start.TIME]
WITHOUT_CURSORS = [start for start in STARTS if start is not Start.CURSOR]
# The starts that mean the same at every moment, and need no write.
FIXED_STARTS = [Start.BEGINNING, Start.OFFSET, Start.AFTER, Start.TIME]
LISTS = (("stream", "list"), ("snapshot", "list"), ("cursor", "list"), ("key", "list"))


class Scene:
    def __init__(self, world: World, findings: Findings, event: Callable[["Scene"], None]) -> None:
        self.world = world
        self.random = world.random
        self.event = event
        self.history = History(world, is_compacted=event is Scene.compact)
        self.audience = Audience(self.history, findings, f"step {world.step}, {event.__name__}")

    def play(self) -> None:
        history = self.history
        history.begin(1 if self.event is Scene.grow else self.random.choice((1, 2, 3)))
        history.write()
        self.event(self)

        history.write()
        self.add_readers(2 * READERS)
        if history.partitions and self.random.random() < 0.5:
            self.random.choice((self.trim_stream, self.trim_log, self.add_partition))()
            self.add_readers(READERS)
        self.audience.finish()

    def add_readers(self, count: int, starts: list[Start] = STARTS) -> None:
        self.audience.open([self.audience.start(draw_read(self.history, starts)) for _ in range(count)])
        self.audience.judge_ended()

    def leave_readers_behind(self, starts: list[Start] = STARTS) -> None:
        """Adds readers, and keeps records from those that stand still: by full buffers, or by a lost connection."""
        if self.random.random() < 0.3:
            self.history.write_ballast()
            self.history.write()
            self.add_readers(READERS, starts)
        else:
            self.add_readers(READERS, starts)
            self.world.restart(*NODES)
        self.history.write()

    def trim_stream(self) -> None:
        history = self.history
        number = self.random.choice((0, self.random.randrange(history.partitions)))
        records = [record for record in history.present() if record.stream == history.partition(number)]
        before = self.random.choice(records[-6:]).offset + 1

        # Partition 0 of several has no name as a stream.
        if number or history.partitions == 1:
            send = partial(self.world.cli, ADMIN, "stream", "trim", history.partition(number), f"--before={before}")
        else:
            topics = wire.one(history.topic, number, offset=before)
            send = partial(self.world.kafka, ADMIN, "DeleteRecords", topics=topics)
        history.trim(Removal.STREAM_TRIM, [record for record in records if record.offset < before], send)

    def trim_log(self) -> None:
        history = self.history
        before = self.random.choice(history.present()[-12:]).log_offset
        gone = [it for it in history.records if it.log_offset < before and not it.is_removed(Removal.ROLLBACK)]
        history.trim(Removal.LOG_TRIM, gone, partial(self.world.cli, ADMIN, "trim", "--force", f"--before={before}"))

    def add_partition(self) -> None:
        history = self.history
        history.command("stream", "set", history.topic, f"--partitions={history.partitions + 1}")
        history.partitions += 1
        if history.partitions == 2:
            history.splits.append(history.now())
        history.write()

    def overtake_by_stream_trim(self) -> None:
        self.leave_readers_behind()
        self.trim_stream()

    def overtake_by_log_trim(self) -> None:
        self.leave_readers_behind()
        self.trim_log()

    def grow(self) -> None:
        self.leave_readers_behind()
        self.add_partition()

    def compact(self) -> None:
        history = self.history
        # A cursor would keep the tombstone.
        self.leave_readers_behind(WITHOUT_CURSORS)
        history.store(history.topic, [TOMBSTONE], DELETED_KEY)
        tombstone = history.records[-1]
        history.append(history.topic, key=REPLACED_KEY)
        history.write()

        for _ in patiently(Rule.SPACE, "compaction to remove the tombstone"):
            history.command("archive", "now")
            history.observe_compaction()
            if tombstone.removals:
                break

    def drop(self) -> None:
        world = self.world
        history = self.history
        self.leave_readers_behind()

        send = partial(world.http, ADMIN, f"DELETE /v1/stream/{history.topic}")
        world.write(send, lambda: not describe(world, history.topic), Expect())
        history.remove(Removal.DROP, (it for it in history.records if it.stream in history.topic_streams()))
        history.drops.append(history.now())
        history.partitions = 0
        if self.random.random() < 0.5:
            history.create_topic(self.random.choice((1, 2)))

    def lose_majority(self) -> None:
        """Leaves one node, which has either all records or only the older ones."""
        world = self.world
        survivor, *others = self.random.sample(NODES, len(NODES))
        lags = self.random.random() < 0.5
        self.add_readers(READERS // 2)
        if lags:
            world.cluster.kill(survivor)
        self.history.write()
        world.await_service()

        world.log(f"leave only {survivor}, which lags: {lags}")
        world.cluster.kill(*others)
        world.cluster.start(survivor)
        for _ in patiently(Rule.LIVE, f"{survivor} to open its ports"):
            if world.ports.exchange(ADMIN, survivor, "GET /livez", b"", {}).is_done:
                break

        reads = [draw_read(self.history, FIXED_STARTS, port) for port in (COMMAND, COMMAND, *[None] * READERS)]
        # After its start, a node may not yet know that the log of earlier scenes was trimmed.
        reads = [read for read in reads if not (lags and read.follows and read.source is Source.LOG)]
        for read in reads:
            read.is_leaderless = True
        readers = [self.audience.start(read) for read in reads]

        self.require_no_lists()
        self.audience.open([reader for reader in readers if not reader.read.follows])
        followers = [reader for reader in readers if reader.read.follows]
        for reader in followers:
            can_start = reader.read.port == COMMAND and not lags and not self.audience.is_idle(reader)
            if can_start:
                self.audience.open([reader])
                if not reader.is_open.is_set():
                    self.audience.findings.add(Fault("does not start to follow without a leader"), f"{reader.read}")

        world.restart()
        self.audience.open(followers)

    def require_no_lists(self) -> None:
        command = self.random.choice(LISTS)
        reply = self.world.cli(ADMIN, *command, f"--timeout={SHORT_TIMEOUT_S}s")
        if reply.code != "unavailable":
            self.audience.findings.add(
                Fault("of a list does not get unavailable without a leader"), f"{command} {reply}"
            )

    @contextmanager
    def rolled_back(self) -> Iterator[None]:
        """Writes records that the cluster loses within the block."""
        history = self.history
        kept = len(history.records)
        history.write()
        yield
        history.remove(Removal.ROLLBACK, history.records[kept:])
        history.rollbacks.append(history.now())
        # Some of the lost offsets stay unused.
        if self.random.random() < 0.5:
            history.write()

    def restore(self) -> None:
        world = self.world
        backup = world.cluster.home / f"backup-{world.step}"
        for _ in patiently(Rule.LIVE, "a backup"):
            shutil.rmtree(backup, ignore_errors=True)
            if world.cli(ADMIN, "backup", backup).is_done:
                break

        with self.rolled_back():
            reads = [draw_read(self.history, WITHOUT_CURSORS) for _ in range(READERS)]
            for read in reads:
                # The readers over HTTP take the new certificates, as a browser would.
                read.loses_cluster = read.port != HTTP
            self.audience.open([self.audience.start(read) for read in reads])
            self.audience.judge_ended()
            world.create_cluster("restore", str(backup), "--keep-tokens")

    def return_to_cold_copy(self) -> None:
        cluster = self.world.cluster
        copies = {node: cluster.home / f"cold-{self.world.step}-{node}" for node in NODES}
        cluster.kill(*NODES)
        for node, copy in copies.items():
            shutil.copytree(cluster.data(node), copy)
        self.world.restart()

        with self.rolled_back():
            self.add_readers(2 * READERS)
            # An election gives the readers a term that the copy has not reached.
            for _ in range(self.random.choice((0, 2))):
                self.world.restart(self.world.ports.leader())

            self.world.log("return to the cold copy")
            cluster.kill(*NODES)
            for node, copy in copies.items():
                shutil.rmtree(cluster.data(node))
                shutil.move(copy, cluster.data(node))
                cluster.offline(
                    "recover", "--config", cluster.dir / node / "graven.toml", "--cold-copy", "--keep-tokens"
                )
            self.world.restart()


EVENTS = (
    Scene.overtake_by_stream_trim,
    Scene.overtake_by_log_trim,
    Scene.grow,
    Scene.compact,
    Scene.drop,
    Scene.lose_majority,
    Scene.restore,
    Scene.return_to_cold_copy,
)


def play_scene(findings: Findings, event: Callable[[Scene], None], world: World) -> None:
    world.log(f"== {event.__name__}")
    world.counts[event.__name__] += 1
    scene = Scene(world, findings, event)
    world.focus = scene.history.topic
    try:
        scene.play()
    finally:
        scene.audience.close()


def play(world: World, deadline: float) -> None:
    findings = Findings()
    world.create_cluster("init")
    for event in world.random.sample(EVENTS, len(EVENTS)):
        world.perform(partial(play_scene, findings, event))
        if time.monotonic() > deadline:
            break
    findings.require_none()
