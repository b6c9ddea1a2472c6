"""Shows that a cluster answers only after a majority has synced.

strace counts the syncs of the three nodes while one record is in flight. Without a delay, each
answer must have at least two syncs. With the syncs of any two nodes delayed, there may be only one
answer for each delay. Delays would also slow down a system that syncs on a timer and answers
without waiting. So a peer fails the proof too if it syncs far more often than it answers.
"""

import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

from bench import Process
from fastest_clusters import Cluster, Load, Peer
from figures import Failed

SYNC_CALLS = "fdatasync,fsync,msync"
DELAY_MS = 300
TRIAL_MS = 1500
# More syncs than this for each answer, plus a few for files and votes, come from a timer. graven
# has no such mode, but also syncs the zeros with which it prepares segments.
SYNCS_PER_ANSWER_MAX = 5
OTHER_SYNCS = 20


@dataclass(frozen=True)
class Trial:
    answers: int
    # Of each node.
    syncs: list[int]


@dataclass(frozen=True)
class Proof:
    syncs_per_answer: float
    # The trial that contradicts the proof.
    flaw: str | None


def traced(node: Process, trace: Path, is_delayed: bool) -> AbstractContextManager[None]:
    delay = ["-e", f"inject={SYNC_CALLS}:delay_enter={1000 * DELAY_MS}"] if is_delayed else []
    return straced(node, trace, ["-e", f"trace={SYNC_CALLS}", *delay])


@contextmanager
def straced(node: Process, trace: Path, options: list[str]) -> Iterator[None]:
    command = ["strace", "-f", *options, "-o", str(trace), "-p", str(node.process.pid)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
        try:
            assert strace.stderr
            if "attached" not in (line := strace.stderr.readline()):
                raise Failed(line)
            yield
        finally:
            strace.send_signal(signal.SIGINT)
            strace.communicate()


def run_trial(cluster: Cluster, delayed: tuple[int, ...]) -> Trial:
    """Appends while the nodes with these positions in `cluster.processes` have slow syncs."""
    nodes = cluster.processes[:3]
    traces = [cluster.home / f"trace{position}" for position in range(3)]

    with (
        traced(nodes[0], traces[0], 0 in delayed),
        traced(nodes[1], traces[1], 1 in delayed),
        traced(nodes[2], traces[2], 2 in delayed),
    ):
        result = cluster.run(cluster.variants[0], Load(1, 64), TRIAL_MS)

    # Lets the delayed nodes catch up.
    time.sleep(2 * DELAY_MS / 1000)
    return Trial(round(result.rate * TRIAL_MS / 1000), [trace.read_text().count("sync(") for trace in traces])


def prove(cluster: Cluster) -> Proof:
    answers_max = TRIAL_MS // DELAY_MS
    plain = run_trial(cluster, ())
    syncs_per_answer = sum(plain.syncs) / max(plain.answers, 1)
    if plain.answers <= answers_max or syncs_per_answer < 2:
        return Proof(syncs_per_answer, f"without a delay: {plain}")

    for majority in combinations(range(3), 2):
        trial = run_trial(cluster, majority)
        has_timer = isinstance(cluster, Peer) and max(trial.syncs) > SYNCS_PER_ANSWER_MAX * trial.answers + OTHER_SYNCS
        if trial.answers > answers_max or has_timer:
            return Proof(syncs_per_answer, f"with delayed syncs on the nodes {majority}: {trial}")
    return Proof(syncs_per_answer, None)
