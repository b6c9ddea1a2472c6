"""What every client must do. The scenarios run beside each other on one cluster."""

import contextlib
import itertools
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from nodes import PATIENCE_S, SEED, Cluster, Proxy, wait_for
from remote import ClientError

SECOND = timedelta(seconds=1)
PATIENCE = PATIENCE_S * SECOND
NO_WAIT = 0 * SECOND


@dataclass
class Case:
    """One scenario with one client. `name` is unique, and is the prefix of all names that it uses."""

    graven: Any
    cluster: Cluster
    name: str

    def client(self, *urls: str, timeout: timedelta = PATIENCE) -> Any:
        return self.graven.Client(urls or self.cluster.urls, timeout=timeout)

    def proxied(self) -> tuple[Proxy, Any]:
        proxy = Proxy(self.cluster.ports["n1"])
        return proxy, self.client(proxy.url)

    def dice(self) -> random.Random:
        """Random numbers that `GRAVEN_SEED` repeats."""
        return random.Random(f"{SEED}-{self.name}")

    def gaps(self) -> tuple[Any, dict[str, Any]]:
        """An object whose `codes` are those of the gaps that reads have skipped, and their `skip_trimmed`."""
        errors = self.graven.submit("$collector").result(PATIENCE_S)
        return errors, {"$collect": errors}

    def topic(self, client: Any) -> Any:
        self.cluster.run("stream", "create", self.name, "--partitions=3")
        return client.topic(self.name)


SCENARIOS: list[Callable[[Case], None]] = []
scenario = SCENARIOS.append


@contextlib.contextmanager
def raises(code: str | tuple[str, ...], outcome: object = "refused", **details: object) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        for found, wanted in ((error.code, code), (error.outcome, outcome)):
            assert found in (wanted if isinstance(wanted, tuple) else [wanted]), error
        assert details.items() <= error.details.items(), error.details
    else:
        raise AssertionError(f"no error {code}")


def texts(records: Any, count: int | None = None) -> list[str]:
    return [record.text for record in itertools.islice(records, count)]


@scenario
def records_keep_their_bytes_keys_and_headers(case: Case) -> None:
    client = case.client()
    stream = client.stream(f"{case.name}/a b+c&d%ä")
    payloads = [b"", b"\xff\x00\n", "\ufeffa\r\n\n\u2028data: ä".encode(), bytes(range(256)) * 200]
    ack = stream.append(payloads, key="alice", headers={"trace": "1", "flag": None})
    assert (ack.first, ack.last) == (0, 3)
    stream.append([{"$record": {"data": "own", "key": b"\xff", "headers": [["a", b"\xfe"], ["a", ""]]}}], key="other")
    stream.append("bare")
    stream.append("empty key", key="")
    for follow in (False, True):
        *shared, own, bare, empty = itertools.islice(stream.read(start="start", follow=follow), 7)
        assert [(it.offset, it.data) for it in shared] == list(enumerate(payloads))
        assert (shared[2].text, shared[2].key) == (payloads[2].decode(), "alice")
        assert shared[0].headers == [["trace", "1"], ["flag", None]]
        assert (own.raw_key, own.raw_headers) == (b"\xff", [[b"a", b"\xfe"], [b"a", b""]])
        assert (bare.key, bare.headers, empty.key) == (None, [], "")
    assert texts(stream.read(start=-1)) == texts(stream.read(after=bare.id)) == ["empty key"]
    assert texts(stream.read(start=datetime.now(UTC) + PATIENCE)) == []
    assert next(client.prefix(f"{case.name}/").read()).stream == f"{case.name}/a b+c&d%ä"
    assert next(client.log().read(start=client.log().append(case.name).first)).text == case.name


