"""What a refusal at the limit of a shared table must say, and what it must leave alone."""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from model import ADMIN, Caller
from ports import Outcome, Reply
from rules import Rule, Violation, equal, patiently, require
from world import World

Send = Callable[[], Reply]

# The limits, as the refusals write them.
STREAM_BYTES, STREAMS, FORKS, PRODUCERS = "12 MiB", "100000 streams", "64 forks", "1024 producers"
KEY_BYTES = "32 MiB"
LOG_CURSORS = "1024 cursors"
STREAM_CURSORS = "cursors of all streams"
LOCK_BYTES = "8 MiB"
TOKENS = "512 tokens"
SNAPSHOTS = "64 names"
SCHEDULED = "2000000 scheduled records"
IDEMPOTENCY_KEYS = "limit of idempotency keys"
KEY_SHARE = "share of 8192 idempotency keys"
LIMITS = (
    *(STREAM_BYTES, STREAMS, FORKS, PRODUCERS, KEY_BYTES, LOG_CURSORS, STREAM_CURSORS, LOCK_BYTES, TOKENS, SNAPSHOTS),
    *(SCHEDULED, IDEMPOTENCY_KEYS, KEY_SHARE),
    # No episode reaches these two.
    *("16 uploads", "1 to 64 letters"),
)
# A client retries a temporary refusal for this long.
CLIENT_TIMEOUT = timedelta(seconds=3)


class Usage(NamedTuple):
    used: int
    limit: int


@dataclass
class Violations:
    found: list[Violation] = field(default_factory=list)


def usage(world: World) -> dict[str, Usage]:
    """The leader's figures for each shared table."""
    text = world.read(lambda: world.http(ADMIN, "GET /metrics", node=world.ports.leader())).body.decode()
    figures = re.findall(r'(?m)^graven_table_(\w+)\{table="(\w+)"\} (\S+)', text)
    values = {(kind, table): int(float(value)) for kind, table, value in figures}
    return {table: Usage(values["used", table], values["limit", table]) for _, table in values}


def named_limits(reply: Reply) -> list[str]:
    return [limit for limit in LIMITS if re.search(rf"\b{limit}", reply.message)]


def check_names_limit(refusal: Reply | None, limit: str) -> None:
    if refusal:
        equal(named_limits(refusal), [limit], Rule.LIMIT, f"the limits in '{refusal}'")


def settle(world: World, send: Send) -> Reply:
    """Repeats a request until it is done, or refused for good or at a limit."""
    for _ in patiently(Rule.LIVE, "a final answer to the last request"):
        world.cluster.require_running()
        reply = send()
        if not reply.is_transient or named_limits(reply):
            break
    return reply


def accept(world: World, send: Send) -> Reply:
    reply = settle(world, send)
    require(reply.is_done, Rule.ACCEPTED, f"the last request was {reply}")
    return reply


def fill(world: World, requests: Iterable[Send]) -> Reply:
    """Makes requests until one fails, and returns its reply."""
    failure = next((reply for send in requests if not (reply := settle(world, send)).is_done), None)
    require(failure, Rule.LIMIT, "no limit has refused a request")
    assert failure
    return failure


def check_full(world: World, table: str, limit: int, need: int = 1) -> None:
    """Checks that the table has the documented limit, and less room than a request needs."""
    found = usage(world)[table]
    equal(found.limit, limit, Rule.LIMIT, f"the limit of {table}")
    require(0 <= limit - found.used < need, Rule.LIMIT, f"{table} refuses {need} more at {found}")


def check_refused(world: World, limit: str, ways: Iterable[Send], code: str = "conflict") -> None:
    """Checks that each request is refused at `limit`, and takes room in no table. Kafka's codes have no message."""
    for send in ways:
        try:
            check_way(world, limit, send, code)
        except Violation as violation:
            # The other ways are tried too, because filling the table again takes long.
            world.log(f"== violated: {violation}")
            world.state(Violations).found.append(violation)


def check_way(world: World, limit: str, send: Send, code: str) -> None:
    before = usage(world)
    reply = settle(world, send)
    request = world.history[-1].partition(": ")[2].partition(" -> ")[0][:100]
    equal((reply.outcome, reply.code), (Outcome.REFUSED, code), Rule.LIMIT, f"the answer to '{request}', {reply}")
    if not reply.fields:
        check_names_limit(reply, limit)

    # A client may release what it has taken only after its answer. Its append session needs no release.
    for _ in patiently(Rule.LIMIT, f"the tables to be as before the refusal of '{request}'"):
        after = usage(world)
        grown = [table for table in before.keys() - {"append_sessions"} if after[table].used > before[table].used]
        if not grown:
            break
        world.log(f"these tables have grown: {grown}")


def raise_violations(world: World) -> None:
    if found := world.state(Violations).found:
        raise Violation(found[0].rule, "\n    ".join(map(str, found)))


def through_clients(world: World, what: str, action: Callable[[Any], object], caller: Caller = ADMIN) -> Iterator[Send]:
    """The same call in each of the clients for Python and JavaScript."""

    def call(kind: str) -> None:
        with world.languages.client(kind, caller, timeout=CLIENT_TIMEOUT) as client:
            action(client)

    for kind in world.languages.kinds:
        yield partial(world.languages.call, kind, what, partial(call, kind))
