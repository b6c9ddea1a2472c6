"""Scenarios of `consume`, and of reads that say how they commit."""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

from nodes import PATIENCE_S, wait_for
from remote import ClientError
from scenarios import SECOND, Case, raises, texts

SCENARIOS: list[Callable[[Case], None]] = []
scenario = SCENARIOS.append


def handler_of(case: Case, fails_at: str | None = None) -> tuple[Any, dict[str, Any]]:
    """An object whose `calls` have the text, or the list of texts, of each call; and the handler that fills it."""
    collector = case.graven.submit("$collector").result(PATIENCE_S)
    return collector, {"$handle": [collector, fails_at]}


def unread(source: Any) -> list[str]:
    return texts(source.read(cursor="c", commit="manual"))


@contextlib.contextmanager
def says(code: str, words: str) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        assert error.code == code and words in str(error), error
    else:
        raise AssertionError(f"no error {code}")


@scenario
def a_cursor_needs_a_name_and_a_stream_or_topic(case: Case) -> None:
    client = case.client()
    handler = handler_of(case)[1]
    for source in (client.log(), client.prefix(case.name)):
        with says("usage", "client.stream("):
            source.consume("c", handler)

    with says("TypeError", "the cursor must be a string"):
        client.stream(case.name).consume(5, handler)
    with says("TypeError", "the cursor must be a string"):
        next(client.stream(case.name).read(cursor=5, commit="next"))


@scenario
def a_read_with_a_cursor_must_say_how_it_commits(case: Case) -> None:
    stream = case.client().stream(case.name)
    stream.append("a")
    try:
        next(stream.read(cursor="c"))
    except ClientError as error:
        assert error.code == "usage" and all(word in str(error) for word in ("consume", "manual", "next")), error
    else:
        raise AssertionError("the read is accepted")

    for options in ({"cursor": "c", "commit": "auto"}, {"commit": "manual"}):
        with raises("usage"):
            next(stream.read(**options))
    for records in (stream.read(), stream.read(cursor="c", commit="next"), stream.read(cursor="c", commit="manual")):
        with raises("usage"):
            records.commit(next(stream.read()))
    for batch in (0, 1.5):
        with raises("usage"):
            stream.consume("c", handler_of(case)[1], batch=batch)


@scenario
def a_handlers_exception_ends_consume_and_its_records_come_again(case: Case) -> None:
    stream = case.client().stream(case.name)
    stream.append(list("abcdefg"))

    collector, handler = handler_of(case, fails_at="c")
    with raises("HandlerError", None):
        stream.consume("c", handler, start=1)
    assert collector.calls == ["b"]
    assert unread(stream) == list("cdefg")

    collector, handler = handler_of(case, fails_at="f")
    with raises("HandlerError", None):
        stream.consume("c", handler, batch=2)
    assert collector.calls == [["c", "d"]]

    case.cluster.run("stream", "close", case.name)
    collector, handler = handler_of(case)
    stream.consume("c", handler, batch=2)
    assert collector.calls == [["e", "f"], ["g"]]
    assert unread(stream) == []


@scenario
def the_cursor_of_a_work_queue_is_refused_before_any_record(case: Case) -> None:
    client = case.client()
    topic = case.topic(client)
    plain, queue = client.topic(case.name, 0), client.topic(case.name, 2)
    plain.append("a")
    queue.append(["b", "c"])
    next(queue.work("c")).ack()

    collector, handler = handler_of(case)
    for source in (topic, queue):
        with raises("forbidden"):
            source.consume("c", handler, follow=False)
        with raises("forbidden"):
            unread(source)

    plain.consume("c", handler, follow=False)
    assert collector.calls == ["a"]


@scenario
def consume_skips_trimmed_records_only_if_asked_to(case: Case) -> None:
    client = case.client()
    topic = case.topic(client)
    assert unread(topic) == []
    client.topic(case.name, 1).append(["a", "b"])
    client.topic(case.name, 2).append(["c", "d"])
    case.cluster.run("stream", "trim", f"{case.name}/2", "--before=1")
    with raises("trimmed"):
        topic.consume("c", handler_of(case)[1], follow=False, batch=10)

    gaps, report = case.gaps()
    with raises("HandlerError", None):
        topic.consume("c", handler_of(case, fails_at="d")[1], batch=10, skip_trimmed=report)
    assert gaps.codes == ["trimmed"]

    collector, handler = handler_of(case)
    topic.consume("c", handler, follow=False, skip_trimmed=report)
    assert collector.calls[-1] == "d"
    assert unread(topic) == []


@scenario
def consume_waits_out_an_outage_and_ends_when_its_cursor_is_moved(case: Case) -> None:
    direct = case.client().stream(case.name)
    direct.append("a")
    proxy = case.proxied()[0]
    timeout = 3 * SECOND
    collector, handler = handler_of(case)
    consuming = case.client(proxy.url, timeout=timeout).stream(case.name).submit("consume", "c", handler)
    wait_for("the cursor", lambda: consuming.done() or (collector.calls and not unread(direct)))

    proxy.cut_after = 0
    direct.append("b")
    wait_for("a cut", lambda: proxy.faults)
    time.sleep(timeout.total_seconds() + 1)
    proxy.cut_after = None
    wait_for("the cursor", lambda: consuming.done() or not unread(direct))
    assert collector.calls == ["a", "b"]

    # No record follows the failed commit, so only that failure can end the call.
    case.cluster.run("cursor", "set", "c", "0", "--stream", case.name)
    direct.append("c")
    with raises("conflict", ("refused", "unknown")):
        consuming.result(PATIENCE_S)


