"""Sends the same random sequences of requests to graven and to Kafka, and compares the responses field by field.

`sequences.txt` lists the intended differences.
"""

import contextlib
import re
import select
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import brokers
import wire
from harness import LONG, PATIENCE_S, SEED, Test, free_ports, require
from probe import VARYING
from random_requests import PARTITIONS, Client, Fetches, Fields, Groups, Offsets, Request, Settings

KINDS = (Groups, Groups, Groups, Offsets, Fetches, Settings)
SEQUENCES = 600 if LONG else 120
STEPS = 50
# No response shows that a broker has taken in a join that waits. So a pause follows such a request, and a
# difference counts only if it shows with each of these pauses.
PAUSES_S = (0.05, 0.3, 1.5)
RULES = re.findall(r"^(ignore|end) +(.+)", Path(__file__).with_suffix(".txt").read_text(), re.MULTILINE)


def flatten(value: Any, path: str) -> Fields:
    """Maps the path of each comparable field to its value. The order within lists is ignored."""
    if isinstance(value, list):
        items = sorted(value, key=lambda item: repr(flatten(item, "")))
        value = {"length": len(items), **dict(enumerate(items))}
    if not isinstance(value, dict):
        return {path: value}

    fields = {}
    for name, item in value.items():
        if name not in VARYING:
            fields |= flatten((item or []) if name == "aborted" else item, f"{path}.{name}")
    return fields


def differences(ours: Fields, theirs: Fields) -> list[str]:
    """Describes the fields that differ. Another error code explains all other fields, so it is reported alone."""
    paths = [path for path in ours | theirs if ours.get(path, "absent") != theirs.get(path, "absent")]
    errors = [path for path in paths if path.endswith(".error")][:1]
    return [f"{path}: {ours.get(path, 'absent')}, Kafka {theirs.get(path, 'absent')}" for path in errors or paths]


class Call:
    """The next request of a client, on a connection of its own."""

    def __init__(self, client: Client, address: str, stack: contextlib.ExitStack) -> None:
        self.client = client
        self.request: Request = client.next_request()
        self.connection = wire.Connection(address)
        stack.enter_context(self.connection.socket)
        stack.enter_context(self.connection.input)
        self.ticket = self.connection.send(self.request.api, self.request.version, **self.request.fields)

    def response(self, patience_s: float) -> Fields:
        path = self.request.situation + self.request.api
        if not is_any_answered([self], patience_s):
            return {f"{path}.error": "waits"}

        response = self.connection.receive(self.ticket)
        self.client.on_response(self.request, response)
        self.connection.input.close()
        self.connection.socket.close()
        return flatten(response, path)


def is_any_answered(calls: list[Call], patience_s: float) -> bool:
    return bool(select.select([call.connection.socket for call in calls], [], [], patience_s)[0])


@dataclass
class Outcome:
    compared: int = 0
    problems: list[str] = field(default_factory=list)
    trace: list[str] = field(default_factory=list)

    def compare(self, calls: list[Call], patience_s: float) -> bool:
        """Compares the two responses to a request. Returns whether the sequence can go on."""
        ours, theirs = (call.response(patience_s) for call in calls)
        self.compared += 1
        self.trace.append(f"  to {calls[0].request.sender}: {ours!r:.600}")

        actions = set()
        for difference in differences(ours, theirs):
            matching = {action for action, pattern in RULES if re.fullmatch(pattern, difference)}
            actions |= matching
            if not matching:
                self.problems.append(difference)

        if "end" in actions:
            self.problems.clear()
        return not self.problems and "end" not in actions


def create_topic(test: Test, address: str, name: str) -> None:
    connection = wire.Connection(address)
    connection.call("CreateTopics", topics=[{"name": name, "count": PARTITIONS}])

    def is_served(index: int) -> bool:
        return wire.only(connection.call("ListOffsets", topics=wire.one(name, index, time=-1)))["error"] == 0

    test.wait(f"the topic {name}", lambda: all(map(is_served, range(PARTITIONS))))


def await_settings(test: Test, address: str, marker: str, step: int) -> None:
    """Waits until Kafka has applied all changes. It applies them in order, so a change of the topic `marker` tells."""
    connection = wire.Connection(address)
    resource = {"name": marker, "keys": ["flush.ms"], "configs": [{"name": "flush.ms", "value": str(step)}]}
    connection.call("CreateTopics", topics=[marker])
    connection.call("IncrementalAlterConfigs", resources=[resource])

    def is_applied() -> bool:
        [described] = connection.call("DescribeConfigs", resources=[resource])["resources"]
        return [config["value"] for config in described["configs"]] == [str(step)]

    test.wait("Kafka to apply a setting", is_applied)


def attempt(test: Test, addresses: list[str], number: int, pause_s: float) -> Outcome:
    name = f"{test.prefix}-{number}-{pause_s}"
    clients = {address: KINDS[number % len(KINDS)](f"{SEED} {number}", name) for address in addresses}
    for address in addresses:
        create_topic(test, address, name)

    outcome = Outcome()
    waiting: list[list[Call]] = []
    with contextlib.ExitStack() as stack:
        for step in range(STEPS):
            calls = [Call(client, address, stack) for address, client in clients.items()]
            api = calls[0].request.api
            outcome.trace.append(f"{calls[0].request!r:.900}")

            if api in ("JoinGroup", "SyncGroup"):
                waiting.insert(0, calls)
            elif not outcome.compare(calls, PATIENCE_S):
                return outcome

            if api.endswith("AlterConfigs"):
                await_settings(test, addresses[-1], f"{name}-marker", step)
            for pending in list(waiting):
                if is_any_answered(pending, pause_s if api in ("JoinGroup", "SyncGroup", "LeaveGroup") else 0):
                    waiting.remove(pending)
                    if not outcome.compare(pending, 20 * pause_s):
                        return outcome
    return outcome


def run_sequence(test: Test, addresses: list[str], number: int) -> Outcome:
    for pause_s in PAUSES_S:
        outcome = attempt(test, addresses, number, pause_s)
        if not outcome.problems:
            return outcome

    (test.home / f"sequence-{number}.txt").write_text("\n".join([*outcome.trace, *outcome.problems, ""]))
    return outcome


def check_sequences(test: Test) -> None:
    addresses = [
        brokers.start_graven(test, free_ports(4), "kafka.group_initial_delay=0s"),
        brokers.start_kafka(test, free_ports(2), "group.initial.rebalance.delay.ms=0", "log.cleaner.enable=false"),
    ]
    for address in addresses:
        test.bootstrap = address
        wire.coordinator(test, test.prefix)

    with ThreadPoolExecutor(12) as pool:
        outcomes = list(pool.map(lambda number: run_sequence(test, addresses, number), range(SEQUENCES)))

    found = {problem: number for number, outcome in enumerate(outcomes) for problem in outcome.problems[:4]}
    lines = [f"{problem:.200} (sequence-{number}.txt)" for problem, number in sorted(found.items())]
    require(not lines, "\n    ".join([f"differences with GRAVEN_SEED={SEED}", *lines]))
    test.notes.append(f"{sum(outcome.compared for outcome in outcomes)} responses in {SEQUENCES} sequences")
