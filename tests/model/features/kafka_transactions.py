"""Kafka's transactions. Each is one step, during which a node may be killed or all may restart."""

from typing import Any

from checks import describe
from cluster import NODES
from features.appends import has_grown, stored
from features.cursors import pick_offset
from features.groups import check_members, record_commit, refusals
from model import ADMIN, CURSORS, Caller, Cursor, Record, Stream, headers_of
from ports import Reply, wire
from rules import Rule, equal
from world import Expect, World, request

INVALID_TXN_STATE = "kafka-48"


class Transaction:
    """A transaction of a new epoch. Its requests may all be repeated."""

    def __init__(self, world: World, caller: Caller) -> None:
        self.world, self.caller = world, caller
        self.claim: dict[str, Any] = {"transaction": f"till-{caller.name}"}
        # The kill that is due hits one of the requests.
        self.victim, world.victim = world.victim, None

    def send(self, api: str, expect: Expect, changed: Stream | None = None, **fields: object) -> Reply | None:
        world, expect.is_idempotent = self.world, True
        if self.victim and (api == "EndTxn" or world.random.random() < 0.2):
            world.victim, self.victim = self.victim, None
        return world.write(
            lambda: world.kafka(self.caller, api, None, **self.claim, **fields),
            lambda: changed is not None and has_grown(world, changed),
            expect,
        )

    def begin(self) -> bool:
        reply = self.send("InitProducerId", Expect(self.caller.role != "read"), timeout=3_600_000)
        if reply:
            self.claim |= {"producer": reply.fields["producer"], "epoch": reply.fields["epoch"]}
        return reply is not None

    def stage(self, stream: Stream, records: list[Record]) -> bool:
        topic, may_write = stream.topic.name, self.caller.may_write(stream.name)
        if not self.send(
            "AddPartitionsToTxn", Expect(may_write), topics=[{"name": topic, "partitions": [stream.index]}]
        ):
            return False
        batch = [wire.Record(it.payload, it.key, headers_of(it.key), int(it.sent_at * 1000)) for it in records]
        data = wire.batch(batch, self.claim["producer"], self.claim["epoch"], 0, transactional=True)
        expect = Expect(may_write, "the stream is closed" if stream.topic.is_closed else "")
        reply = self.send("Produce", expect, topics=wire.one(topic, stream.index, records=data))
        if reply:
            equal(reply.fields["offset"], stream.end, Rule.SAME, f"the offset of a staged batch in {stream.name}")
        return reply is not None

    def stage_offset(self, stream: Stream, name: str) -> int | None:
        """Returns the offset, unless the group or the cursor has other users."""
        world = self.world
        if self.caller is not ADMIN or world.model.groups[name].member:
            return None
        if stream.cursors.get(name, Cursor(0)).was_taken_from:
            return None
        check_members(world, name)
        offset, expect = pick_offset(world, stream), Expect(may_refuse=refusals(world, ADMIN, name))
        topics = wire.one(stream.topic.name, stream.index, offset=offset)
        return offset if self.send("TxnOffsetCommit", expect, group=name, topics=topics) else None


@request(5)
def transact_with_kafka(world: World) -> None:
    streams = [stream for stream in world.model.streams() if "/" not in stream.topic.name]
    if not streams:
        return
    streams = world.random.sample(streams, min(len(streams), world.random.randint(1, 2)))
    transaction = Transaction(world, world.pick_caller(lambda it: all(it.may_write(each.name) for each in streams)))
    if not transaction.begin():
        return
    batches = {stream: world.new_records(world.random.randint(1, 3), key=b"key-%d" % world.step) for stream in streams}
    if all(transaction.stage(stream, records) for stream, records in batches.items()):
        first, group = streams[0], world.random.choice(CURSORS)
        # On a full disk, offsets of unknown outcome could not be repeated.
        offset = None if world.is_tight else transaction.stage_offset(first, group)
        if world.random.random() < 0.03:
            world.restart(*NODES)
        equal(
            describe(world, first.name)["next_offset"], first.end, Rule.SAME, f"the end of {first.name} before a commit"
        )
        if world.random.random() < 0.75 and transaction.send("EndTxn", Expect(), first, commit=True):
            for stream, records in batches.items():
                stored(world, stream, records, None)
            if offset is not None:
                record_commit(world, ADMIN, first, group, offset)
            return
    transaction.send("EndTxn", Expect(may_refuse=[INVALID_TXN_STATE], is_remedy=True), commit=False)