@scenario
def errors_have_code_outcome_and_details(case: Case) -> None:
    stream = case.client().stream(case.name)
    for follow in (False, True):
        with raises("not_found"):
            next(stream.read(follow=follow))
    stream.append(["a", "b"])
    with raises("conflict", next_offset=2):
        stream.append("c", expect=0)
    with raises("usage"):
        stream.append([])
    with raises("TypeError", None):
        stream.append("c", expected=0)
    for wrong in ([7], {"not": "encoded"}):
        with raises("TypeError", None):
            stream.append(wrong)
    with raises("TypeError", None):
        case.client().stream(None)
    with raises("usage"):
        case.graven.Client(case.cluster.urls, token="two\nlines")
    with raises("usage"):
        case.client("localhost:5472")
    case.cluster.run("stream", "trim", case.name, "--before=1")
    with raises("trimmed", first_offset=1):
        next(stream.read(start=0))


@scenario
def a_topic_keeps_keys_together_and_the_follower_of_a_closed_partition_ends(case: Case) -> None:
    client = case.client()
    topic = case.topic(client)
    ack = topic.append([{"$record": {"data": str(number), "key": f"k{number % 4}"}} for number in range(8)])
    assert ack.first is None and sum(it["last"] + 1 for it in ack.partitions.values()) == 8
    assert len({(record.key, record.partition) for record in topic.read()}) == 4
    last = client.topic(case.name, 2).append("last").last
    assert texts(client.topic(case.name, 2).read(start=last)) == ["last"]
    case.cluster.run("stream", "close", case.name)
    assert texts(client.topic(case.name, 2).read(start=last, follow=True)) == ["last"]


@scenario
def a_write_whose_answer_is_lost_is_stored_once(case: Case) -> None:
    proxy, client = case.proxied()
    stream = client.stream(case.name)
    stream.create()
    proxy.lose_answer = lambda: None
    assert stream.append(["a", "b"], expect=0).last == 1
    proxy.lose_answer = lambda: None
    both = case.graven.Transaction().append(case.name, "c", key="k").put(case.name, "v", if_revision=0)
    assert client.transact(both).streams == {case.name: {"first": 2, "last": 2}}
    with case.client().lock(case.name) as held:
        proxy.lose_answer = lambda: None
        assert stream.append("d", lock=held).first == 3
    proxy.lose_answer = lambda: None
    task = next(tasks := stream.work("w", lease=3600 * SECOND))
    assert (task.offset, task.attempt) == (0, 1)
    proxy.lose_answer = lambda: None
    task.ack(case.graven.Transaction().append(case.name, "e"))
    tasks.leave_loop()
    assert (texts(stream.read()), proxy.faults) == (list("abcde"), 5)


@scenario
def a_refusal_after_a_lost_answer_is_unknown_unless_it_is_final(case: Case) -> None:
    proxy, client = case.proxied()
    stream = client.stream(case.name)
    stream.append("a")
    proxy.lose_answer = lambda: case.cluster.run("stream", "drop", case.name)
    with raises("not_found", "unknown"):
        next(stream.work("w"))
    stream.append("a")
    old = client.put(case.name, "1").revision
    client.put(case.name, "2")

    def detour() -> Any:
        """A client that has a session, and loses its next request."""
        own, client = case.proxied()
        client.put(f"{case.name}/session", "")

        def lose(_: bytes) -> bytes:
            own.rewrite = lambda request: request
            raise ConnectionError

        own.rewrite = lose
        return client

    with raises("conflict", "refused"):
        detour().put(case.name, "3", if_revision=old)
    with raises("conflict", "refused"):
        detour().stream(case.name).append("b", expect=0)
    # A delayed attempt would succeed once the key is deleted.
    with raises("conflict", "unknown"):
        detour().put(case.name, "3", if_revision=0)
    proxy.is_down = True
    with raises(("unavailable", "timeout"), "unknown"):
        case.client(proxy.url, timeout=2 * SECOND).stream(case.name).append("b", idempotency_key="b")
    with raises(("unavailable", "timeout"), "refused"):
        case.client(proxy.url, timeout=SECOND / 2).get(case.name)


