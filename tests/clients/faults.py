"""All calls through a proxy that loses, delays and cuts requests and answers at random.

No write may be stored twice, no acknowledged one may be missing, and no refused one may have happened.
"""

import contextlib
import random
import re
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from nodes import HOST, IS_LONG, PATIENCE_S, SEED, wait_for
from remote import ClientError
from scenarios import NO_WAIT, SECOND, Case, texts

FAULTS = ("lose request", "cut request", "delay request", "lose answer", "cut answer", "delay answer")
FAULT_SHARE = 0.4
ROUNDS = 40 if IS_LONG else 2
CALLERS = 4
# Short enough that some calls give up while one of their attempts is delayed.
TIMEOUT = 1.5 * SECOND
DELAY_MAX_S = 2.0
HOUR = 3600 * SECOND


class RandomProxy:
    """Forwards one request for each connection. The seed decides the sequence of faults."""

    def __init__(self, ports: list[int], seed: str) -> None:
        self.ports = ports
        self.chance = random.Random(seed)
        self.listener = socket.create_server((HOST, 0))
        self.url = f"http://{HOST}:{self.listener.getsockname()[1]}"
        self.requests: dict[threading.Thread, bytes] = {}
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            caller = self.listener.accept()[0]
            thread = threading.Thread(
                target=self.serve, args=(caller, random.Random(self.chance.random())), daemon=True
            )
            thread.start()

    def serve(self, caller: socket.socket, chance: random.Random) -> None:
        fault = chance.choice(FAULTS) if chance.random() < FAULT_SHARE else None
        with contextlib.suppress(OSError), caller:
            request = read_request(caller)
            self.requests[threading.current_thread()] = request
            if fault == "lose request":
                return
            if fault == "delay request":
                caller.close()
                time.sleep(chance.uniform(0, DELAY_MAX_S))

            with socket.create_connection((HOST, chance.choice(self.ports)), PATIENCE_S) as node:
                if fault == "cut request":
                    node.sendall(request[: -chance.randint(1, 30)])
                    return
                node.sendall(request)
                if fault == "delay answer":
                    time.sleep(chance.uniform(0, DELAY_MAX_S))
                while (chunk := node.recv(1 << 16)) and fault != "lose answer":
                    if fault == "cut answer":
                        caller.sendall(chunk[: chance.randrange(len(chunk))])
                        return
                    caller.sendall(chunk)

    def wait_for_delayed(self, text: str = "") -> None:
        """Waits until no request with `text` is under way."""
        for thread, request in self.requests.copy().items():
            if text.encode() in request:
                thread.join(PATIENCE_S)


def read_request(caller: socket.socket) -> bytes:
    """Reads a request, and makes it the last one of its connection."""
    caller.settimeout(5)
    head = b""
    with caller.makefile("rb") as source:
        while (line := source.readline()) != b"\r\n":
            if not line:
                raise ConnectionError
            if not line.lower().startswith(b"connection:"):
                head += line
        length = re.search(rb"(?i)content-length: (\d+)", head)
        return head + b"connection: close\r\n\r\n" + source.read(int(length[1]) if length else 0)


