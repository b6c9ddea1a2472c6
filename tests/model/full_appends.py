"""The tables of scheduled records, idempotency keys and append sessions at their limits, each in a new cluster."""

import contextlib
import json
from datetime import timedelta
from functools import partial
from typing import Any

import limits
from checks import describe
from limits import Send, accept, check_full, check_refused, fill, through_clients, usage
from model import ADMIN, Caller
from ports import Outcome
from rules import Rule, equal, require
from world import World

DAY = timedelta(days=1)
PARTITIONS = 1024
# One caller may open this many sessions without waiting.
SESSION_BURST = 1536


def new_callers(world: World, count: int) -> list[Caller]:
    callers = [Caller(f"writer{number}", "append") for number in range(count)]
    for caller in callers:
        world.issue_token(caller, ["--role=append"])
    return callers


def fill_scheduled(world: World) -> None:
    def schedule(stream: str, count: int) -> Send:
        return partial(world.http, ADMIN, f"POST /v1/log?format=json&stream={stream}&in=1d", b'{"text":"r"}\n' * count)

    for name in ("waiting", "beside"):
        accept(world, partial(world.http, ADMIN, f"PUT /v1/stream/{name}"))
    for count in (30_000, 1000, 30, 1):
        fill(world, (schedule("waiting", count) for _ in range(70)))
    check_full(world, "scheduled_records", 2_000_000)

    file = world.cluster.home / "records"
    file.write_text("record\n")
    lines = [{"stream": "beside", "text": "now"}, {"stream": "waiting", "text": "later", "in": "1d"}]
    ways = [
        *(schedule(stream, 1) for stream in ("waiting", "beside", "missing")),
        lambda: world.http(ADMIN, "POST /v1/transactions", "\n".join(map(json.dumps, lines)).encode()),
        lambda: world.cli(ADMIN, "append", "--stream=absent", "--in=1d", file),
        *through_clients(world, "append with a delay", lambda client: client.stream("waiting").append("r", delay=DAY)),
    ]
    check_refused(world, limits.SCHEDULED, ways)
    equal(describe(world, "beside")["next_offset"], 0, Rule.LIMIT, "the end of beside")

    accept(world, lambda: world.http(ADMIN, "POST /v1/log?stream=waiting", b"record"))
    accept(world, lambda: world.http(ADMIN, "DELETE /v1/stream/waiting"))
    accept(world, schedule("beside", 1))


def fill_idempotency_keys(world: World) -> None:
    """An append to a topic takes a key for each partition. All keys must be taken within their five minutes."""
    spread = b"".join(b'{"key":"%d","text":"r"}\n' % number for number in range(3 * PARTITIONS))

    def append(caller: Caller, target: str, body: bytes = b'{"text":"r"}', key: str | None = None) -> Send:
        headers = {"idempotency-key": key or str(next(world.serials))}
        return partial(world.http, caller, f"POST /v1/log?format=json&{target}", body, headers)

    def take_keys(caller: Caller) -> None:
        """Takes keys until the caller's share or the table has none left."""
        while True:
            before = usage(world)["idempotency_keys"].used
            reply = limits.settle(world, append(caller, "topic=wide", spread))
            if not reply.is_done:
                break
        # Some partitions may have stored their records.
        is_partial = usage(world)["idempotency_keys"].used > before
        require(reply.is_transient, Rule.LIMIT, f"the last request was {reply}")
        require(not is_partial or reply.outcome is Outcome.UNKNOWN, Rule.LIMIT, f"'{reply}' has stored records")

    def check_ways(caller: Caller, limit: str) -> None:
        def keyed(client: Any) -> None:
            client.stream("kept").append("r", idempotency_key=str(next(world.serials)))

        line = b'{"stream":"kept","text":"r"}'
        ways = [
            *(append(caller, target) for target in ("stream=kept", "stream=missing")),
            append(caller, "topic=wide", spread),
            lambda: world.http(caller, "POST /v1/transactions", line, {"idempotency-key": "transaction"}),
            *through_clients(world, "append with a key", keyed, caller),
        ]
        check_refused(world, limit, ways, "unavailable")
        equal(describe(world, "kept")["next_offset"], 1, Rule.LIMIT, "the end of kept")

    hog, *others, late = new_callers(world, 6)
    accept(world, lambda: world.http(ADMIN, "PUT /v1/stream/wide", headers={"stream-partitions": str(PARTITIONS)}))
    first = append(hog, "stream=kept", key="first")
    accept(world, first)

    take_keys(hog)
    equal(usage(world)["idempotency_keys"].used, 131_072 // 4 * 3, Rule.LIMIT, "the keys at which shares apply")
    check_ways(hog, limits.KEY_SHARE)

    for caller in others:
        take_keys(caller)
    check_full(world, "idempotency_keys", 131_072)
    check_ways(late, limits.IDEMPOTENCY_KEYS)

    # Neither a retry nor a session needs a key.
    equal(accept(world, first).json()["first"], 0, Rule.ONCE, "the offset of a repeated append")
    for send in through_clients(world, "append", lambda client: client.stream("kept").append("r"), late):
        accept(world, send)


def fill_append_sessions(world: World) -> None:
    """This table evicts. The caller with the most sessions loses its oldest, and is told so."""

    def open_session(caller: Caller) -> str:
        return str(accept(world, lambda: world.http(caller, "POST /v1/append-sessions")).json()["session"])

    def append(caller: Caller, stream: str, session: str) -> Send:
        return partial(world.http, caller, f"POST /v1/log?stream={stream}&session={session}&sequence=1", b"record")

    modest, hog, *others = new_callers(world, 7)
    once = append(modest, "kept", open_session(modest))
    accept(world, once)
    evicted = open_session(hog)

    with contextlib.ExitStack() as stack:
        clients = {kind: stack.enter_context(world.languages.client(kind, hog)) for kind in world.languages.kinds}
        for kind, client in clients.items():
            client.stream(kind).append("first")

        for caller, count in [(hog, SESSION_BURST), *((caller, 1350) for caller in others)]:
            for _ in range(count):
                open_session(caller)
        check_full(world, "append_sessions", 8192)

        for kind, client in clients.items():
            equal(client.stream(kind).append("second").first, 1, Rule.ONCE, f"the offset after {kind} lost its session")

    equal(accept(world, once).json()["first"], 0, Rule.ONCE, "the offset of a repeated append")
    for stream in ("kept", "missing"):
        reply = limits.settle(world, append(hog, stream, evicted))
        equal((reply.outcome, reply.code), (Outcome.REFUSED, "session_expired"), Rule.LIMIT, "an evicted session")
    equal(describe(world, "kept")["next_offset"], 1, Rule.LIMIT, "the end of kept")
    equal(describe(world, "missing"), None, Rule.LIMIT, "the stream of a refused append")
