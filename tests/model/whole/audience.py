"""The readers of one scene: how they are opened and brought to their end, and the faults that they show."""

import copy
import time
from collections import defaultdict

from rules import PATIENCE_S, Rule, Violation
from whole.history import History, end_label
from whole.oracle import Fault, Oracle
from whole.readers import Reader, reader_of
from whole.reads import Read, Start

# How long a follower without records gets before another record is appended for it.
PROBE_S = 0.3
EXAMPLES = 3


class Findings:
    """The faults of a run, by kind."""

    def __init__(self) -> None:
        self.kinds: defaultdict[str, list[str]] = defaultdict(list)

    def add(self, fault: Fault, subject: str) -> None:
        self.kinds[fault.kind].append(f"{subject} {fault.details}")

    def require_none(self) -> None:
        lines = []
        for kind, examples in sorted(self.kinds.items()):
            lines.append(f"a reader {kind} ({len(examples)} times)")
            lines += [f"    {example}" for example in examples[:EXAMPLES]]
        if lines:
            raise Violation(Rule.WHOLE, "\n    ".join(lines))


class Audience:
    def __init__(self, history: History, findings: Findings, scene: str) -> None:
        self.history = history
        self.world = history.world
        self.findings = findings
        self.scene = scene
        # The readers that are not judged yet.
        self.oracles: dict[Reader, Oracle] = {}

    def start(self, read: Read) -> Reader:
        reader = reader_of(read, is_stalled=self.history.random.random() < 0.6)
        read.began = self.history.now()
        self.oracles[reader] = Oracle(read)
        self.world.log(f"start {read}{', stalled' * reader.is_stalled}")
        reader.start()
        return reader

    def open(self, readers: list[Reader]) -> None:
        """Waits for the first record or the end of each reader, which fixes what it has asked for."""
        idle = [reader for reader in readers if self.is_idle(reader)]
        for reader in readers:
            if reader not in idle:
                self.await_open(reader, None)
        for reader in idle:
            self.await_open(reader, next(filter(reader.read.covers, self.history.streams())))

    def judge_ended(self) -> None:
        """Judges the readers that have ended, before a later event can excuse them."""
        for reader in [reader for reader in self.oracles if reader.is_done.is_set()]:
            self.judge(reader)
            del self.oracles[reader]

    def is_idle(self, reader: Reader) -> bool:
        """Whether the reader may have nothing to say until a record is appended."""
        read = reader.read
        oracle = self.oracles[reader]
        asked = oracle.asked_for()
        if read.start is Start.LAST:
            asked = asked[-1:]
        has_source = any(map(read.covers, self.history.streams()))
        return read.follows and has_source and all(record.removals for record in asked)

    def await_open(self, reader: Reader, probed: str | None) -> None:
        read = reader.read
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            if not reader.is_open.wait(PROBE_S):
                if probed is not None:
                    self.history.append(probed)
            elif self.has_met_outage(reader):
                time.sleep(PROBE_S)
                reader.start()
            else:
                break
        read.opened = self.history.now()

    def has_met_outage(self, reader: Reader) -> bool:
        """Whether a reader has failed at its start for lack of time, as it may on a busy host."""
        is_doomed = reader.read.is_leaderless and not reader.read.follows
        is_empty = reader.is_done.is_set() and not reader.answer.labels
        return is_empty and reader.answer.error in ("unavailable", "timeout") and not is_doomed

    def finish(self) -> None:
        """Lets all readers get to the end, and judges them."""
        history = self.history
        for reader, oracle in self.oracles.items():
            streams = [stream for stream in history.streams() if reader.read.covers(stream)]
            if reader.read.follows and streams and not any(oracle.refusals_meanwhile()):
                reader.last_label = end_label(streams[-1])
            reader.is_released.set()
        history.write_ends()

        self.await_ends()
        history.observe_compaction()
        for reader in self.oracles:
            self.judge(reader)

    def await_ends(self) -> None:
        """Waits until all readers have ended, or none has delivered a record for a long time."""
        progress = -1
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline and not all(reader.is_done.is_set() for reader in self.oracles):
            time.sleep(0.05)
            delivered = sum(len(reader.answer.labels) for reader in self.oracles)
            if delivered > progress:
                progress = delivered
                deadline = time.monotonic() + PATIENCE_S

    def judge(self, reader: Reader) -> None:
        if reader.exception:
            raise reader.exception
        answer = copy.deepcopy(reader.answer)
        if not reader.is_done.is_set():
            answer.error = "hangs"

        got = answer.count if answer.count is not None else len(answer.labels)
        outcome = f"{got} records {answer.labels[:1] + answer.labels[1:][-1:]}, {answer.error or 'no error'}"
        self.world.log(f"{reader.read} -> {outcome} {answer.message} {answer.reports or ''}")
        self.world.counts[f"reads with {answer.error or 'no error'}"] += 1
        for fault in self.oracles[reader].judge(answer):
            self.findings.add(fault, f"{self.scene}: {reader.read} -> {outcome}")

    def close(self) -> None:
        for reader in self.oracles:
            reader.is_released.set()
            if not reader.is_done.is_set():
                reader.abort()
