"""Ordered work queues."""

import json
from dataclasses import dataclass, field

from checks import check_record, seen_in
from model import ADMIN, CURSORS, Caller, Topic
from rules import Rule, equal, require
from world import Expect, World, request


@dataclass
class Queue:
    """An ordered queue that lives for one request, and is not part of the model."""

    world: World
    caller: Caller
    topic: Topic
    name: str
    # By partition: the first unacknowledged offset, and the hold with its offsets.
    offsets: dict[int, int] = field(default_factory=dict)
    holds: dict[int, tuple[int, list[int]]] = field(default_factory=dict)

    def post(self, action: str, query: str, body: bytes = b"", invalid: str = "") -> list[object] | None:
        path = f"POST /v1/work/{self.name}{action}?topic={self.topic.name}&{query}"
        expect = Expect(invalid=invalid, is_idempotent=True, rule=Rule.ORDER)
        reply = self.world.write(lambda: self.world.http(self.caller, path, body), lambda: False, expect)
        return reply.lines() if reply else None

    def take(self) -> None:
        most, worker = self.world.random.choice((1, 3)), next(self.world.serials)
        lines = self.post("", f"ordered=true&max={most}&lease=1h&attempts=99&retry=0&worker=w{worker}&take=1")
        if not lines:
            return
        first = lines[0]
        assert isinstance(first, dict)
        stream, records = self.topic.partitions[first["partition"]], [seen_in(line) for line in lines]
        what, offsets = f"the ordered take from {stream.name}", [record.offset for record in records]
        require(stream.index not in self.holds, Rule.ORDER, f"{what} got {offsets} beside {self.holds}")
        due = self.offsets.get(stream.index, 0)
        require(due <= offsets[0] <= max(due, stream.removable), Rule.ORDER, f"{what} got {offsets}, not {due}")
        equal(offsets, list(range(offsets[0], offsets[-1] + 1)), Rule.ORDER, what)
        for record in records:
            check_record(stream, record)
        self.holds[stream.index] = first["hold"], offsets

    def report(self, partition: int) -> None:
        hold, offsets = self.holds.pop(partition)
        place, verdict = f"partition={partition}&hold={hold}", self.world.random.choice(("ack", "fail", "release"))
        if len(offsets) > 1:
            self.post("/ack", place, json.dumps(offsets[1:]).encode(), invalid="an earlier record is unfinished")
        self.post(f"/{verdict}", place, json.dumps(offsets).encode())
        if verdict == "ack":
            self.offsets[partition] = offsets[-1] + 1


@request(0.7)
def work_in_order(world: World) -> None:
    # The model does not know this queue, so it must not decide what `until-read` trims.
    if not (topic := world.pick_topic()) or topic.retention.keep == "until-read" or world.is_tight:
        return
    caller = world.pick_caller(lambda it: it.may_write(topic.name))
    queue = Queue(world, caller if caller.may_write(topic.name) else ADMIN, topic, f"ordered{next(world.serials)}")
    for _ in range(6):
        queue.take()
        if queue.holds and world.random.random() < 0.6:
            queue.report(world.random.choice(sorted(queue.holds)))
    queue.post("", f"partition={len(topic.partitions) - 1}", invalid="the cursor is ordered")
    drop = f"DELETE /v1/cursors/{queue.name}?topic={topic.name}"
    world.write(lambda: world.http(ADMIN, drop), lambda: False, Expect(may_refuse=["not_found"], is_idempotent=True))


@request(0.3)
def take_in_order_from_unordered(world: World) -> None:
    name, topic = CURSORS[0], world.pick_topic()
    if topic and any(name in it.cursors and it.cursors[name].has_workers for it in topic.partitions):
        Queue(world, ADMIN, topic, name).post("", "ordered=true", invalid="the cursor is not ordered")
