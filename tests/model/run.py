#!/usr/bin/env python3
"""The model test: seeded random requests to real nodes under faults, compared with a model. See tests/README.md."""

import argparse
import importlib
import itertools
import os
import pkgutil
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NoReturn

import advice
import consumer_programs
import features
import full_tables
import log_retention
import read_options
import readers
import replays
import rights
import s3
import sequences
from cluster import NODES, RETENTION_BYTES, Cluster
from consumers import disks, rounds
from consumers.phases import PHASES, WITH_SOUND_DISKS
from languages import Installation
from rules import Violation
from whole import scenes
from world import EVENTS, Action, World

# Plays until a deadline.
Part = Callable[[World, float], None]

# Requests in a round, which has each event as often as it asks for. A round takes about a minute.
ROUND_REQUESTS = 400
# The pause between requests. It saves processor time, and lets retention and the archive run in between.
PAUSE_S = 0.015
# The parts that have a roomy cluster and episodes of their own.
EPISODES: dict[str, Part] = {
    "replays": replays.play,
    "tables": full_tables.play,
    "retention": log_retention.play,
    "advice": advice.play,
    "sequences": sequences.play,
    "reads": read_options.play,
    "rights": rights.play,
    "whole": scenes.play,
    "programs": consumer_programs.play,
}
PARTS = (*EPISODES, "readers", "features")
UNSHARE = ("unshare", "--net", "--mount", "--propagation", "private")


@dataclass(frozen=True)
class Plan:
    """The run of one cluster."""

    seed: int
    # A key of `EPISODES`, "readers" for readers.py, "consumers", or "features" for all else.
    part: str
    has_bucket: bool
    deadline: float
    installation: Installation
    # The tables that the part "tables" fills; without any, its seed chooses.
    tables: tuple[str, ...] = ()
    # The phases of the part "consumers".
    phases: tuple[str, ...] = ()


