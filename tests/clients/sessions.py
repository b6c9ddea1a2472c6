"""Scenarios of sessions, cursors and topics in transactions."""

import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from nodes import IS_LONG, wait_for
from remote import ClientError
from scenarios import NO_WAIT, SECOND, Case, raises, texts

HOUR = 3600 * SECOND
SCENARIOS: list[Callable[[Case], None]] = []
scenario = SCENARIOS.append


@scenario
def every_wait_leaves_a_silent_node(case: Case) -> None:
    direct = case.client()
    direct.stream(case.name).create()
    revision = direct.keys(case.name).revision
    proxies = [case.proxied()[0] for _ in range(4)]
    reader, watcher, worker, waiter = (case.client(proxy.url, *case.cluster.urls) for proxy in proxies)
    waits: list[Callable[[], object]] = [
        lambda: next(reader.stream(case.name).read(follow=True)),
        lambda: next(watcher.watch(case.name, revision)),
        lambda: next(worker.stream(case.name).work("w", lease=HOUR)),
        lambda: waiter.lock(case.name, ttl=HOUR).__enter__(),
    ]

    with ThreadPoolExecutor(len(waits)) as pool:
        with direct.lock(case.name, ttl=HOUR):
            results = [pool.submit(wait) for wait in waits]
            wait_for("the requests", lambda: all(proxy.requests for proxy in proxies))
            # The check holds for a silence at any moment, but is meant for one during the waits.
            time.sleep(1)
            for proxy in proxies:
                proxy.is_silent = True
            began = time.monotonic()
        direct.transact(case.graven.Transaction().append(case.name, "a").put(case.name, "a"))
        for result in results:
            result.result()
    assert not IS_LONG or time.monotonic() - began < 10


@scenario
def an_expired_session_is_replaced_unless_an_attempt_may_be_stored(case: Case) -> None:
    proxy, client = case.proxied()
    stream = client.stream(case.name)

    def expire() -> None:
        session = re.findall(rb"session=\w+-\w+&", b"".join(proxy.requests))[-1]
        proxy.rewrite = lambda request: request.replace(session, b"session=1-1&")

    stream.append("a")
    expire()
    assert stream.append("b").first == 1

    proxy.lose_answer = expire
    with raises("session_expired", "unknown"):
        stream.append("c")
    assert stream.append("d").first == 3
    assert b"idempotency-key" not in b"".join(proxy.requests)


@scenario
def a_write_after_an_unknown_outcome_is_not_taken_for_its_retry(case: Case) -> None:
    proxy, client = case.proxied()
    stream = client.stream(case.name)

    def refuse_retries() -> None:
        proxy.rewrite = lambda request: request.replace(b"format=json", b"format=none")

    proxy.lose_answer = refuse_retries
    with raises("usage", "unknown"):
        stream.append("a")
    proxy.rewrite = lambda request: request
    stream.append("b")
    assert texts(stream.read()) == ["a", "b"]


@scenario
def a_lock_is_not_held_by_its_callers_lost_attempt(case: Case) -> None:
    proxy, client = case.proxied()
    proxy.lose_answer = lambda: None
    with client.lock(case.name, ttl=HOUR, wait=NO_WAIT):
        assert proxy.faults == 1


@scenario
def a_waiter_keeps_its_place_when_its_connection_breaks(case: Case) -> None:
    order = []
    proxies = [case.proxied()[0] for _ in range(2)]

    def wait(number: int) -> None:
        with case.client(proxies[number].url).lock(case.name, ttl=HOUR):
            order.append(number)

    def waiting() -> int:
        return int(case.cluster.get(f"/v1/locks/{case.name}")["waiting"])

    with ThreadPoolExecutor(2) as pool, case.client().lock(case.name, ttl=HOUR):
        proxies[0].lose_answer = lambda: None
        pool.submit(wait, 0)
        wait_for("the first waiter", lambda: waiting() == 1)
        pool.submit(wait, 1)
        wait_for("the second waiter, and the fault", lambda: waiting() == 2 and proxies[0].faults)
    assert order == [0, 1]


@scenario
def a_callers_key_stores_a_write_once_across_clients(case: Case) -> None:
    for client in (case.client(), case.client()):
        assert client.stream(case.name).append("a", idempotency_key=case.name).first == 0
        client.transact(case.graven.Transaction().append(case.name, "b"), idempotency_key=case.name)
    with raises("conflict"):
        client.stream(case.name).append("other", idempotency_key=case.name)
    with raises("usage"):
        client.stream(case.name).append("other", idempotency_key="two\nlines")
    assert texts(client.stream(case.name).read()) == ["a", "b"]


@scenario
def a_transaction_appends_tombstones_and_scheduled_records_to_a_topic(case: Case) -> None:
    client = case.client()
    topic = case.topic(client)
    tombstone = {"$record": {"data": None, "key": "c"}}
    [partition] = map(int, topic.append(tombstone).partitions)
    assert partition != 0

    transaction = case.graven.Transaction().append(topic, ["x", "y"], key="c", delay=SECOND / 10)
    client.transact(transaction.append(topic, tombstone).append(client.topic(case.name, partition), "own"))
    records = client.topic(case.name, partition).read(follow=True)
    assert next(records).is_null and next(records).is_null
    assert texts(records, 3) == ["own", "x", "y"]


