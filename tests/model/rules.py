"""The rules that a run can find violated, and deadlines for the rules about liveness."""

import enum
import os
import time
from collections.abc import Iterator

# The deadline of every wait. Only a failing run waits this long.
PATIENCE_S = int(os.environ.get("GRAVEN_PATIENCE") or 90)


class Rule(enum.Enum):
    KEPT = "an acknowledged record stays unless a rule allowed its removal"
    SAME = "every port and node shows what was acknowledged, and nothing that was refused or removed"
    ACCEPTED = "a valid request is accepted"
    REFUSED = "an invalid request is refused"
    LIMIT = "a refusal at a limit names that limit, and has changed nothing"
    RIGHTS = "a caller stays within its rights"
    SHARE = "a restricted caller stays within its share of the disk"
    ONCE = "an idempotent producer can continue, and each of its batches is stored once"
    SEQUENCE = "a used sequence number gives a retry its first answer, refuses another write, and changes nothing"
    RESUMES = "a reader that has missed nothing can resume"
    OPTIONS = "a read's options give the same records and the same end by every way in, also across reconnections"
    NO_SKIP = "a position never skips records silently, also after a drop or a restore"
    TABLE = "a replay of a compacted topic that is told of no loss ends in a table that existed during it"
    WHOLE = "a consumer gets exactly its source's records, in order and once, or is told that it does not"
    STATE = "a state that is built from a snapshot and the records after it is right"
    WATERMARK = "a Kafka leader reports no high watermark below an acknowledged record"
    STEADY = "no consumer reconnects without a fault"
    CATCHES_UP = "every consumer catches up while a majority is healthy, and ends with its stream"
    LEAVES = "graven's clients promptly leave a node whose disk hangs"
    CURSOR = "a cursor is where its consumers left it"
    HANDLED = "a program handles each record at least once, and its transactions store each output exactly once"
    DELIVERY = "a queue delivers each record until it is acknowledged, to one worker at a time"
    ORDER = "an ordered queue has one hold in each partition, and its records are finished in order"
    DEAD_LETTER = "a record becomes a dead letter once, and only after its deliveries failed"
    GROUP = "a group keeps its members and offsets, whatever other applications do"
    SPACE = "the space of dropped and trimmed records comes back, also on a full disk"
    REMEDY = "drops and trims work on a full disk"
    ADVICE = "the first hold is the largest, and its remedy is accepted and brings room back"
    LOCAL_READ = "a node without a leader serves its committed records"
    LIVE = "a majority of the nodes answers, and no node ends by itself"


class Violation(Exception):
    def __init__(self, rule: Rule, problem: str) -> None:
        super().__init__(problem)
        self.rule = rule


def require(condition: object, rule: Rule, problem: str) -> None:
    if not condition:
        raise Violation(rule, problem)


def equal(actual: object, expected: object, rule: Rule, what: str) -> None:
    if actual != expected:
        raise Violation(rule, f"{what}: got {actual!r:.400}, expected {expected!r:.400}")


def patiently(rule: Rule, what: str) -> Iterator[None]:
    """Yields with growing pauses until the caller leaves the loop. Reaching the deadline violates `rule`."""
    deadline, pause_s = time.monotonic() + PATIENCE_S, 0.05
    while time.monotonic() < deadline:
        yield
        time.sleep(pause_s)
        pause_s = min(pause_s * 1.5, 0.5)
    raise Violation(rule, f"waited {PATIENCE_S} s for {what}")
