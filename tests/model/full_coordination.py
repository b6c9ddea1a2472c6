"""The tables of cursors, groups, locks, tokens and named snapshots at their limits. Each episode has a new cluster."""

import json
from datetime import timedelta
from functools import partial
from typing import Any

import limits
from checks import describe
from limits import Send, accept, check_full, check_refused, fill, through_clients
from model import ADMIN
from ports import Reply
from rules import Rule, equal
from world import World

HOUR = timedelta(hours=1)
# Kafka's error codes, as `Reply` has them.
INVALID_COMMIT_OFFSET_SIZE, MEMBER_ID_REQUIRED, GROUP_MAX_SIZE_REACHED = "kafka-28", "kafka-79", "kafka-81"


def fill_log_cursors(world: World) -> None:
    def cursor(*words: object) -> Send:
        return partial(world.cli, ADMIN, "cursor", *words)

    accept(world, lambda: world.http(ADMIN, "POST /v1/log", b"record"))
    fill(world, (cursor("advance", f"c{number}", 0) for number in range(1025)))
    check_full(world, "log_cursors", 1024)
    check_refused(world, limits.LOG_CURSORS, [cursor("advance", "late", 0), cursor("set", "late", 0)])

    accept(world, cursor("advance", "c0", 1))
    accept(world, cursor("drop", "c1"))
    accept(world, cursor("advance", "late", 0))


def fill_stream_cursors(world: World) -> None:
    """Kafka's groups share this table, and fill it fastest with the texts of their offsets."""

    def commit(group: str, partitions: int, text: str, offset: int = 0) -> Send:
        offsets = [{"index": index, "offset": offset, "text": text} for index in range(partitions)]
        topics = [{"name": "wide", "partitions": offsets}]
        return partial(world.kafka, ADMIN, "OffsetCommit", None, group=group, topics=topics)

    def advance(name: str, offset: int = 0) -> Send:
        return partial(world.http, ADMIN, f"PUT /v1/cursors/{name}?stream=jobs", b"%d" % offset)

    accept(world, lambda: world.http(ADMIN, "PUT /v1/stream/wide", headers={"stream-partitions": "256"}))
    for name in ("wide", "jobs"):
        accept(world, partial(world.http, ADMIN, f"POST /v1/log?stream={name}", b"record"))
    accept(world, advance("known"))
    accept(world, commit("known", 1, ""))

    for partitions in (256, 16, 1):
        fill(world, (commit(f"g{next(world.serials)}", partitions, "t" * 4096) for _ in range(40)))
    fill(world, (advance(f"c{number}") for number in range(40)))
    check_full(world, "stream_cursor_bytes", 32 << 20, need=128)

    lines = [{"stream": "jobs", "text": "record"}, {"cursor": "late", "stream": "jobs", "offset": 1}]
    ways = [
        advance("late"),
        lambda: world.http(ADMIN, "POST /v1/cursors/late?topic=wide"),
        lambda: world.http(ADMIN, "POST /v1/work/late?stream=jobs"),
        lambda: world.http(ADMIN, "POST /v1/transactions", "\n".join(map(json.dumps, lines)).encode()),
        lambda: world.cli(ADMIN, "cursor", "set", "late", 0, "--stream=jobs"),
        *through_clients(
            world, "read with a cursor", lambda client: list(client.stream("jobs").read(cursor="late", commit="next"))
        ),
        *through_clients(world, "work", lambda client: list(client.stream("jobs").work("late", wait=timedelta(0)))),
    ]
    check_refused(world, limits.STREAM_CURSORS, ways)
    check_refused(world, limits.STREAM_CURSORS, [commit("late", 1, "")], INVALID_COMMIT_OFFSET_SIZE)
    equal(describe(world, "jobs")["next_offset"], 1, Rule.LIMIT, "the end of jobs")

    accept(world, advance("known", 1))
    accept(world, commit("known", 1, "", offset=1))
    accept(world, lambda: world.http(ADMIN, "DELETE /v1/cursors/known?stream=jobs"))
    accept(world, advance("late"))


