"""The running consumers: who joins, who leaves, and whether all catch up."""

import time
from collections.abc import Iterable
from random import Random
from typing import TypeVar

from consumers.clients import ClientFollower
from consumers.commands import CursorFollower, Follower, PinnedFollower, SingleRead, StateBuilder
from consumers.consumer import Consumer
from consumers.findings import TICK_S, Findings
from consumers.history import BUSY, IDLE, REUSED, History, Source
from consumers.over_http import DurableEvents, DurablePolls, EventSource
from consumers.over_kafka import Fetcher
from consumers.writer import Writer
from rules import PATIENCE_S, Rule
from world import World

C = TypeVar("C", bound=Consumer)

# Shorter than the consumers' own timeouts, so that one that is stuck is found as such.
CATCH_UP_S = PATIENCE_S / 3


class Crowd:
    def __init__(self, world: World) -> None:
        self.world = world
        self.history = History()
        self.writer = Writer(world, self.history)
        self.findings = Findings(world)
        self.consumers: list[Consumer] = []
        # The term at the end of the previous phase.
        self.term = 0

    def ways_to_read(self, source: Source) -> list[type[Consumer]]:
        ways: list[type[Consumer]] = [Follower, EventSource, EventSource]
        if self.world.languages.kinds:
            ways.append(ClientFollower)
        if source.kind != "keys":
            ways += [PinnedFollower, SingleRead]
        if source.kind in ("log", "stream", "topic") and source.name != REUSED:
            ways.append(CursorFollower)
        if source.kind == "log":
            ways.append(StateBuilder)
        if source.kind == "stream":
            ways += [DurableEvents, DurablePolls]
        if source.name in (BUSY, IDLE):
            ways.append(Fetcher)
        return ways

    def join(self, way: type[C], source: Source, **choices: object) -> C:
        """Starts a consumer. `choices` replace attributes that it has drawn at random."""
        consumer = way(self.findings, source, Random(self.world.random.random()))
        assert choices.keys() <= vars(consumer).keys()
        vars(consumer).update(choices)

        self.world.log(f"{consumer} joins at entry {consumer.next}")
        self.world.counts["consumers"] += 1
        self.consumers.append(consumer)
        consumer.thread.start()
        return consumer

    def join_randomly(self, count: int, source: Source | None = None) -> None:
        random = self.world.random
        for _ in range(count):
            chosen = source or random.choice(self.history.sources())
            self.join(random.choice(self.ways_to_read(chosen)), chosen)
            time.sleep(random.uniform(0, 0.08))

    def shrink(self, count: int) -> None:
        """Stops all but `count` random consumers."""
        running = [consumer for consumer in self.consumers if not consumer.ended.is_set()]
        Random(self.world.random.random()).shuffle(running)
        for consumer in running[count:]:
            consumer.stop()
        self.consumers = running[:count]

    def catch_up(self, failed_node: str | None = None) -> dict[Consumer, float]:
        """Writes to every source, and waits for all consumers but those tied to `failed_node`."""
        self.writer.write_to_all_sources()
        return self.wait_for(each for each in self.consumers if not (each.is_pinned and each.node == failed_node))

    def wait_for(self, consumers: Iterable[Consumer]) -> dict[Consumer, float]:
        """Returns how long each consumer has taken to get all that is acknowledged by now."""
        ends = {consumer: consumer.source.acknowledged() for consumer in consumers}
        began = self.findings.host_time_s
        durations = {}

        while ends:
            self.world.cluster.require_running()
            waited_s = self.findings.host_time_s - began
            for consumer, end in list(ends.items()):
                if consumer.has_reached(end):
                    consumer.check_losses()
                    durations[consumer] = waited_s
                    del ends[consumer]
                    if waited_s > 1:
                        self.world.log(f"{consumer} has caught up after {waited_s:.1f} s")
                elif waited_s > CATCH_UP_S:
                    consumer.report(Rule.CATCHES_UP, f"waits at entry {consumer.next} of {end} after {waited_s:.0f} s")
                    consumer.stop()
                    del ends[consumer]
            time.sleep(TICK_S)
        return durations