def parse_options() -> argparse.Namespace:
    seconds = 3600 if os.environ.get("GRAVEN_LONG") == "1" else 60
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the graven program")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="the seed of the first cluster")
    parser.add_argument("--seconds", type=float, default=seconds, help="no step begins after this time")
    parser.add_argument("--seeds", type=int, help="the most clusters to run, with successive seeds")
    parser.add_argument("--keep-going", action="store_true", help="continue with the next seed after a failure")
    parser.add_argument("--bucket", action=argparse.BooleanOptionalAction, help="default: every third cluster has one")
    parser.add_argument(
        "--part", choices=[*PARTS, "consumers"], help="default: readers, programs, features; if long, all but consumers"
    )
    parser.add_argument("--phase", choices=PHASES, action="append", help="run only this phase of the consumers")
    parser.add_argument("--table", choices=[*full_tables.EPISODES, "all"], action="append", help="fill only this table")
    parser.add_argument("--python", type=Path, help="a Python with the dependencies of clients/python")
    parser.add_argument("--js", type=Path, help="the directory in which build-js has compiled the JavaScript client")
    parser.add_argument("--in-namespaces", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def obstacle() -> str | None:
    """Why the test cannot run on this machine."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "needs root on Linux, to mount small disks"
    if missing := [name for name in ("unshare", "setpriv", "mount", "ip") if not shutil.which(name)]:
        return f"needs {', '.join(missing)}"
    probe = subprocess.run([*UNSHARE, "true"], capture_output=True, text=True, check=False)
    return f"needs namespaces: {probe.stderr.strip()}" if probe.returncode else None


def schedule(seed: int) -> list[Action | None]:
    """The steps of a seed; `None` is a random request. Most seeds have several rounds, so that state ages."""
    generator = random.Random(f"{seed} schedule")
    steps: list[Action | None] = [None] * 40
    for _ in range(generator.choice((1, 2, 2, 4))):
        mixed: list[Action | None] = [action for action, times in EVENTS.items() for _ in range(times)]
        mixed += [None] * ROUND_REQUESTS
        generator.shuffle(mixed)
        steps += mixed
    return steps


def play(world: World, deadline: float) -> None:
    world.create_cluster("init")
    archived: set[str] = set()
    for action in schedule(world.seed):
        if time.monotonic() > deadline:
            break
        world.perform(action)
        archived.update(file.name for file in world.cluster.archive_files(NODES[0]))
        time.sleep(PAUSE_S)
    world.counts["archive files"] += len(archived)
    world.restart()
    world.audit()


def report(world: World, error: Exception, program: Path, plan: Plan) -> str:
    """Prints a failure with the requests that led to it, and returns the name of the rule."""
    if isinstance(error, Violation):
        name, rule = error.rule.name, error.rule.value
    else:
        name, rule = "ERROR", "answers have the documented form, and the test itself has no bug"
        traceback.print_exception(error, file=sys.stdout)
    log = world.cluster.home / "requests.log"
    log.write_text("\n".join(world.history) + "\n")
    # Repeated attempts of one request are shown once.
    lines = [list(same)[-1] for _, same in itertools.groupby(world.history, lambda line: line.split(": ", 1)[1])]
    subject = next((name for name in world.model.topics if name in str(error)), world.focus)
    is_read = re.compile(r": (GET|Fetch|ListOffsets|OffsetFetch|DescribeGroups|graven read) ").search
    earlier = [line for line in lines[:-15] if (subject in line or ": == " in line) and not is_read(line)]
    print(f"FAILED seed {world.seed}, step {world.step}, after {time.monotonic() - world.began:.0f} s")
    print(f"rule {name}: {rule}\n    {error}")
    print(f"earlier faults, and writes to {subject}:", *earlier[-40:], sep="\n    ")
    print("last requests:", *lines[-15:], sep="\n    ")
    print(f"all requests, and the nodes' logs and files: {log.parent}")
    command = ["python3", sys.argv[0], str(program), f"--seed={world.seed}", "--seeds=1", "--seconds=3600"]
    command += ["--bucket"] if world.cluster.bucket else ["--no-bucket"]
    command += [f"--part={plan.part}", *(f"--table={table}" for table in plan.tables)]
    command += [f"--phase={phase}" for phase in plan.phases if plan.phases != tuple(PHASES)]
    command += [f"--{language}={path}" for language, path in vars(plan.installation).items() if path]
    print(f"repeat: {shlex.join(command)}")
    return name


def run_seed(program: Path, plan: Plan, counts: Counter[str]) -> str | None:
    """Runs one cluster. Returns the rule that it violated, and keeps its directory in that case."""
    home, violated = Path(tempfile.mkdtemp(prefix=f"graven-model-{plan.seed}-")), None
    is_roomy = plan.part in (*EPISODES, "consumers")
    cluster = Cluster(program.resolve(), home, plan.seed, plan.has_bucket, is_roomy)
    if plan.part == "retention":
        cluster.retention_bytes = RETENTION_BYTES
    world = World(plan.seed, cluster, counts, plan.installation)
    try:
        fill_tables = partial(full_tables.play, tables=plan.tables)
        parts: dict[str, Part] = {**EPISODES, "tables": fill_tables, "readers": readers.play, "features": play}
        parts["consumers"] = partial(rounds.play, phases=plan.phases)
        parts[plan.part](world, plan.deadline)
    except Exception as error:
        violated = report(world, error, program, plan)
        cluster.save_data()
    finally:
        world.languages.close()
        cluster.close()
        if not violated:
            shutil.rmtree(home)
    return violated


def skip(reason: str) -> None:
    print(f"SKIPPED: {reason}")
    if os.environ.get("GRAVEN_NO_SKIP") == "1":
        sys.exit(1)


def run(options: argparse.Namespace) -> int:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for module in ["checks", "faults", *(f"features.{it.name}" for it in pkgutil.iter_modules(features.__path__))]:
        importlib.import_module(module)

    phases = tuple(options.phase or (PHASES if options.part == "consumers" else ()))
    if phases:
        options.part = "consumers"
        options.bucket = bool(options.bucket)
        if not disks.can_delay_syncs():
            skip("the slow disks of the model test need strace")
            phases = tuple(phase for phase in phases if PHASES[phase] in WITH_SOUND_DISKS)

    if options.bucket is None and not s3.program():
        skip("the model test's bucket needs MinIO")
        options.bucket = False
    installation = Installation(options.python, options.js)
    for language, path in vars(installation).items():
        if not path:
            skip(f"a client of the model test needs --{language}")

    tables = tuple(full_tables.EPISODES if "all" in (options.table or ()) else options.table or ())
    if tables:
        options.part = "tables"
        options.seeds = options.seeds or 1

    # On a busy host, one of the episodes would take all the time of a short run.
    usual_parts = PARTS if options.seconds >= 600 else ("readers", "programs", "features")
    parts = (options.part,) if options.part else usual_parts

    # The readers leave most of a short run to the features.
    readers_s = options.seconds if options.part else min(options.seconds / 5, 60)

    deadline = time.monotonic() + options.seconds
    counts: Counter[str] = Counter()
    failures: defaultdict[str, list[int]] = defaultdict(list)
    for seed in itertools.islice(itertools.count(options.seed), options.seeds):
        print(f"seed {seed}")
        has_bucket = (seed - options.seed) % 3 == 0 if options.bucket is None else options.bucket
        for part in parts:
            plan = Plan(seed, part, has_bucket, deadline, installation, tables, phases)
            if part in EPISODES:
                # Each scene of "whole" has another event, and each round of "programs" other clients. So a run of
                # only such a part plays them all.
                share = 1 if options.part in ("whole", "programs") else 60
                end = min(deadline, time.monotonic() + options.seconds / share)
                plan = replace(plan, has_bucket=bool(options.bucket), deadline=end)
            elif part == "readers":
                plan = replace(plan, has_bucket=False, deadline=min(deadline, time.monotonic() + readers_s))
            counts["clusters"] += 1
            if rule := run_seed(options.program, plan, counts):
                failures[rule].append(seed)

        if time.monotonic() > deadline or (failures and not options.keep_going):
            break
    print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    for rule, seeds in sorted(failures.items()):
        print(f"violated {rule}: seeds {seeds}")
    print("FAILED" if failures else "ok")
    return 1 if failures else 0


def main() -> NoReturn:
    options = parse_options()
    if options.in_namespaces:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda number, _: sys.exit(128 + number))
        # An ignored SIGCHLD would hide the exit codes of commands.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for name in ("GRAVEN_CLIENT", "GRAVEN_STDERR_FILE", "NOTIFY_SOCKET", "JOURNAL_STREAM"):
            os.environ.pop(name, None)
        sys.exit(run(options))
    if reason := obstacle():
        skip(f"the model test {reason}")
        sys.exit(0)
    os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, "-Bu", *sys.argv, "--in-namespaces"])


if __name__ == "__main__":
    main()
