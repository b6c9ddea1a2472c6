"""Consumers that run `graven read` or `graven key watch`, and thereby the Rust client."""

import json
import re
import subprocess
from random import Random

from consumers.consumer import Consumer
from consumers.findings import Disturbance, Findings
from consumers.history import Entry, Source, next_state
from consumers.writer import SNAPSHOT, final_reply
from model import ADMIN
from ports import Outcome, Reply, failure
from rules import PATIENCE_S, Rule, equal, require

# The `--timeout` of a read that does not follow: longer than the command waits for a leader.
SINGLE_READ_S = 4


class Command(Consumer):
    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        self.is_json = random.random() < 0.5
        self.process: subprocess.Popen[str] | None = None

    def stop(self) -> None:
        super().stop()
        if self.process:
            self.process.kill()

    def arguments(self) -> list[str]:
        if self.source.kind == "keys":
            return ["key", "watch", self.source.name, f"--from={self.start_option()}"]
        words = ["read", f"--from={self.start_option()}", f"--format={'json' if self.is_json else 'raw'}"]
        words += [f"--{self.source.kind}={self.source.name}"] if self.source.name else []
        words += [f"--node={self.node}"] if self.is_pinned else []
        words += ["--skip-trimmed"] if self.skips_trimmed else []
        return words

    def execute(self, *options: str, timeout_s: int = PATIENCE_S) -> Reply:
        cluster = self.world.cluster
        caller = self.source.caller
        home = cluster.dir if caller is ADMIN else cluster.dir / f"client-{caller.name}"
        words = [*self.arguments(), *options]
        self.request = " ".join(words)
        command = [str(cluster.program), "--json", f"--client={home}/client.toml", f"--timeout={timeout_s}s", *words]

        error = ""
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as self.process:
            assert self.process.stdout
            try:
                while not self.ended.is_set() and (line := self.process.stdout.readline().rstrip("\n")):
                    if line.startswith('{"error"'):
                        error = line
                    elif line.startswith("graven: "):
                        self.on_note(line)
                    elif line.startswith("{"):
                        self.on_line(json.loads(line))
                    else:
                        self.on_record(line)
                if not self.ended.is_set():
                    self.process.wait(PATIENCE_S)
            finally:
                self.process.kill()
        return failure(error.encode()) if self.process.returncode else Reply(Outcome.DONE)

    def on_note(self, note: str) -> None:
        if match := re.search(r'unread records of "(.*)" before its offset (\d+)', note):
            self.on_trimmed(int(match[2]), match[1])
        elif match := re.search(r"were trimmed; continuing at (\d+)", note):
            # Without the option, only the exit code counts as a report.
            if self.skips_trimmed:
                self.on_trimmed(int(match[1]))
        else:
            self.report(Rule.STEADY, note, unless=tuple(Disturbance))


class Follower(Command):
    moves_itself = True

    def read(self) -> None:
        reply = self.execute() if self.source.kind == "keys" else self.execute("--follow")
        if reply.is_done:
            self.on_closed()
        else:
            require(self.is_pinned or not reply.is_transient, Rule.CATCHES_UP, f"gives up: {reply}")
            self.on_failure(reply)


class PinnedFollower(Follower):
    moves_itself = False

    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        self.is_pinned = True


class SingleRead(Command):
    """A read without `--follow`, which must fail or print all that was acknowledged before it."""

    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        self.is_pinned = random.random() < 0.5

    def read(self) -> None:
        end = self.source.acknowledged()
        reply = self.execute(timeout_s=SINGLE_READ_S)
        if reply.is_done:
            self.on_end(end)
        else:
            self.on_failure(reply)
        self.ended.set()

    def has_reached(self, end: int) -> bool:
        return self.ended.is_set()


class CursorFollower(Command):
    """Ends after some records. The next command has only the cursor to tell it where to go on."""

    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        if source.kind == "topic" or self.next < source.first_intact():
            self.begin_at_start()
        self.first_start = super().start_option()

    def start_option(self) -> str:
        return self.first_start

    def read(self) -> None:
        reply = self.execute("--follow", f"--cursor=cursor-{self.number}", f"--count={self.random.randint(10, 150)}")
        if not reply.is_done:
            self.on_failure(reply)
            # The cursor may lag after a failure, so another command could repeat records.
            self.ended.set()


class StateBuilder(Command):
    """Loads the snapshot and follows the log from there. Starts over if a trim overtakes it."""

    moves_itself = True

    def read(self) -> None:
        file = self.world.cluster.home / f"{SNAPSHOT}-{self.number}"
        reply = final_reply(lambda: self.ports.cli(ADMIN, "snapshot", "get", SNAPSHOT, "--output", file))
        require(reply.is_done, Rule.STATE, f"gets no snapshot: {reply}")
        self.state = int(file.read_text())
        self.next = reply.json()["offset"]
        self.is_json = self.is_at_start = self.skips_trimmed = False
        self.world.counts["loaded snapshots"] += 1

        reply = self.execute("--follow")
        is_overtaken = reply.code == "trimmed" and self.source.entries[self.next].is_trimmed_from_log
        require(is_overtaken, Rule.RESUMES, f"ends at offset {self.next}: {reply}")

    def on_record(self, text: str) -> Entry:
        entry = super().on_record(text)
        equal(self.state, entry.state_before, Rule.STATE, f"the state before offset {entry.serial}")
        self.state = next_state(self.state, text)
        return entry