@scenario
def consume_stores_its_cursor_at_most_four_times_a_second(case: Case) -> None:
    proxy, client = case.proxied()
    client.stream(case.name).append(["a"] * 2000)

    began = time.monotonic()
    client.stream(case.name).consume("c", handler_of(case)[1], follow=False)
    commits = sum(request.startswith(b"PUT") for request in proxy.requests)
    assert 1 <= commits <= 4 * (time.monotonic() - began) + 1, commits


@scenario
def a_manual_commit_passes_exactly_the_records_up_to_its_own(case: Case) -> None:
    dice = case.dice()
    topic = case.topic(case.client())
    for first in range(0, 300, 30):
        topic.append([{"$record": {"data": str(first + at), "key": str(dice.random())}} for at in range(30)])
    order = list(topic.read().lines())

    records = topic.read(cursor="c", commit="manual")
    delivered = list(records)
    for count in (dice.randint(1, 250), dice.randint(257, 299)):
        records.commit(delivered[count - 1])
        records.commit(delivered[0])
        assert list(topic.read(cursor="c", commit="manual").lines()) == order[count:]


@scenario
def a_cursor_does_not_pass_a_record_whose_transaction_was_refused(case: Case) -> None:
    proxy, client = case.proxied()
    source = client.stream(case.name)
    source.append(list("abcd"))
    output = client.stream(f"{case.name}-output")

    def copying(record: Any) -> Any:
        return case.graven.Transaction().append(output, record.text)

    records = source.read(cursor="c", commit="manual")
    first, second = next(records), next(records)
    with raises("not_found"):
        records.commit(first, transaction=copying(first))
    output.create()
    with raises("usage"):
        records.commit(second, transaction=copying(second))
    with raises("not_found"):
        next(records)
    assert unread(source) == list("abcd")

    assert records.commit(first, transaction=copying(first)).streams
    with raises("conflict"):
        records.commit(first, transaction=copying(first))
    records.commit(second, transaction=copying(second))

    # Two readers have the same record, and the answer to the first one's transaction is lost.
    rivals = [source.read(cursor="c", commit="manual") for _ in range(2)]
    thirds = [next(rival) for rival in rivals]

    def lose_the_answer(request: bytes) -> bytes:
        if b"/v1/transactions" in request and not proxy.faults:
            proxy.lose_answer = lambda: None
        return request

    proxy.rewrite = lose_the_answer
    rivals[0].commit(thirds[0], transaction=copying(thirds[0]))
    with raises("conflict"):
        rivals[1].commit(thirds[1], transaction=copying(thirds[1]))
    assert (proxy.faults, texts(output.read()), unread(source)) == (1, list("abc"), ["d"])


@scenario
def a_manual_read_ends_when_another_reader_has_moved_its_cursor(case: Case) -> None:
    source = case.client().stream(case.name)
    source.append(list("abcd"))
    records = source.read(cursor="c", commit="manual")
    first, second, third = next(records), next(records), next(records)

    # A conflict in the program's own line does not end the read.
    with raises("conflict"):
        records.commit(first, transaction=case.graven.Transaction().expect(case.name, 0))
    with says("usage", "commit that one first"):
        records.commit(second)
    records.commit(first)

    rival = source.read(cursor="c", commit="manual")
    rival.commit(next(rival))
    with raises("conflict"):
        records.commit(second, transaction=case.graven.Transaction().put(case.name, "output"))
    with says("conflict", "begin a new one"):
        records.commit(third)
    with raises("conflict"):
        next(records)


@scenario
def a_transaction_does_not_move_the_cursor_of_a_later_stream(case: Case) -> None:
    source = case.client().stream(case.name)
    source.append("old")
    records = source.read(cursor="c", commit="manual")
    old = next(records)

    case.cluster.run("stream", "drop", case.name)
    source.append("new")
    assert unread(source) == ["new"]
    with raises("conflict"):
        records.commit(old, transaction=case.graven.Transaction().put(case.name, "output"))
    assert unread(source) == ["new"]


def a_stop_in_an_outage_waits_for_its_cursor_only_once(case: Case) -> None:
    proxy, client = case.proxied()
    client.stream(case.name).append(list("abc"))
    records = client.stream(case.name).read(cursor="c", commit="next")
    next(records)

    proxy.is_down = True
    next(records)
    wait_for("a pending commit", lambda: proxy.faults)
    next(records)

    began = time.monotonic()
    records.leave_loop()
    # A client in JavaScript has no `close`.
    if close := client.close:
        close()
    # One wait lasts 5 seconds.
    assert time.monotonic() - began < 8


def a_loop_ends_before_its_buffer_if_its_cursor_cannot_be_stored(case: Case) -> None:
    case.client().stream(case.name).append(["a"] * 300)
    proxy = case.proxied()[0]
    records = case.client(proxy.url, timeout=1.5 * SECOND).stream(case.name).read(cursor="c", commit="next")
    next(records)

    # The open response goes on.
    proxy.is_down = True
    with raises("unavailable"):
        for record in records:
            assert record.offset < 299, "the loop has drained its buffer"
            time.sleep(0.1)

    proxy.is_down = False
    records.leave_loop()
