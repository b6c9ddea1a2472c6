"""Collects violations, and dismisses those that a stalled host or an election explains."""

import enum
import threading
import time
from dataclasses import dataclass

from rules import Rule, Violation
from world import World

TICK_S = 0.05
# A thread that wakes this late has seen a stall. Nodes react to pauses of half a second.
STALL_S = 0.3


class Disturbance(enum.Enum):
    FAULT = enum.auto()
    ELECTION = enum.auto()
    STALL = enum.auto()


# How long consumers may feel a disturbance after its end. They leave a silent node after 5 to 8 s.
AFTERMATH_S = {Disturbance.FAULT: 10, Disturbance.STALL: 10, Disturbance.ELECTION: 3}


@dataclass(frozen=True)
class Suspicion:
    at: float
    violation: Violation
    excuses: tuple[Disturbance, ...]


class Findings:
    def __init__(self, world: World) -> None:
        self.world = world
        self.violations: list[Violation] = []
        self.suspicions: list[Suspicion] = []
        self.periods: dict[Disturbance, list[tuple[float, float]]] = {kind: [] for kind in Disturbance}
        # The clock of all bounds. It stands still while this process waits for a processor.
        self.host_time_s = 0.0

    def measure_host(self, stopped: threading.Event) -> None:
        last = time.monotonic()
        while not stopped.wait(TICK_S):
            now = time.monotonic()
            if now - last > TICK_S + STALL_S:
                self.note(Disturbance.STALL, since=last)
            self.host_time_s += TICK_S
            last = now

    def note(self, kind: Disturbance, since: float) -> None:
        self.world.log(f"{kind.name} within the last {time.monotonic() - since:.1f} s")
        self.periods[kind].append((since, time.monotonic()))

    def is_disturbed(self, at: float, *kinds: Disturbance) -> bool:
        return any(start <= at <= end + AFTERMATH_S[kind] for kind in kinds for start, end in self.periods[kind])

    def add(self, rule: Rule, problem: str, unless: tuple[Disturbance, ...] = ()) -> None:
        self.world.log(problem)
        self.suspicions.append(Suspicion(time.monotonic(), Violation(rule, problem), unless))

    def judge(self, phase: str) -> None:
        """Prints the first violations of each rule in a phase, whose disturbances are all noted."""
        rules = []
        while self.suspicions:
            suspicion = self.suspicions.pop(0)
            rule = suspicion.violation.rule
            if self.is_disturbed(suspicion.at, *suspicion.excuses):
                self.world.counts[f"excused {rule.name}"] += 1
                continue

            self.violations.append(suspicion.violation)
            rules.append(rule)
            if rules.count(rule) <= 5:
                place = f"seed {self.world.seed}, {phase}, {suspicion.at - self.world.began:.1f} s"
                print(f"{place}: {rule.name}: {suspicion.violation}")