@scenario
def a_node_that_hangs_is_left(case: Case) -> None:
    proxy, _ = case.proxied()
    proxy.is_silent = True
    stream = case.client(proxy.url, *case.cluster.urls).stream(case.name)
    assert (stream.append("a").first, texts(stream.read())) == (0, ["a"])


@scenario
def reads_and_watches_resume_where_they_were_cut(case: Case) -> None:
    proxy, client = case.proxied()
    topic, expected = case.topic(client), [f"{number}ä" * 100 for number in range(12)]
    for partition in range(3):
        client.topic(case.name, partition).append(expected[4 * partition : 4 * partition + 4])
    revision, changes = client.keys(case.name).revision, case.graven.Transaction()
    for text in expected:
        changes.put(f"{case.name}/{text[:2]}", text)
    client.transact(changes)
    proxy.cut_after = 1700
    assert texts(topic.read()) == texts(topic.read(follow=True), 12) == expected
    assert texts(client.topic(case.name, 0).read()) == expected[:4]
    assert texts(client.topic(case.name, 0).read(start=-4, follow=True), 4) == expected[:4]
    assert texts(client.watch(case.name, revision), 12) == expected
    assert proxy.faults >= 10


@scenario
def a_reader_does_not_continue_in_a_new_stream_or_after_a_trim(case: Case) -> None:
    proxy, client = case.proxied()
    direct = case.client().stream(case.name)
    direct.append(["a" * 1000] * 3)
    proxy.cut_after = 2000
    trimmed, dropped = (client.stream(case.name).read(follow=follow) for follow in (False, True))
    assert next(trimmed).offset == next(dropped).offset == 0
    case.cluster.run("stream", "trim", case.name, "--before=2")
    with raises("trimmed"):
        next(trimmed)
    case.cluster.run("stream", "drop", case.name)
    direct.append(["b"] * 3)
    with raises("conflict"):
        next(dropped)


@scenario
def a_block_acknowledges_or_fails_its_task(case: Case) -> None:
    client = case.client()
    tasks = case.topic(client).work("w", attempts=2, retry=SECOND / 100)
    partition = client.topic(case.name, 2)
    partition.append("bad")
    next(tasks).release()
    for attempt in (1, 2):
        with contextlib.suppress(LookupError), next(tasks) as task:
            assert (task.text, task.partition, task.attempt) == ("bad", 2, attempt)
            raise LookupError("no customer")
    partition.append(["good", "with a result"])
    with next(tasks):
        pass
    with next(tasks) as task:
        task.ack(case.graven.Transaction().put(case.name, task.data))
    wait_for("the dead letter", lambda: case.cluster.json("cursor", "info", "w", "--topic", case.name)["lag"] == 0)
    assert "no customer" in case.cluster.run("read", "--stream", f"{case.name}/2/failed", "--format=json")
    assert client.get(case.name).text == "with a result"
    assert texts(case.client().topic(case.name).work("w", wait=SECOND / 10)) == []


@scenario
def a_lease_is_extended_until_its_worker_is_cut_off(case: Case) -> None:
    proxy, client = case.proxied()
    client.stream(case.name).append("a")
    tasks = client.stream(case.name).work("w", lease=SECOND, retry=SECOND / 100)

    def lease_end() -> int:
        return int(case.cluster.json("cursor", "info", "w", "--stream", case.name)["unfinished"][0]["until"])

    # The outcome is unknown if the acknowledgement met a connection that the proxy had closed.
    with raises("conflict", ("refused", "unknown")), next(tasks) as task:
        tasks.leave_loop()
        first_end = lease_end()
        time.sleep(1)
        wait_for("two extensions", lambda: lease_end() > first_end + 500)
        proxy.is_down = True
        other = next(case.client().stream(case.name).work("w"))
        proxy.is_down = False
        wait_for("the loss", lambda: task.lost)
    other.ack()


