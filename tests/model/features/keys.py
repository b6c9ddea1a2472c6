"""The key-value store."""

from model import ADMIN, CALLERS, Caller
from ports import Port, Reply
from rules import Rule, equal, require
from world import Expect, World, audit, request

KEYS = ("config", "shop/mode", "mail/mode")


def value_of(world: World, key: str) -> str | None:
    reply = world.get(f"/v1/keys/{key}", ["not_found"])
    return reply.body.decode() if reply.is_done else None


@request(3)
def put_key(world: World) -> None:
    model, key, value = world.model, world.random.choice(KEYS), f"v{next(world.serials)}"
    caller, port = world.pick_caller(lambda it: it.may_write(key)), world.pick_port()
    expect, revision = Expect(caller.may_write(key)), model.keys.get(key, ("", 0))[1]
    condition = None if revision is None else world.random.choice((None, revision, revision + 1))
    if condition not in (None, revision):
        expect.invalid = f"the key has revision {revision}"

    def send() -> Reply:
        if port is Port.CLI:
            return world.cli(caller, "key", "put", key, value, *([] if condition is None else [f"--if={condition}"]))
        query = "" if condition is None else f"?if={condition}"
        return world.http(caller, f"PUT /v1/keys/{key}{query}", value.encode())

    if reply := world.write(send, lambda: value_of(world, key) == value, expect):
        if reply.is_done:
            require(reply.json()["revision"] > model.revision, Rule.SAME, f"the revision was {model.revision} already")
            model.revision = reply.json()["revision"]
        model.keys[key] = value, model.revision if reply.is_done else None


@request(0.7)
def delete_key(world: World) -> None:
    if (key := world.random.choice(KEYS)) not in world.model.keys:
        return
    caller = world.pick_caller(lambda it: it.may_write(key))
    if world.write(
        lambda: world.http(caller, f"DELETE /v1/keys/{key}"),
        lambda: value_of(world, key) is None,
        Expect(caller.may_write(key)),
    ):
        del world.model.keys[key]


def check_keys(world: World, caller: Caller) -> None:
    rows = world.read(lambda: world.http(caller, "GET /v1/keys")).lines()
    expected = {key: value for key, (value, _) in world.model.keys.items() if caller.may_read(key)}
    listed = {row["key"]: row["value"] for row in rows if "key" in row}
    equal(listed, expected, Rule.SAME, f"the keys that {caller.name} sees")


@request(1)
def list_keys(world: World) -> None:
    check_keys(world, world.random.choice(CALLERS))


@audit
def keys_have_their_values(world: World) -> None:
    check_keys(world, ADMIN)