def fill_groups(world: World) -> None:
    """The members of groups, which the leader keeps in memory."""

    def join(group: str, version: int, size: int = 0, member: str = "") -> Reply:
        terms = {"session_timeout": 1_800_000, "protocols": [{"name": "any", "data": bytes(size)}]}
        return limits.settle(
            world, lambda: world.kafka(ADMIN, "JoinGroup", version, group=group, member=member, **terms)
        )

    def members(group: str) -> list[Any]:
        return list(world.read(lambda: world.kafka(ADMIN, "DescribeGroups", groups=[group])).fields["members"])

    # From version 4 on, a newcomer first gets an id, which takes its place in the group.
    replies = [join("crowd", 4) for _ in range(1025)]
    codes = [MEMBER_ID_REQUIRED] * 1024 + [GROUP_MAX_SIZE_REACHED]
    equal([reply.code for reply in replies], codes, Rule.LIMIT, "the answers to newcomers")
    equal(join("crowd", 3).code, GROUP_MAX_SIZE_REACHED, Rule.LIMIT, "the answer to an older client")
    equal(members("crowd"), [], Rule.LIMIT, "the refused members")

    # One group has 16 MiB, and one caller three quarters of 64 MiB.
    sizes = {"large": 17 << 20, "first": 15 << 20, "second": 15 << 20, "third": 15 << 20, "fourth": 15 << 20}
    refused = {group: reply.code for group, size in sizes.items() if not (reply := join(group, 3, size)).is_done}
    equal(refused, dict.fromkeys(["large", "fourth"], GROUP_MAX_SIZE_REACHED), Rule.LIMIT, "the refused groups")
    equal(members("large") + members("fourth"), [], Rule.LIMIT, "the refused members")
    equal(join("small", 3).code, "", Rule.ACCEPTED, "the error of a small group")


def fill_locks(world: World) -> None:
    def post(path: str) -> Send:
        return partial(world.http, ADMIN, f"POST /v1/{path}")

    def end(session: int) -> None:
        accept(world, lambda: world.http(ADMIN, f"DELETE /v1/sessions/{session}"))

    def lock(client: Any) -> None:
        with client.lock(name, ttl=HOUR):
            pass

    sessions = [accept(world, post("sessions?ttl=1h")).json()["session"] for _ in range(2)]
    holder = accept(world, post("locks/held?ttl=1h")).json()["session"]
    fill(world, (post(f"elections/{number:0512}?ttl=1h&value={'v' * 1024}") for number in range(6000)))
    fill(world, (post("sessions?ttl=1h") for _ in range(40)))
    check_full(world, "lock_bytes", 8 << 20, need=64 + len(ADMIN.name))

    name = "late".ljust(512, "x")
    ways = [
        post(f"locks/{name}?ttl=1h"),
        post(f"elections/{name}?ttl=1h&value=v"),
        lambda: world.cli(ADMIN, "lock", name, "--ttl=1h", "--", "true"),
        *through_clients(world, "lock", lock),
    ]
    check_refused(
        world, limits.LOCK_BYTES, [post("sessions?ttl=1h"), post(f"locks/{name}?session={sessions[1]}"), *ways]
    )

    # Now the session of each way fits, but not its claim.
    for session in sessions:
        end(session)
    check_refused(world, limits.LOCK_BYTES, ways)

    accept(world, lambda: world.http(ADMIN, f"PUT /v1/sessions/{holder}"))
    end(holder)
    accept(world, post("locks/late?ttl=1h"))


def fill_tokens(world: World) -> None:
    def issue(name: str) -> Send:
        return partial(world.cli, ADMIN, "certs", "token", name, "--role=read")

    fill(world, (issue(f"t{number}") for number in range(513)))
    check_full(world, "tokens", 512)
    check_refused(world, limits.TOKENS, [issue("late")])

    accept(world, lambda: world.cli(ADMIN, "certs", "token", "revoke", "t0"))
    accept(world, issue("late"))


def fill_snapshots(world: World) -> None:
    state = world.cluster.home / "state"
    state.write_text("state")

    def put(name: str, offset: int = 0) -> Send:
        return partial(world.cli, ADMIN, "snapshot", "put", name, state, f"--offset={offset}")

    accept(world, lambda: world.http(ADMIN, "POST /v1/log", b"record"))
    fill(world, (put(f"s{number}") for number in range(65)))
    check_full(world, "snapshots", 64)
    check_refused(world, limits.SNAPSHOTS, [put("late")])

    accept(world, put("s0", 1))
    accept(world, lambda: world.cli(ADMIN, "snapshot", "drop", "s1"))
    accept(world, put("late"))
