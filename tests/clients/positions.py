"""Scenarios in which a reader's position meets trims, drops and new records."""

import itertools
import json
import select
import socket
import time
from collections.abc import Callable
from typing import Any

from compaction import CUT_BYTES, LARGE
from nodes import HOST, PATIENCE_S, wait_for
from scenarios import SECOND, Case, raises, texts

SCENARIOS: list[Callable[[Case], None]] = []
scenario = SCENARIOS.append


def trim(case: Case, before: int) -> None:
    case.cluster.run("stream", "trim", f"{case.name}/1", f"--before={before}")


def create_uneven(case: Case) -> Any:
    """Creates a topic whose partition 1 is trimmed beyond the records of partition 0."""
    client = case.client()
    client.topic(case.name).create(partitions=2)
    client.stream(case.name).append("first")
    client.stream(case.name).append(LARGE)
    client.stream(f"{case.name}/1").append(["gone", "last"])
    trim(case, 1)
    return client.topic(case.name)


@scenario
def a_resumed_read_fails_only_for_trims_since_its_start(case: Case) -> None:
    create_uneven(case)
    proxy, client = case.proxied()

    def cut_reads() -> list[Any]:
        proxy.cut_after = CUT_BYTES
        faults = proxy.faults
        reads = [client.topic(case.name).read(), client.prefix(case.name).read(start=-3)]
        assert [next(read).text for read in reads] == ["first", "first"]
        wait_for("the cuts", lambda: proxy.faults >= faults + len(reads))
        return reads

    reads = cut_reads()
    proxy.cut_after = None
    assert [texts(read) for read in reads] == [[LARGE, "last"]] * 2

    reads = cut_reads()
    trim(case, 2)
    proxy.cut_after = None
    for read in reads:
        with raises("trimmed"):
            next(read)


@scenario
def a_prefix_tells_a_new_stream_from_an_earlier_one_of_its_name(case: Case) -> None:
    proxy, client = case.proxied()
    direct = case.client()
    direct.stream(case.name).append("first")
    direct.stream(case.name).append(LARGE)

    def come_and_go() -> None:
        direct.stream(f"{case.name}-brief").append("gone")
        case.cluster.run("stream", "drop", f"{case.name}-brief")

    come_and_go()
    proxy.cut_after = CUT_BYTES
    read = client.prefix(case.name).read(follow=True)
    assert next(read).text == "first"
    wait_for("the cut", lambda: proxy.faults)

    come_and_go()
    proxy.cut_after = None
    with raises("trimmed"):
        next(read)


@scenario
def a_topic_is_not_read_as_a_stream(case: Case) -> None:
    proxy, client = case.proxied()
    direct = case.client()
    direct.stream(case.name).append(["first", LARGE])
    proxy.cut_after = CUT_BYTES
    reconnecting = client.stream(case.name).read(follow=True)
    connected = direct.stream(case.name).read(follow=True, cursor="c", commit="next")
    assert texts(reconnecting, 1) + texts(connected, 2) == ["first", "first", LARGE]

    case.cluster.run("stream", "set", case.name, "--partitions=2")
    direct.stream(case.name).append("last")
    for read in (reconnecting, connected):
        with raises("conflict"):
            next(read)
    connected.leave_loop()

    stream = direct.stream(case.name)
    for items in (stream.read(), stream.read(cursor="c", commit="next"), stream.work("w")):
        with raises("usage"):
            next(items)
    assert texts(direct.topic(case.name, 0).read(cursor="c", commit="next")) == ["last"]

    # A node without a leader answers with 200, but the follower has not begun.
    with socket.create_server((HOST, 0)) as leaderless:
        leaderless.settimeout(PATIENCE_S)
        client = case.client(f"http://{HOST}:{leaderless.getsockname()[1]}", *case.cluster.urls * 5)
        item = client.stream(case.name).read(follow=True).submit("$next")
        with leaderless.accept()[0] as connection:
            connection.recv(1 << 16)
            connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 13\r\n\r\nretry: 1000\n\n")
        with raises("usage"):
            item.result(PATIENCE_S)


@scenario
def a_late_acknowledgement_fails_although_another_worker_has_finished(case: Case) -> None:
    proxy, client = case.proxied()
    direct = case.client().stream(case.name)
    direct.append("a")
    tasks = client.stream(case.name).work("w", lease=SECOND, retry=SECOND / 100)
    late = next(tasks)

    proxy.is_down = True
    next(direct.work("w")).ack()
    proxy.is_down = False
    with raises("conflict", ("refused", "unknown")):
        late.ack()
    tasks.leave_loop()


@scenario
def a_read_from_a_time_fails_for_later_trims(case: Case) -> None:
    topic = create_uneven(case)
    with raises("trimmed"):
        next(topic.read(start="@-1h"))

    gaps, report = case.gaps()
    assert texts(topic.read(start="@-1h", skip_trimmed=report)) == ["first", LARGE, "last"]
    assert gaps.codes == ["trimmed"]

    gaps, report = case.gaps()
    assert texts(topic.read(start="@-1h", cursor="c", commit="next", skip_trimmed=report)) == ["first", LARGE, "last"]
    assert set(gaps.codes) == {"trimmed"}