class Run:
    def __init__(self, case: Case) -> None:
        self.case = case
        self.proxy = RandomProxy(list(case.cluster.ports.values()), f"{SEED} {case.name}")
        self.direct = case.client()
        self.hasty = case.client(self.proxy.url, timeout=TIMEOUT)
        self.patient = case.client(self.proxy.url)
        self.topic = case.topic(self.hasty)
        self.prefix = f"{case.name}-"
        self.revision = self.direct.keys(self.prefix).revision
        # The outcome of each call, by the unique text that it writes.
        self.outcomes: dict[str, str | None] = {}

    def call(self, text: str, action: Callable[[str], object]) -> None:
        try:
            action(text)
            self.outcomes[text] = "done"
        except ClientError as error:
            assert error.code in ("unavailable", "timeout", "conflict"), error
            self.outcomes[text] = error.outcome

    def append(self, text: str) -> None:
        [(partition, offsets)] = self.topic.append(text, key=text).partitions.items()
        stored = self.case.cluster.get(f"/v1/log?topic={self.case.name}&partition={partition}&from={offsets['first']}")
        assert stored["text"] == text

    def delete(self, text: str) -> None:
        self.direct.put(self.prefix + text, "")
        self.hasty.delete(self.prefix + text)

    def acknowledge(self, text: str) -> None:
        """Reports on a task in each way. A report must succeed, or admit that it may have."""
        queue = self.patient.stream(self.prefix + text)
        queue.create()
        queue.append(["first", "second"])
        tasks = queue.work("w", lease=HOUR, retry=SECOND / 100, ordered=True)
        for report, attempt in (("release", 1), ("fail", 1), ("ack", 2)):
            task = next(tasks)
            assert (task.text, task.attempt) == ("first", attempt)
            # A copy of the take that arrived after the report would hold a record for the whole lease.
            self.proxy.wait_for_delayed(f"{self.prefix}{text}&")
            try:
                getattr(task, report)()
            except ClientError as error:
                assert error.outcome == "unknown", error
        next(tasks).ack(self.case.graven.Transaction().append(self.topic, text))

    def lock(self, text: str) -> None:
        with contextlib.ExitStack() as stack:
            try:
                held = stack.enter_context(self.patient.lock(self.prefix + text, ttl=HOUR, wait=NO_WAIT))
            except ClientError as error:
                raise AssertionError("the only caller does not get the lock") from error
            self.topic.append(text, lock=held)

    def write(self) -> None:
        partition = self.hasty.topic(self.case.name, 1)
        actions: dict[str, Callable[[str], Any]] = {
            "topic": self.append,
            "partition": partition.append,
            "keyed": lambda text: partition.append(text, idempotency_key=text),
            "expecting": lambda text: partition.append(text, expect=len(self.outcomes) // 3),
            "scheduled": lambda text: self.topic.append(text, delay=SECOND / 100),
            "transaction": lambda text: self.hasty.transact(self.case.graven.Transaction().append(self.topic, text)),
            "put": lambda text: self.hasty.put(self.prefix + text, text),
            "delete": self.delete,
            "ack": self.acknowledge,
            "lock": self.lock,
        }
        kinds = [*actions, "topic", "topic", "partition"] * ROUNDS
        random.Random(SEED).shuffle(kinds)
        with ThreadPoolExecutor(CALLERS) as pool:
            calls = [pool.submit(self.call, f"{kind}{number}", actions[kind]) for number, kind in enumerate(kinds)]
        for call in calls:
            call.result()

    def records(self) -> list[str]:
        topic = self.patient.topic(self.case.name)
        wait_for(
            "the scheduled records", lambda: not self.case.cluster.get(f"/v1/streams/{self.case.name}")["scheduled"]
        )
        stored = texts(self.direct.topic(self.case.name).read())
        assert stored == texts(topic.read(cursor="c", commit="next")) == texts(topic.read(follow=True), len(stored))
        assert texts(topic.read(cursor="c", commit="next")) == []
        return stored

    def changes(self) -> list[str]:
        self.direct.put(self.prefix, "end")
        assert self.patient.get(self.prefix).text == self.patient.keys(self.prefix).entries[0].text == "end"

        changes = []
        for entry in self.patient.watch(self.prefix, self.revision):
            if entry.key == self.prefix:
                break
            if entry.deleted or entry.text:
                changes.append(entry.key.removeprefix(self.prefix))
        return changes


def random_faults_neither_repeat_a_write_nor_hide_one(case: Case) -> None:
    run = Run(case)
    run.write()
    run.proxy.wait_for_delayed()

    stored = Counter(run.records() + run.changes())
    allowed: dict[str | None, set[int]] = {"done": {1}, "refused": {0}, "unknown": {0, 1}}
    for text, outcome in run.outcomes.items():
        assert stored[text] in allowed[outcome], f"{text} is {outcome}, and stored {stored[text]} times"
    print(f"{case.name}: {dict(Counter(run.outcomes.values()))}")