@scenario
def a_record_that_was_read_is_appended_unchanged_or_refused(case: Case) -> None:
    dice = case.dice()

    def field() -> bytes | None:
        return dice.choice([None, b"", "\ufeffä".encode(), dice.randbytes(4)])

    def new_record() -> dict[str, object]:
        headers = [[dice.randbytes(2), field()] for _ in range(dice.randrange(3))]
        return {"$record": {"data": field(), "key": field(), "headers": headers}}

    def contents(records: Any) -> list[object]:
        return [(record.data, record.is_null, record.raw_key, record.raw_headers) for record in records]

    client = case.client()
    client.stream(case.name).append([new_record() for _ in range(20)])
    originals = list(client.stream(case.name).read())
    copy = client.stream(f"{case.name}-copy")
    copy.create()

    ways: list[Callable[[Any], object]] = [
        copy.append,
        lambda record: copy.append([record]),
        lambda record: client.transact(case.graven.Transaction().append(copy, record)),
    ]
    accepted = []
    for record in originals:
        try:
            dice.choice(ways)(record)
            accepted.append(record)
        except ClientError as error:
            assert error.code == "TypeError", error

    assert contents(copy.read()) == contents(accepted)


@scenario
def a_read_resumes_at_its_cursor(case: Case) -> None:
    client = case.client()
    topic = case.topic(client)
    topic.append("old")
    for cursor, source in enumerate([topic, client.topic(case.name, 2)]):
        assert texts(source.read(cursor=str(cursor), commit="next", start="end")) == []
        for text in "abc":
            source.append(text, key=text)

        records = source.read(cursor=str(cursor), commit="next", follow=True)
        assert texts(records, 2) == ["a", "b"]
        records.leave_loop()
        assert texts(source.read(cursor=str(cursor), commit="next", start="end")) == ["b", "c"]
        assert texts(source.read(cursor=str(cursor), commit="next")) == []


@scenario
def a_read_skips_trimmed_records_only_if_asked_to(case: Case) -> None:
    client = case.client()
    topic = case.topic(client)
    assert texts(topic.read(cursor="c", commit="next")) == []
    client.topic(case.name, 1).append(["a", "b"])
    client.topic(case.name, 2).append(["c", "d"])
    position = next(topic.read()).position
    case.cluster.run("stream", "trim", f"{case.name}/1", "--before=2")
    case.cluster.run("stream", "trim", f"{case.name}/2", "--before=1")

    starts: list[tuple[Any, dict[str, object]]] = [
        (topic, {"after": position}),
        (client.topic(case.name, 2), {"start": 0}),
        (topic, {"cursor": "c", "commit": "next"}),
    ]
    for (source, start), count in zip(starts, (2, 1, 2), strict=True):
        with raises("trimmed"):
            next(source.read(**start))

        gaps, report = case.gaps()
        assert texts(source.read(**start, skip_trimmed=report)) == ["d"]
        assert gaps.codes == ["trimmed"] * count

    assert texts(topic.read(after=position, follow=True, skip_trimmed=True), 1) == ["d"]
    assert texts(topic.read(cursor="c", commit="next")) == [], "the cursor has passed the trimmed records too"


@scenario
def a_cursor_reaches_a_partition_that_is_added_during_the_read(case: Case) -> None:
    client = case.client()
    topic = case.topic(client)
    topic.append("a")
    records = topic.read(cursor="c", commit="next", follow=True)
    assert next(records).text == "a"

    case.cluster.run("stream", "set", case.name, "--partitions=4")
    client.topic(case.name, 3).append(["b", "c"])
    assert texts(records, 2) == ["b", "c"]
    records.leave_loop()
    assert texts(topic.read(cursor="c", commit="next")) == ["c"]


@scenario
def a_cursor_is_stored_after_an_outage_without_further_records(case: Case) -> None:
    direct = case.client().stream(case.name)
    direct.append(["a", "b"])
    proxy = case.proxied()[0]
    timeout = 3 * SECOND
    records = case.client(proxy.url, timeout=timeout).stream(case.name).read(cursor="c", commit="next", follow=True)
    next(records)

    proxy.is_down = True
    next(records)
    wait_for("a failed commit", lambda: proxy.faults)
    time.sleep(timeout.total_seconds())
    proxy.is_down = False

    wait_for("another commit", lambda: any(request.startswith(b"PUT") for request in proxy.requests))
    records.leave_loop()
    assert texts(direct.read(cursor="c", commit="next")) == ["b"]


@scenario
def a_read_after_a_position_survives_reconnections(case: Case) -> None:
    proxy, client = case.proxied()
    topic = case.topic(client)
    partition = client.topic(case.name, 1)
    expected = [letter * 1000 for letter in "abc"]
    client.log().append("makes the offsets of the log and the partition differ")
    partition.append(["first", *expected])

    proxy.cut_after = 2500
    for source in (topic, client.prefix(case.name), partition):
        position = next(source.read()).position
        assert texts(source.read(after=position)) == expected
        assert texts(source.read(after=position, follow=True), 3) == expected


@scenario
def a_batch_is_released_and_acknowledged_as_a_whole(case: Case) -> None:
    stream = case.client().stream(case.name)
    stream.append(list("abc"))
    tasks = stream.work("w", batch=2, ordered=True, lease=HOUR)
    next(tasks)
    tasks.leave_loop()

    tasks = stream.work("w", batch=2, ordered=True, lease=HOUR)
    for expected in (["a", "b"], ["c"]):
        with next(tasks) as task:
            assert (texts(task.records), task.attempt) == (expected, 1)


@scenario
def a_reader_does_not_continue_in_a_new_topic(case: Case) -> None:
    proxy, client = case.proxied()
    direct = case.topic(case.client())
    direct.append(["a" * 1000] * 3)
    proxy.cut_after = 2000
    records = client.topic(case.name).read(follow=True)
    next(records)

    case.cluster.run("stream", "drop", case.name)
    direct.append("b")
    with raises("conflict"):
        next(records)
