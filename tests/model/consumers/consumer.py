"""A consumer's thread, and the comparison of all that it receives with the history."""

import base64
import threading
import traceback
from abc import ABC, abstractmethod
from collections import Counter
from http.client import HTTPException
from random import Random
from typing import Any

from cluster import NODES
from consumers.findings import Disturbance, Findings
from consumers.history import PARTITIONS, SERIAL_DIGITS, Entry, Source
from ports import Ports, Reply
from rules import Rule, Violation, equal, require

RETRY_PAUSE_S = 0.2


class Stopped(Exception):
    """Unwinds the thread of a consumer that is no longer needed."""


class Consumer(ABC):
    # Whether one of graven's clients chooses the node, and must leave a hung one promptly.
    moves_itself = False

    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        self.findings = findings
        self.world = findings.world
        self.source = source
        self.random = random
        self.number = next(self.world.serials)
        self.ports = Ports(self.world.cluster, lambda _: None, Counter())

        self.node = random.choice(NODES)
        self.is_pinned = False
        self.is_slow = random.random() < 0.2
        self.skips_trimmed = source.kind != "keys" and random.random() < 0.3
        self.preview: int | None = None
        # The latest command or request, for reports.
        self.request = ""

        # The index of the next entry of the source.
        self.next = max(source.acknowledged() - random.choice((0, 1, 2, 3, 5, 8, 30)), 0)
        if random.random() < 0.8:
            self.next = max(self.next, source.first_intact())
        # Whether the read is from `start`, and has not had a record yet.
        self.is_at_start = False
        if source.kind != "keys" and random.random() < 0.15:
            self.begin_at_start()

        # The entries that were passed over, and those whose loss was reported or needs no report.
        self.missed: list[Entry] = []
        self.excused: set[Entry] = set()

        # Clear while a phase stalls this consumer.
        self.may_read = threading.Event()
        self.may_read.set()
        self.ended = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def __str__(self) -> str:
        return f"{'slow ' * self.is_slow}{type(self).__name__} {self.number} of {self.source} ({self.request})"

    @abstractmethod
    def read(self) -> None:
        """Runs one command or request, from the position that the previous one has reached."""

    def run(self) -> None:
        try:
            while not self.ended.is_set():
                try:
                    self.read()
                except (OSError, HTTPException) as error:
                    self.retry(repr(error))
        except Stopped:
            pass
        except Violation as violation:
            self.report(violation.rule, str(violation))
        except Exception:
            self.report(Rule.SAME, traceback.format_exc())
        finally:
            self.ended.set()

    def stop(self) -> None:
        """The thread ends with the next record, or with its connection."""
        self.ended.set()
        self.may_read.set()

    def report(self, rule: Rule, problem: str, unless: tuple[Disturbance, ...] = ()) -> None:
        if not self.ended.is_set():
            self.findings.add(rule, f"{self}: {problem}", unless)

    def begin_at_start(self) -> None:
        self.next = 0
        self.is_at_start = True

    def start_option(self) -> str:
        return "start" if self.is_at_start else str(self.source.position(self.next))

    def on_line(self, line: Any) -> None:
        if trimmed := line.get("trimmed"):
            stream = PARTITIONS[trimmed["partition"]] if "partition" in trimmed else trimmed.get("stream")
            self.on_trimmed(trimmed["to"], stream)
            return

        entry = self.on_record(line.get("text") or line.get("value") or base64.b64decode(line["base64"]).decode())
        name = entry.stream.name if entry.stream else None
        in_set = {"offset": entry.stream_offset, "log_offset": entry.serial}
        places: dict[str, dict[str, object]] = {
            "log": {"offset": entry.serial, "stream": name},
            "stream": {"offset": entry.stream_offset},
            "topic": {**in_set, "partition": PARTITIONS.index(name) if name in PARTITIONS else None},
            "prefix": {**in_set, "stream": name},
            "keys": {"revision": entry.serial},
        }
        place = places[self.source.kind]
        equal({field: line.get(field) for field in place}, place, Rule.WHOLE, f"the place of record {entry.serial}")

    def on_record(self, text: str) -> Entry:
        index = self.source.index_of_serial.get(int(text[:SERIAL_DIGITS]), -1)
        require(index >= 0, Rule.WHOLE, f"{text:.20} belongs to another source")
        require(index >= self.next, Rule.WHOLE, f"entry {index} arrives in place of {self.next}")
        entry = self.source.entries[index]
        equal(text, entry.text()[: self.preview], Rule.WHOLE, f"entry {index}")

        self.pass_over(index)
        self.next = index + 1
        self.world.counts[f"records by {type(self).__name__}"] += 1

        self.may_read.wait()
        if self.is_slow and self.random.random() < 0.1 and len(self.source.entries) - index < 10:
            self.ended.wait(self.random.random())
        if self.ended.is_set():
            raise Stopped
        return entry

    def pass_over(self, end: int) -> None:
        """Notes that the entries from the position up to `end` have not arrived."""
        if self.is_at_start:
            self.excused.update(entry for entry in self.source.entries if entry.is_gone)
            self.is_at_start = False

        for entry in self.source.entries[self.next : end]:
            require(entry.is_gone, Rule.WHOLE, f"record {entry.serial} is left out, but still exists")
            if not self.may_skip_silently(entry):
                self.missed.append(entry)

    def may_skip_silently(self, entry: Entry) -> bool:
        """Dead records are gaps in the log."""
        return self.source.kind == "log" and (entry.is_trimmed_from_stream or entry.is_dropped)

    def on_trimmed(self, to: int, stream: str | None = None) -> None:
        def is_covered(entry: Entry) -> bool:
            if self.source.kind == "log":
                return entry.serial < to
            return entry.stream is not None and stream in (None, entry.stream.name) and entry.stream_offset < to

        unread = self.missed + self.source.entries[self.next :]
        lost = [entry for entry in unread if entry.is_gone and is_covered(entry)]
        require(lost, Rule.RESUMES, f"at entry {self.next}, it is told of a trim of {stream or 'its source'} to {to}")
        self.excused.update(lost)
        self.world.counts["reported trims"] += 1

    def on_end(self, expected_end: int) -> None:
        """Handles an end without an error."""
        self.pass_over(expected_end)
        self.ended.set()

    def on_closed(self) -> None:
        require(self.source.is_closed, Rule.WHOLE, "a live read of an open source ends without an error")
        self.on_end(len(self.source.entries))

    def on_failure(self, reply: Reply) -> None:
        if reply.is_transient:
            self.retry(str(reply))
            return

        self.world.log(f"{self} ends at entry {self.next}: {reply}")
        if not (self.source.is_dropped and reply.code in ("not_found", "conflict", "trimmed")):
            is_overtaken = not self.skips_trimmed and (self.missed or self.next < self.source.first_intact())
            require(reply.code == "trimmed" and is_overtaken, Rule.RESUMES, f"at entry {self.next}: {reply}")
        if self.source.is_set:
            self.excused.update(self.missed)
        self.world.counts[f"ends with {reply.code}"] += 1
        self.ended.set()

    def on_reconnect(self, cause: str) -> None:
        # The end of a response is how events report a drop, a close or a trim.
        if not (self.source.is_dropped or self.source.is_closed or self.next < self.source.first_intact()):
            self.report(Rule.STEADY, f"reconnects: {cause}", unless=tuple(Disturbance))

    def retry(self, cause: str) -> None:
        self.on_reconnect(cause)
        if not self.is_pinned:
            self.change_node()
        self.ended.wait(RETRY_PAUSE_S)

    def change_node(self) -> None:
        self.node = NODES[(NODES.index(self.node) + 1) % len(NODES)]

    def has_reached(self, end: int) -> bool:
        must_end = self.source.is_dropped or self.source.is_closed
        return self.ended.is_set() or (self.next >= end and not must_end)

    def check_losses(self) -> None:
        """Checks that each loss was reported. Call it when the consumer has caught up."""
        if silent := [entry.serial for entry in self.missed if entry not in self.excused]:
            self.findings.add(Rule.WHOLE, f"{self}: silently skips {len(silent)} records from {silent[0]} on")
        self.missed = []