@scenario
def a_lock_excludes_others_and_fences_its_old_holder(case: Case) -> None:
    proxy, client = case.proxied()
    name, stream = f"{case.name}/a b", case.client().stream(case.name)
    with client.lock(name, ttl=3600 * SECOND) as first, raises("conflict"), client.lock(name, wait=SECOND / 10):
        pass
    with client.lock(name, ttl=3600 * SECOND, wait=NO_WAIT) as second:
        assert second.fence > first.fence and first.lost and not second.lost
    # On a busy machine a session may expire although it is renewed, so it gets several chances.
    for ttl in (1, 3, 9, 27):
        with contextlib.suppress(ClientError), client.lock(name, ttl=ttl * SECOND):
            time.sleep(1.5 * ttl)
            if is_renewed := f'"{name}"' in case.cluster.run("lock", "list", "--json"):
                break
    assert is_renewed
    with raises("session_expired", "unknown"), client.lock(name, ttl=ttl * SECOND) as held:
        proxy.is_down = True
        with case.client().lock(name, ttl=3600 * SECOND) as other:
            assert held.lost
            stream.append("new", lock=other)
            with raises("fenced"):
                stream.append("old", lock=held)
            with raises("fenced"):
                case.client().transact(case.graven.Transaction().held(held).append(case.name, "old"))


@scenario
def keys_and_transactions_obey_their_conditions(case: Case) -> None:
    client, key = case.client(), f"{case.name}/../a b?%"
    assert client.get(key) is None
    revision = client.put(key, b"\xff", if_revision=0).revision
    listing = client.keys(f"{case.name}/")
    assert [(it.key, it.value, it.revision) for it in [*listing.entries, client.get(key)]] == [
        (key, b"\xff", revision)
    ] * 2
    client.stream(case.name).append("a")
    with raises("conflict", line=2, revision=revision):
        client.transact(case.graven.Transaction().append(case.name, "b").expect_key(key, revision + 1))
    with raises("conflict"):
        client.delete(key, if_revision=revision + 1)
    all_four = case.graven.Transaction().expect(case.name, 1).append(case.name, ["c"], key="k", headers={"h": "v"})
    client.transact(all_four.advance(case.name, "c", 1, expect=0).delete(key, if_revision=revision))
    change = next(client.watch(f"{case.name}/", listing.revision))
    assert (change.key, change.deleted) == (key, True)
    assert [(it.text, it.key, it.headers) for it in client.stream(case.name).read(start=1)] == [
        ("c", "k", [["h", "v"]])
    ]
    assert case.cluster.run("cursor", "get", "c", "--stream", case.name) == "1\n"


@scenario
def an_ordered_queue_waits_for_the_earlier_record(case: Case) -> None:
    topic = case.topic(case.client())
    topic.append(["first", "second"], key="alice")
    with next(topic.work("w", ordered=True)) as task:
        assert task.text == "first"
        assert texts(topic.work("w", ordered=True, wait=NO_WAIT)) == []
        with raises("conflict"):
            next(topic.work("w"))
    assert next(topic.work("w", ordered=True)).text == "second"


@scenario
def a_scheduled_record_arrives_once_and_not_early(case: Case) -> None:
    proxy, client = case.proxied()
    stream, began = client.stream(case.name), datetime.now(UTC)
    proxy.lose_answer = lambda: None
    ack = stream.append(["a", "b"], key="alice", delay=SECOND)
    assert (ack.scheduled, ack.first, proxy.faults) == (2, None, 1)
    stream.append("c", at=datetime.now(UTC) + 1.5 * SECOND)
    stream.append("never", at=began + 3600 * SECOND)
    records = list(itertools.islice(stream.read(follow=True), 3))
    assert (texts(records), records[0].key) == (list("abc"), "alice")
    assert records[0].timestamp >= int((began + SECOND).timestamp() * 1000)
