"""Node directories that the real cp, tar and rsync have copied: in two passes, and over newer directories.

GRAVEN_SEED sets the first seed, and GRAVEN_SECONDS the time after which no seed begins.
"""

import contextlib
import itertools
import json
import os
import time
from collections.abc import Callable
from random import Random

from installation import Installation, blocks

from nodes import Cluster, need, wait_for

SETTINGS = "--set raft.election_ms=1000 --set wal.segment_bytes=512K"
RECORD_BYTES = 16 << 10
# Numbers of records that end in the same segment, in the next one, among the spares, and beyond the spares.
AMOUNTS = (2, 40, 200, 1200)
# Each command copies the directory {source} into {target}, and deletes nothing there.
OVERWRITING = (
    "cp -a {source} {target}",
    "tar -C {source}/.. -cSf - {name} | tar -C {target} -xpf -",
    "rsync -a --checksum {source} {target}",
    "rsync -aS --ignore-times {source} {target}",
)
COPIERS = (*OVERWRITING, "cp -au --sparse=always {source} {target}")


class Log:
    """The records that the cluster must have."""

    def __init__(self, site: Installation) -> None:
        self.site = site
        self.first_offset = 0
        self.records: list[str] = []

    def append(self, count: int) -> None:
        records = [f"{os.urandom(RECORD_BYTES // 2).hex()}\n" for _ in range(count)]
        self.site.must("graven append --batch 8 --timeout 60s", "".join(records))
        self.records += records

    def trim(self) -> None:
        """Trims all records, and waits until the nodes have deleted most of their segments."""
        self.first_offset = len(self.records)
        self.site.patiently(f"graven trim --before {self.first_offset}")

        def has_deleted(name: str) -> bool:
            listed = self.site.run(f"graven wal inspect --json hosts/{name}/data").stdout
            # Segments go only up to a checkpoint, and a segment holds about 32 records.
            return bool(listed) and json.loads(listed)["first_offset"] >= self.first_offset - 100

        wait_for("the deletion of segments", lambda: all(map(has_deleted, self.site.names)), 30, 0.05)

    def check(self) -> None:
        for name in self.site.names:
            read = self.site.patiently(f"graven read -q --linearizable --node {name}")
            assert read == "".join(self.records[self.first_offset :]), f"{name} has other records than it should"


def copier(random: Random, name: str, source: str, target: str, lines: tuple[str, ...] = COPIERS) -> str:
    line = random.choice(lines).format(name=name, source=f"{source}/{name}", target=target)
    print(f"    {line}")
    return line


def write_and_trim(log: Log, random: Random) -> None:
    log.append(random.choice(AMOUNTS))
    log.trim()
    log.append(random.choice(AMOUNTS[:2]))


def move_in_two_passes(log: Log, random: Random) -> None:
    """The first pass copies the running node, so the target keeps the files that the node deletes later."""
    site = log.site
    name = random.choice(site.names)
    data = f"hosts/{name}/data"
    site.must("mkdir target")
    # The copier fails if the node deletes a file meanwhile.
    site.run(copier(random, name, "hosts", "target"))
    write_and_trim(log, random)

    site.stop(name)
    site.must(copier(random, name, "hosts", "target"))
    site.must(f"rm -r hosts/{name}; mv target/{name} hosts; rmdir target")

    for line in f"wal verify {data}", f"wal inspect {data}", f"doctor --config hosts/{name}/graven.toml":
        assert (done := site.run(f"graven {line}")).returncode != 6, f"{line}: {done.stdout[-500:]}{done.stderr}"
    assert "nothing to repair" in site.must(f"graven wal repair {data} {random.choice(('', '--accept-data-loss'))}")
    if random.random() < 0.3:
        plan = site.run(f"graven recover --config hosts/{name}/graven.toml")
        assert plan.returncode == 2 and "--accept-data-loss" in plan.stderr, plan.stderr
    site.start(name)