@scenario
def a_read_or_list_without_an_answer_is_unavailable(case: Case) -> None:
    """A node without a leader holds a request for longer than a client waits for it."""
    proxy = case.proxied()[0]
    proxy.is_silent = True
    client = case.client(proxy.url, timeout=SECOND)

    for call in (client.log().read().submit("$next"), client.submit("keys")):
        with raises("unavailable"):
            call.result(PATIENCE_S)


@scenario
def a_resumed_read_of_the_last_records_gets_no_newer_ones(case: Case) -> None:
    stream = case.client().stream(case.name)
    stream.append(["older", "first", LARGE])

    proxy, client = case.proxied()
    proxy.cut_after = CUT_BYTES
    read = client.stream(case.name).read(start=-2)
    assert next(read).text == "first"

    stream.append("newer")
    proxy.cut_after = None
    assert texts(read) == [LARGE]


@scenario
def a_follower_that_skips_trimmed_records_ends_with_its_stream(case: Case) -> None:
    dice = case.dice()
    client = case.client()
    for kept in (0, dice.randint(1, 3)):
        name = f"{case.name}-{kept}"
        trimmed = dice.randint(2, 6)
        written = [str(offset) for offset in range(trimmed + kept)]
        client.stream(name).append(written)
        positions = [record.position for record in client.stream(name).read()]
        case.cluster.run("stream", "close", name)
        case.cluster.run("stream", "trim", name, f"--before={trimmed}")

        for offset, position in enumerate(positions, 1):
            source = dice.choice([client.stream(name), client.topic(name, 0)])
            for start in ({"after": position}, {"start": offset}):
                read = source.read(follow=True, skip_trimmed=True, **start)
                assert texts(read) == written[max(offset, trimmed) :], start


@scenario
def a_new_cursor_obeys_its_start_or_fails(case: Case) -> None:
    topic = create_uneven(case)
    second = list(topic.read())[1]

    with raises("trimmed"):
        next(topic.read(start=second.log_offset, cursor="before-the-trim", commit="next"))
    for source in (topic, case.client().stream(f"{case.name}/1")):
        with raises("usage"):
            next(source.read(start="@2199-01-01T00:00:00Z", cursor="future", commit="next"))


@scenario
def a_reader_does_not_move_the_cursor_of_a_later_stream(case: Case) -> None:
    client = case.client()
    for kind in ("stream", "topic"):
        name = f"{case.name}-{kind}"
        source = getattr(client, kind)(name)
        source.append("old")
        read = source.read(cursor="reader", commit="next")
        assert next(read).text == "old"

        case.cluster.run("stream", "drop", name)
        source.append("new")
        case.cluster.run("cursor", "set", "reader", "0", "--stream", name)
        with raises("not_found"):
            next(read)
        assert texts(source.read(cursor="reader", commit="next")) == ["new"]


def a_wide_cursor_is_stored_together_and_in_full(case: Case) -> None:
    dice = case.dice()
    partitions = dice.randint(200, 230)
    count = 3 * partitions
    direct = case.client().topic(case.name)
    direct.create(partitions=partitions)
    direct.append([{"$record": {"data": "a", "key": str(dice.random())}} for _ in range(count)])
    delayed: list[bytes] = []
    overlaps: list[int] = []

    def delay_commits(request: bytes) -> bytes:
        """Makes the whole commit last longer than a client waits for a silent node."""
        if request.startswith(b"PUT"):
            delayed.append(request)
            overlaps.append(len(delayed))
            time.sleep(1)
            delayed.remove(request)
        return request

    proxy, client = case.proxied()
    proxy.rewrite = delay_commits
    read = client.topic(case.name).read(cursor="c", commit="next", follow=True)
    taken = list(itertools.islice(read.lines(), count - dice.randrange(20)))
    read.leave_loop()

    again = list(direct.read(cursor="c", commit="next").lines())
    assert len(again) == count - len(taken) + 1, f"{len(again)} of {count} records come after {len(taken)}"
    assert json.loads(again[0]) == json.loads(taken[-1])
    assert max(overlaps) > 2, "the partitions are stored one after the other"


@scenario
def a_reader_leaves_a_node_that_ends_its_response(case: Case) -> None:
    """A lagging node ends an endless response cleanly, and breaks off a bounded one."""
    writer = case.client()
    writer.stream(case.name).append("new")
    revision = writer.put(case.name, "old").revision
    writer.put(case.name, "new")

    last_chunk = b"0\r\n\r\n"
    reads: list[tuple[Callable[[Any], Any], bytes]] = [
        (lambda client: client.stream(case.name).read(follow=True), last_chunk),
        (lambda client: client.watch(case.name, revision), last_chunk),
        (lambda client: client.stream(case.name).read(), b""),
    ]
    for read, ending in reads:
        with socket.create_server((HOST, 0)) as lagging:
            lagging.settimeout(PATIENCE_S)
            # On a busy machine an attempt may time out. Its retry must not go to the first address.
            items = read(case.client(f"http://{HOST}:{lagging.getsockname()[1]}", *case.cluster.urls * 5))
            item = items.submit("$next")
            with lagging.accept()[0] as connection:
                connection.recv(1 << 16)
                connection.sendall(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" + ending)

            assert item.result(PATIENCE_S).text == "new"
            assert not select.select([lagging], [], [], 0)[0], "the reader has asked the same node again"
            items.leave_loop()
