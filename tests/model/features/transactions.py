"""Transactions over streams, keys, cursors and work queues."""

import base64
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from features.appends import has_grown, stored
from features.cursors import pick_offset
from features.keys import KEYS
from features.work import LONG_LEASE, take
from model import ADMIN, CURSORS, Caller, Cursor, Record, Stream
from ports import Port, Reply
from rules import Rule, equal, require
from world import Expect, World, request


@dataclass
class Draft:
    """The lines of a transaction, and what the model says about them."""

    lines: list[dict[str, Any]] = field(default_factory=list)
    rights: list[Callable[[Caller], bool]] = field(default_factory=list)
    invalid: str = ""
    appended: dict[Stream, list[Record]] = field(default_factory=dict)
    # Updates of the model, which get the new revision of the keys if it is known.
    effects: list[Callable[[int | None], None]] = field(default_factory=list)

    def allows(self, caller: Caller) -> bool:
        return caller.role != "read" and all(has_right(caller) for has_right in self.rights)


def add_records(world: World, draft: Draft, stream: Stream) -> None:
    draft.appended[stream] = world.new_records(world.random.randint(1, 3))
    for record in draft.appended[stream]:
        draft.lines.append({"stream": stream.name, "base64": base64.b64encode(record.payload).decode()})
    draft.rights.append(lambda it: it.may_write(stream.name))
    if stream.topic.is_closed:
        draft.invalid = f"{stream.name} is closed"
    if world.random.random() < 0.3:
        draft.lines[-1]["expect"] = stream.end + (world.random.random() < 0.3)
        if draft.lines[-1]["expect"] != stream.end:
            draft.invalid = f"{stream.name} ends at {stream.end}"


def add_key(world: World, draft: Draft) -> None:
    key, value = world.random.choice(KEYS), f"v{next(world.serials)}"
    draft.lines.append({"key": key, "value": value})
    draft.rights.append(lambda it: it.may_write(key))
    if (revision := world.model.keys.get(key, ("", 0))[1]) is not None:
        draft.lines[-1]["if"] = revision + (world.random.random() < 0.15)
        if draft.lines[-1]["if"] != revision:
            draft.invalid = f"{key} has revision {revision}"

    def apply(new: int | None) -> None:
        last = world.model.revision
        require(new is None or new > last, Rule.SAME, f"the revision was {last} already")
        world.model.keys[key], world.model.revision = (value, new), new or last

    draft.effects.append(apply)


def add_advance(world: World, draft: Draft, stream: Stream) -> None:
    name = world.random.choice(CURSORS)
    if (cursor := stream.cursors.get(name, Cursor(0))).was_taken_from:
        return
    offset = pick_offset(world, stream)
    draft.lines.append({"cursor": name, "stream": stream.name, "offset": offset, "expect": cursor.offset})
    draft.rights.append(lambda it: it.may_use_cursor(stream.name, name))
    if offset < cursor.offset:
        draft.invalid = f"the cursor {name} is at {cursor.offset}"

    def apply(_: int | None) -> None:
        stream.cursors.setdefault(name, cursor).move(offset)
        stream.awaited.discard(name)

    draft.effects.append(apply)


def add_ack(world: World, draft: Draft, stream: Stream) -> None:
    name = CURSORS[0]
    if not (hold := take(world, ADMIN, stream, name, LONG_LEASE, world.random.choice((1, 5)))):
        return
    cursor = stream.cursors[name]
    offsets, is_stale = cursor.holds[hold], world.random.random() < 0.15
    draft.lines.append({"cursor": name, "stream": stream.name, "hold": hold - is_stale, "ack": offsets})
    draft.rights.append(lambda it: it.may_use_cursor(stream.name, name))
    if is_stale:
        draft.invalid = f"the records have the hold {hold}"

    def apply(_: int | None) -> None:
        cursor.maybe_acked.update(cursor.holds.pop(hold))
        cursor.acked.update(offsets)

    draft.effects.append(apply)


@request(7)
def transact(world: World) -> None:
    if not (focus := world.pick_stream()):
        return
    draft, dice = Draft(), world.random.random()
    if dice < 0.3:
        add_ack(world, draft, focus)
    elif dice < 0.6:
        add_advance(world, draft, focus)
    if world.random.random() < 0.5:
        add_key(world, draft)
    streams = world.model.streams()
    for stream in world.random.sample(streams, min(len(streams), world.random.randint(1, 2))):
        add_records(world, draft, stream)
    caller, port = world.pick_caller(draft.allows), world.pick_port()
    expect, headers = Expect(draft.allows(caller), draft.invalid), {}
    if port is Port.HTTP and world.random.random() < 0.6:
        headers["idempotency-key"], expect.is_idempotent = f"key-{next(world.serials)}", True
    body = "\n".join(map(json.dumps, draft.lines)).encode()

    def send() -> Reply:
        if port is Port.HTTP:
            return world.http(caller, "POST /v1/transactions", body, headers)
        file = world.cluster.home / "transaction"
        file.write_bytes(body)
        return world.cli(caller, "transact", file)

    # If one part has happened, the model expects all others.
    if not (reply := world.write(send, lambda: has_grown(world, next(iter(draft.appended))), expect)):
        return
    answer = reply.json() if reply.is_done else {}
    if expect.is_idempotent and answer and (again := world.write(send, lambda: False, expect)):
        require(again.json() in (answer, {"repeated": True}), Rule.ONCE, f"the repetition of {answer} was {again}")
    for stream, records in draft.appended.items():
        if "streams" in answer:
            offsets = {"first": stream.end, "last": stream.end + len(records) - 1}
            equal(answer["streams"][stream.name], offsets, Rule.SAME, f"the offsets in {stream.name}")
        stored(world, stream, records, None)
    for apply in draft.effects:
        apply(answer.get("revision"))
