"""Applications with transactions give exact results while they and the leader are killed."""

import json
import urllib.request
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import fetch
import wire
from delivery import ADAPTERS
from harness import LONG, PATIENCE_S, Test, equal, free_ports
from programs import follow

Command = list[Any]
# The programs with the mode `copy`.
COPIERS: dict[str, Callable[[Path], Command]] = {
    **{name: ADAPTERS[name] for name in ("confluent-kafka", "kafkajs", "franz-go", "sarama")},
    "java": lambda work: [*fetch.java(work), "Copy"],
    "spring": lambda work: [*fetch.spring(work), "Copy"],
}
FAULTS = ("leader", "application", "leader", "application") * (4 if LONG else 1)
WORDS = 7
# A slow application must be able to catch up at the end.
BACKLOG_MAX = 300


def survive(test: Test, command: Callable[[], Command], feed: Callable[[range], None], results: list[str]) -> int:
    """Feeds an application numbered inputs, each of which must add a line to `results`. Returns their number.

    Each fault comes just after a result, while more inputs arrive. An application that ends is started again.
    """
    application, fed, exits = test.spawn("application", command(), may_exit=True), 0, 0

    def has_results(count: int) -> bool:
        nonlocal application, exits
        if application.child.poll() is not None:
            exits += application.child.returncode != -9
            application = test.spawn("application", command(), may_exit=True)
        return len(results) >= count

    def feed_more() -> None:
        nonlocal fed
        feed(range(fed, fed + 5))
        fed += 5

    def maybe_feed() -> None:
        if fed < len(results) + BACKLOG_MAX:
            feed_more()

    stop = test.repeat(0.1, maybe_feed)
    for fault in (*FAULTS, None):
        test.wait(f"50 more results before the fault {fault}", partial(has_results, len(results) + 50))
        if fault == "leader":
            test.maybe_kill_leader()
        elif fault:
            application.kill()
    stop()
    # A duplicate would come before the result of a later input.
    for _ in range(2):
        feed_more()
        test.wait(lambda: f"{fed} results, not {len(results)}", lambda: has_results(fed))
    test.notes.append(f"{fed} records, {exits} exits of the application")
    return fed


def feeder(test: Test, topic: str, line: Callable[[int], str]) -> Callable[[range], None]:
    """Sends `KEY VALUE` for each number to a topic, without duplicates."""
    options = ["-b", test.bootstrap, "-P", "-E", "-t", topic, "-X", "enable.idempotence=true", "-K", " "]
    # kcat reads its input in blocks, so a line is filled up with empty ones, which it skips.
    producer = test.spawn("feeder", [*fetch.kcat(test.work), *options])
    return lambda numbers: producer.write("".join(line(number) + "\n" for number in numbers) + "\n" * 2048)


def topics(test: Test, pattern: str = "%s") -> tuple[str, str, list[str]]:
    """Starts a cluster with an input and an output, and follows the output."""
    test.connect()
    source, sink = wire.create(test, test.prefix, 3), wire.create(test, f"{test.prefix}-out", 2)
    return source, sink, follow(test, sink, pattern).lines


def verify_copies(results: list[str], count: int) -> None:
    found, expected = Counter(results[:]), Counter(map(str, range(count)))
    equal((found - expected, expected - found), ({}, {}), "the surplus and the missing records")


def verify_counts(results: list[tuple[str, int]], count: int) -> None:
    """Each word has every count from 1 up, once."""
    expected = [(f"w{number % WORDS}", number // WORDS + 1) for number in range(count)]
    found, wanted = Counter(results), Counter(expected)
    equal((found - wanted, wanted - found), ({}, {}), "the surplus and the missing counts")


def check_copy(test: Test, name: str) -> None:
    source, sink, results = topics(test)
    command = [*COPIERS[name](test.work), test.bootstrap, "copy", source, sink]
    verify_copies(results, survive(test, lambda: command, feeder(test, source, lambda n: f"{n} {n}"), results))


def check_streams(test: Test) -> None:
    """Every second instance has lost its local state."""
    source, sink, results = topics(test, "%k %s")
    starts = iter(range(1 << 20))

    def command() -> Command:
        arguments = [test.bootstrap, source, sink, test.home / f"state-{next(starts) // 2}", "exactly_once_v2"]
        return [*fetch.java(test.work), "WordCount", *arguments]

    count = survive(test, command, feeder(test, source, lambda n: f"{n} w{n % WORDS}"), results)
    verify_counts([(word, int(number)) for word, number in map(str.split, results[:])], count)


def check_quixstreams(test: Test) -> None:
    source, sink, results = topics(test)
    starts = iter(range(1 << 20))

    def command() -> Command:
        state = test.home / f"state-{next(starts) // 2}"
        return [*fetch.quixstreams(test.work), test.bootstrap, source, sink, state, "exactly-once"]

    count = survive(test, command, feeder(test, source, lambda n: f'{n} {{"word":"w{n % WORDS}"}}'), results)
    verify_counts([(row["word"], row["count"]) for row in map(json.loads, results[:])], count)


def check_flink(test: Test) -> None:
    """A new job continues from the last checkpoint, and commits the transactions that were prepared there."""
    source, sink, results = topics(test)
    checkpoints = test.home / "checkpoints"

    def command() -> Command:
        complete = sorted(checkpoints.glob("*/chk-*/_metadata"), key=lambda path: int(path.parent.name[4:]))
        java = [*fetch.flink(test.work), f"-Djava.io.tmpdir={test.home}"]
        return [*java, "ExactCopy", test.bootstrap, source, sink, checkpoints, *(it.parent for it in complete[-1:])]

    verify_copies(results, survive(test, command, feeder(test, source, lambda n: f"{n} {n}"), results))


def check_connect(test: Test) -> None:
    """A source connector copies the lines of a growing file."""
    name, sink, results = topics(test)
    rest, lines, properties = free_ports(1), test.home / "lines", test.home / "worker.properties"
    settings = {
        "bootstrap.servers": test.bootstrap,
        "group.id": name,
        "listeners": f"http://127.0.0.1:{rest}",
        "exactly.once.source.support": "enabled",
        **{f"{kind}.converter": "org.apache.kafka.connect.storage.StringConverter" for kind in ("key", "value")},
        **{f"{kind}.storage.topic": f"{name}-{kind}" for kind in ("config", "offset", "status")},
        # These only shorten waits.
        "plugin.discovery": "service_load",
        "scheduled.rebalance.max.delay.ms": 0,
    }
    properties.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    connector = {"connector.class": "FileStreamSource", "file": str(lines), "exactly.once.support": "required"}
    body, headers = json.dumps(connector | {"topic": sink}).encode(), {"content-type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{rest}/connectors/lines/config", body, headers, method="PUT")
    is_configured = False

    def feed(numbers: range) -> None:
        with lines.open("a") as file:
            file.writelines(f"{number}\n" for number in numbers)

    def configure() -> None:
        nonlocal is_configured
        try:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            is_configured = is_configured or bool(opener.open(request, timeout=PATIENCE_S))
        except OSError:  # The worker is still starting.
            pass

    test.repeat(0.1, configure)
    command = [*fetch.java(test.work), "org.apache.kafka.connect.cli.ConnectDistributed", properties]
    verify_copies(results, survive(test, lambda: command, feed, results))