def move_by_the_manual(log: Log, random: Random) -> None:
    site = log.site
    name = random.choice(site.names)
    steps = blocks("operate/members.md", "Move a node's files")
    first, second, switch, start = (step.replace("n2", name).replace("/mnt/new", "new") for step in steps)
    site.must("mkdir new; mount -t tmpfs none new")

    site.run(first.replace("/var/lib/graven", "hosts"))
    write_and_trim(log, random)
    for step in second, switch, start:
        site.type(step)
    log.check()

    site.stop(name)
    site.must(f"umount hosts/{name}; cp -a new/{name} hosts; umount new; rm -r new hosts/{name}.moved")
    site.start(name)


def put_cold_copy_back(log: Log, random: Random) -> None:
    """The operator may first unpack the copy over the nodes. A refusal must then lead to the manual's steps."""
    site = log.site
    stop, pack, unpack, mark, start = blocks("operate/backup.md", "Cold copies")

    def on_each_host(*steps: str) -> None:
        for step, name in itertools.product(steps, site.names):
            site.type(step.replace("n1", name))

    on_each_host(stop, pack)
    copied = list(log.records)
    first_offset = log.first_offset
    log.append(random.choice(AMOUNTS))
    if random.random() < 0.5:
        log.trim()
    on_each_host(stop)

    if random.random() < 0.3 or is_refused_over_nodes(site, random):
        on_each_host(unpack)
    on_each_host(mark, start)
    site.must("rm -rf ./*.tar hosts/*/data.*")
    log.records = copied
    log.first_offset = first_offset


def is_refused_over_nodes(site: Installation, random: Random) -> bool:
    refusals = []
    for name in site.names:
        site.must(f"mkdir cold; tar -C cold -xpf {name}-cold.tar")
        site.must(copier(random, name, "cold", "hosts", OVERWRITING) + "; rm -r cold")
        marked = site.run(f"graven recover --config hosts/{name}/graven.toml --cold-copy")
        if marked.returncode != 0:
            assert "member replace" not in marked.stderr, f"the remedy needs a leader: {marked.stderr}"
            refusals.append(marked)

    # Several nodes would first ask each other for the entries that seem to be lost.
    if refusals and site.names == ["n1"]:
        refusal = site.try_start("n1")
        assert refusal, "the start accepts what `recover` has refused"
        refusals.append(refusal)

    for refusal in refusals:
        assert refusal.returncode == 6 and '"Cold copies"' in refusal.stderr, refusal.stderr
    print(f"    {len(refusals)} refusals")
    return bool(refusals)


STEPS: list[Callable[[Log, Random], None]] = [
    move_in_two_passes,
    move_in_two_passes,
    move_by_the_manual,
    put_cold_copy_back,
]


def play(site: Installation, seed: int) -> None:
    random = Random(seed)
    nodes = 3 if seed % 3 == 1 else 1
    print(f"GRAVEN_SEED={seed}: {nodes} nodes")
    site.create(nodes, SETTINGS)
    log = Log(site)
    log.append(random.choice(AMOUNTS[:3]))

    named = os.environ.get("GRAVEN_STEPS")
    steps = [step for step in STEPS if not named or step.__name__ in named.split(",")]
    for step in random.sample(steps, len(steps)):
        print(f"  {step.__name__}")
        step(log, random)
        log.append(1)
        log.check()


def copied_directories(cluster: Cluster) -> None:
    need("rsync", "tar")
    seconds = float(os.environ.get("GRAVEN_SECONDS", 3600 if os.environ.get("GRAVEN_LONG") == "1" else 10))
    deadline = time.monotonic() + seconds

    for seed in itertools.count(int(os.environ.get("GRAVEN_SEED", "0"))):
        with contextlib.closing(Installation(cluster.program.resolve())) as site:
            play(site, seed)
        # The scenario's working directory is its own.
        site.must("rm -r ./*")
        if time.monotonic() > deadline:
            return
