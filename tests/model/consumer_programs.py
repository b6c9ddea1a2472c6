"""Programs in Python and JavaScript that consume with a cursor, while they and the nodes are stopped and killed.

Each is a process of tests/clients/consuming.py or .mjs, which is started again whenever it ends. It prints `started`,
`handled PARTITION OFFSET` at the end of its work on each record, and why it ends: `failed`, `stopped` or `error CODE`.
"""

import itertools
import json
import signal
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random

from cluster import HOST, HTTP, NODES, port_of
from consumers.writer import final_reply
from languages import environment
from model import ADMIN
from ports import Ports
from rules import PATIENCE_S, Rule, equal, patiently, require
from world import World

# `consume`, with single records and with batches; `read` with commit="next"; and with commit="manual", which pulls
# ahead, without and with a transaction that copies the records.
MODES = ("consume", "batch", "next", "manual", "transaction")
WAITING_MODES = ("consume", "batch")
# The streams of each source, which has the name of its kind.
SOURCES = {"stream": ("stream",), "topic": ("topic", "topic/1", "topic/2")}
TIMEOUT_S = 1
OUTAGE_S = 2.5 * TIMEOUT_S
RESTART_PAUSE_S = 0.3
# The programs of each round begin with the records of all earlier ones.
ROUNDS_MAX = 3
MEAN_WRITE_PAUSE_S = 0.08


