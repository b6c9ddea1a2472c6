"""Runs the phases in random order on one cluster, beside the background writes."""

import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random

from consumers.crowd import Crowd
from consumers.findings import Disturbance
from consumers.phases import PHASES
from consumers.writer import Writer
from model import ADMIN
from world import World

ROUNDS = 2
# The consumers that stay for the next phase, and those that join before it.
STAYING = 10
JOINING = 6
MEAN_WRITE_PAUSE_S = 0.1


def play(world: World, deadline: float, phases: Sequence[str]) -> None:
    """Prints the violations of all phases, and then raises the first one."""
    world.create_cluster("init")
    crowd = Crowd(world)
    crowd.writer.create_streams()
    crowd.writer.write_to_all_sources()
    crowd.writer.snapshot_and_trim(1)
    crowd.term = current_term(world)

    stopped = threading.Event()
    with ThreadPoolExecutor() as pool:
        pool.submit(crowd.findings.measure_host, stopped)
        writes = pool.submit(keep_writing, crowd.writer, stopped)
        try:
            for phase in schedule(world.seed, phases):
                run_phase(crowd, phase)
                if time.monotonic() > deadline or writes.done():
                    break
        finally:
            stopped.set()
            crowd.shrink(0)
        writes.result()

    if crowd.findings.violations:
        raise crowd.findings.violations[0]


def schedule(seed: int, phases: Sequence[str]) -> list[str]:
    random = Random(f"{seed} phases")
    rounds = [random.sample(phases, len(phases)) for _ in range(ROUNDS)]
    # After a fault, this phase must first wait for calm, which a short run has no time for.
    rounds[0].sort(key=lambda phase: phase != "calm")
    return [phase for order in rounds for phase in order]


def keep_writing(writer: Writer, stopped: threading.Event) -> None:
    while not stopped.wait(writer.random.expovariate(1 / MEAN_WRITE_PAUSE_S)):
        writer.write_randomly()


def run_phase(crowd: Crowd, phase: str) -> None:
    world = crowd.world
    world.step += 1
    world.random = Random(f"{world.seed} {world.step}")
    world.log(f"== {phase}")
    world.counts[phase] += 1
    began = time.monotonic()

    crowd.shrink(STAYING)
    crowd.join_randomly(JOINING)
    PHASES[phase](crowd)
    crowd.catch_up()

    term = current_term(world)
    if term != crowd.term:
        crowd.term = term
        crowd.findings.note(Disturbance.ELECTION, since=began)
    crowd.findings.judge(phase)


def current_term(world: World) -> int:
    """Asks by the command line, because the status over HTTP is cached."""
    status = world.read(lambda: world.cli(ADMIN, "status")).json()
    return max(int(node.get("term") or 0) for node in status["nodes"])
