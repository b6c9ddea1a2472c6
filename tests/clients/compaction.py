"""Scenarios of compacted topics. They archive the log, so they have a cluster of their own."""

import contextlib
import importlib
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from nodes import HOST, wait_for
from remote import ClientError
from scenarios import Case, raises, texts

sys.path.append(str(Path(__file__).resolve().parents[1] / "kafka"))
# Imported by name because the module has no type annotations.
wire: Any = importlib.import_module("wire")

SCENARIOS: list[Callable[[Case], None]] = []
scenario = SCENARIOS.append
# The proxy cuts each response within a record of this text.
LARGE = "x" * 9000
CUT_BYTES = 5000


def create_with_short_tombstones(case: Case, *firsts: str) -> Any:
    """Creates a topic in which the tombstone of "ann" will follow a large record."""
    configs = [{"name": "cleanup.policy", "value": "compact"}, {"name": "delete.retention.ms", "value": "0"}]
    kafka = wire.Connection(f"{HOST}:{case.cluster.ports['n1'] + 1}")
    topics = [{"name": case.name, "count": 1, "configs": configs}]
    # The code 36 means that an earlier attempt has created the topic.
    wait_for("the topic", lambda: kafka.call("CreateTopics", topics=topics)["topics"][0]["error"] in (0, 36))

    topic = case.client().topic(case.name)
    for text in firsts:
        topic.append(text, key=text)
    topic.append("Oslo", key="ann")
    topic.append(LARGE, key="large")
    return topic


def delete_for_good(case: Case, topic: Any, *firsts: str) -> None:
    topic.append([{"$record": {"data": None, "key": "ann"}}, {"$record": {"data": "Rome", "key": "bob"}}])

    def is_gone() -> bool:
        case.cluster.run("archive", "now")
        # Another pass may remove the tombstone during this read.
        with contextlib.suppress(ClientError):
            return texts(topic.read()) == [*firsts, LARGE, "Rome"]
        return False

    wait_for("the removal of the tombstone", is_gone)


@scenario
def a_missed_tombstone_fails_a_running_read_and_a_resumed_one(case: Case) -> None:
    topic = create_with_short_tombstones(case)
    proxy, client = case.proxied()
    proxy.cut_after = CUT_BYTES
    sources = (client.stream(case.name), client.topic(case.name), client.prefix(case.name))
    reads = [source.read(follow=follow) for source in sources for follow in (False, True)]
    positions = [next(read).position for read in reads]
    wait_for("the cuts", lambda: proxy.faults >= len(reads))

    delete_for_good(case, topic)
    proxy.cut_after = None
    for read in reads:
        with raises("conflict"):
            next(read)

    case.cluster.run("cursor", "set", "table", "1", "--stream", case.name)
    for start in ({"after": positions[-1]}, {"cursor": "table", "commit": "next"}):
        with raises("conflict"):
            next(topic.read(**start))

        gaps, report = case.gaps()
        assert texts(topic.read(**start, skip_trimmed=report)) == [LARGE, "Rome"]
        assert gaps.codes == ["conflict"]
    assert texts(topic.read(strict=True)) == texts(topic.read(start=-2)) == [LARGE, "Rome"]


@scenario
def a_replay_that_reconnects_does_not_fail_for_earlier_tombstones(case: Case) -> None:
    topic = create_with_short_tombstones(case, "kept")
    delete_for_good(case, topic, "kept")

    proxy, client = case.proxied()
    proxy.cut_after = CUT_BYTES
    reads = [client.stream(case.name).read(), client.topic(case.name).read(follow=True, cursor="new", commit="next")]
    assert [next(read).text for read in reads] == ["kept", "kept"]
    wait_for("the cuts", lambda: proxy.faults >= len(reads))

    proxy.cut_after = None
    for read in reads:
        assert texts(read, 2) == [LARGE, "Rome"]
        read.leave_loop()


@scenario
def a_replay_that_reconnects_gets_the_replaced_values(case: Case) -> None:
    topic = case.client().topic(case.name)
    topic.create(compact=True, partitions=2)
    with raises("conflict"):
        topic.create(partitions=3)
    topic.append("Oslo", key="ann")
    topic.append(LARGE, key="bob")

    proxy, client = case.proxied()
    proxy.cut_after = CUT_BYTES
    read = client.topic(case.name).read()
    assert next(read).text == "Oslo"

    topic.append("Rome", key="bob")
    case.cluster.run("archive", "now")
    assert texts(read) == ["Rome"]