class Program:
    def __init__(self, world: World, name: str, kind: str, mode: str) -> None:
        self.world = world
        self.name = name
        self.kind = kind
        self.mode = mode
        self.random = Random(f"{world.seed} {name}")
        self.source = self.random.choice(sorted(SOURCES))

        # The number of handled records in each partition, which have no gaps.
        self.handled: Counter[int] = Counter()
        self.runs = 0
        self.failure_rate = 0.003
        self.is_needed = True
        # Set while the process obeys SIGINT.
        self.process: subprocess.Popen[str] | None = None
        self.stopped_by: signal.Signals | None = None
        # A signal for the moment at which the program has handled its next record, and so is at work.
        self.next_signal: signal.Signals | None = None
        # Set once this run has handled a record.
        self.has_begun = threading.Event()

    def __str__(self) -> str:
        return f"{self.name} ({self.kind}, {self.mode}, {self.source}, run {self.runs})"

    def keep_running(self) -> None:
        while self.is_needed:
            self.run()
            time.sleep(RESTART_PAUSE_S)

    def stop(self, number: signal.Signals) -> None:
        # A second interrupt would cut the program's clean-up short.
        if (process := self.process) and (not self.stopped_by or number == signal.SIGKILL):
            self.world.log(f"{self}: {number.name}")
            self.stopped_by = number
            process.send_signal(number)

    def command(self) -> list[str]:
        settings = {
            "urls": [f"https://{HOST}:{port_of(node, HTTP)}" for node in self.random.sample(NODES, len(NODES))],
            "token": self.world.ports.tokens[ADMIN],
            "ca": str(self.world.cluster.dir / "ca.crt"),
            "timeout_s": TIMEOUT_S,
            "source": self.source,
            "name": self.name,
            "mode": self.mode,
            "seed": self.random.random(),
            "work_s": self.random.choice((0.002, 0.015)),
            "failure_rate": self.failure_rate,
        }
        return [*self.world.languages.installation.commands("consuming")[self.kind], json.dumps(settings)]

    def run(self) -> None:
        self.runs += 1
        # The offset that each partition must go on with in this run.
        expected: dict[int, int] = {}
        end = ""

        with subprocess.Popen(self.command(), env=environment(), stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout
            try:
                for line in process.stdout:
                    if not self.is_needed:
                        return
                    match line.split():
                        case ["started"]:
                            self.stopped_by = None
                            self.process = process
                        case ["handled", partition, offset]:
                            self.on_handled(int(partition), int(offset), expected)
                        case _:
                            end = line.strip()
                process.wait(PATIENCE_S)
            finally:
                self.process = None
                self.has_begun.clear()
                process.kill()

        self.world.log(f"{self}: ends at {dict(self.handled)}: {end or process.returncode}")
        self.check_end(end, has_begun=bool(expected))

    def on_handled(self, partition: int, offset: int, expected: dict[int, int]) -> None:
        lost = offset - self.handled[partition]
        require(lost <= 0, Rule.HANDLED, f"{self} has lost {lost} records before {offset} of partition {partition}")
        equal(offset, expected.get(partition, offset), Rule.WHOLE, f"{self}: the next offset of partition {partition}")

        expected[partition] = offset + 1
        self.world.counts["handled again" if lost else "handled"] += 1
        self.handled[partition] = max(self.handled[partition], offset + 1)

        self.has_begun.set()
        if number := self.next_signal:
            self.next_signal = None
            self.stop(number)

    def check_end(self, end: str, has_begun: bool) -> None:
        match end.split()[:2]:
            case ["error", "unavailable" | "timeout"]:
                must_wait = has_begun and self.mode in WAITING_MODES
                require(not must_wait, Rule.CATCHES_UP, f"{self} does not wait out an outage: {end}")
            case ["error", code]:
                # An unanswered commit of an earlier run may arrive after this run has opened the cursor.
                require(code == "conflict" and self.runs > 1, Rule.RESUMES, f"{self}: {end}")
            case ["failed"]:
                pass
            case _:
                require(self.stopped_by, Rule.RESUMES, f"{self} ends by itself")
        self.world.counts[f"program ends: {' '.join(end.split()[:2]) or 'killed'}"] += 1


class Scene:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = Random(f"{world.seed} programs")
        self.written: dict[str, list[str]] = {name: [] for names in SOURCES.values() for name in names}
        self.serials = itertools.count()
        self.programs: list[Program] = []

    def create(self, name: str, partitions: int = 1) -> None:
        headers = {"content-type": "text/plain", "stream-partitions": str(partitions)}
        reply = final_reply(lambda: self.world.ports.http(ADMIN, f"PUT /v1/stream/{name}", b"", headers))
        require(reply.is_done, Rule.ACCEPTED, f"creating {name}: {reply}")

    def play_round(self, number: int) -> None:
        """Runs each mode once. Three rounds, or three seeds, run each mode in each kind of client."""
        kinds = self.world.languages.kinds
        self.programs = [
            Program(self.world, f"program-{number}-{mode}", kinds[(self.world.seed + number + at) % len(kinds)], mode)
            for at, mode in enumerate(MODES)
        ]
        for program in self.programs:
            self.create(program.name)

        events = [self.kill_programs, self.interrupt_programs, self.kill_node, self.outage]
        is_over = threading.Event()
        with ThreadPoolExecutor(len(MODES) + 1) as pool:
            writes = pool.submit(self.keep_writing, Random(self.random.random()), is_over)
            runs = [pool.submit(program.keep_running) for program in self.programs]
            try:
                for event in self.random.sample(events, len(events)):
                    time.sleep(self.random.uniform(0.3, 0.9))
                    event()
                is_over.set()
                writes.result()

                for program in self.programs:
                    program.failure_rate = 0
                for _ in patiently(Rule.HANDLED, "all programs to handle and commit all records"):
                    if any(run.done() for run in runs) or all(map(self.has_finished, self.programs)):
                        break
            finally:
                is_over.set()
                for program in self.programs:
                    program.is_needed = False
                    program.stop(signal.SIGKILL)
            for run in runs:
                run.result()

        for program in self.programs:
            self.check_outputs(program)

    def keep_writing(self, random: Random, is_over: threading.Event) -> None:
        ports = Ports(self.world.cluster, lambda _: None, Counter())
        while not is_over.wait(random.expovariate(1 / MEAN_WRITE_PAUSE_S)):
            name = random.choice(random.choice(list(SOURCES.values())))
            self.append(ports, name, [f"{name} {next(self.serials)}" for _ in range(random.choice((1, 1, 3, 25)))])

    def append(self, ports: Ports, name: str, texts: list[str]) -> None:
        headers = {"content-type": "application/x-ndjson", "idempotency-key": texts[0]}
        body = "\n".join(texts).encode()
        reply = final_reply(lambda: ports.http(ADMIN, f"POST /v1/log?stream={name}", body, headers, NODES[0]))
        require(reply.is_done, Rule.ACCEPTED, f"an append to {name}: {reply}")
        self.written[name] += texts

    def kill_programs(self) -> None:
        for program in self.random.sample(self.programs, 4):
            program.next_signal = signal.SIGKILL

    def interrupt_programs(self) -> None:
        for program in self.random.sample(self.programs, 3):
            program.next_signal = program.next_signal or signal.SIGINT

    def kill_node(self) -> None:
        self.world.restart(self.random.choice(NODES))

    def outage(self) -> None:
        # Best effort: the outage proves less if it meets a program that is still starting.
        for program in self.programs:
            if program.mode in WAITING_MODES:
                program.has_begun.wait(OUTAGE_S)

        victims = self.random.sample(NODES, self.random.choice((2, 3, 3)))
        self.world.log(f"kill {victims} for {OUTAGE_S} s")
        self.world.cluster.kill(*victims)
        time.sleep(OUTAGE_S)
        self.world.restart()

    def has_finished(self, program: Program) -> bool:
        counts = [len(self.written[name]) for name in SOURCES[program.source]]
        if any(program.handled[partition] < count for partition, count in enumerate(counts)):
            return False

        for partition, count in enumerate(counts):
            path = f"/v1/cursors/{program.name}?topic={program.source}&partition={partition}"
            reply = self.world.get(path, may_refuse=["not_found"])
            if not reply.is_done or reply.json()["offset"] < count:
                return False
        return True

    def check_outputs(self, program: Program) -> None:
        if program.mode != "transaction":
            return

        outputs = [line["text"] for line in self.world.get(f"/v1/log?stream={program.name}").lines()]
        for name in SOURCES[program.source]:
            copied = [text for text in outputs if text.split()[0] == name]
            equal(copied, self.written[name], Rule.HANDLED, f"{program}: the outputs for {name}")


def play(world: World, deadline: float) -> None:
    """Plays at least one round."""
    if not world.languages.kinds:
        return

    world.create_cluster("init")
    scene = Scene(world)
    for name, streams in SOURCES.items():
        scene.create(name, len(streams))

    for number in range(ROUNDS_MAX):
        world.step += 1
        scene.play_round(number)
        if time.monotonic() > deadline:
            break
