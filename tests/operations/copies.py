"""Node directories that the real cp, tar and rsync have copied: in two passes, over older and newer ones, and over
those of another history. Also the space that a node takes after a sparse copy, a reflink, or a change of its
segments' size.

GRAVEN_SEED sets the first seed, and GRAVEN_SECONDS the time after which no seed begins.
"""

import contextlib
import itertools
import json
import os
import re
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random

from installation import Installation, advised, blocks
from refused_writes import fill

from nodes import MIB, Cluster, Skipped, need, wait_for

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
# Options with which rsync leaves a copy as an interruption would: it goes through the names in alphabetical order.
UNFINISHED = ("--exclude released", "--include '*/' --include '*.seg' --exclude '*'")
SPARSE_COPIERS = ("cp -a --reflink=never --sparse=always {source} {target}", "rsync -aS {source} {target}")
# Among them are the temporary file of an interrupted rsync, and names that begin like the node's own.
FOREIGN_FILES = (
    "NOTE",
    ".0000000000000002.seg.Xy12Ab",
    "0000000000000001.seg.bak",
    "checkpoint-old",
    "released~",
    "lost+found/#12",
)
DATA = Path("hosts/n1/data")
BALLAST = Path("hosts/ballast")
FILE_SYSTEMS = ("mkfs.ext4 -q -b 4096 -m 0", "mkfs.xfs -q -m reflink=1")


class Log:
    """The records that the cluster must have."""

    def __init__(self, site: Installation) -> None:
        self.site = site
        self.first_offset = 0
        self.records: list[str] = []

    def append(self, count: int, batch: int = 8) -> None:
        records = [f"{os.urandom(RECORD_BYTES // 2).hex()}\n" for _ in range(count)]
        self.site.must(f"graven append --batch {batch} --timeout 60s", "".join(records))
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

    def grow(self, random: Random) -> None:
        """Appends and perhaps trims. The log then ends with records that are not trimmed."""
        if random.random() < 0.9:
            # A history with fewer entries than another one can still have more segments.
            count = random.choice(AMOUNTS[1:])
            self.append(count, 24 if count == AMOUNTS[-1] else random.choice((1, 8)))
            self.trim()
        self.append(random.choice(AMOUNTS[:3]))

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


def leave_foreign_file(site: Installation, random: Random) -> None:
    """The file belongs to root, and the node may not read it."""
    file = Path(f"hosts/{random.choice(site.names)}/data/{random.choice(FOREIGN_FILES)}")
    file.parent.mkdir(mode=0o700, exist_ok=True)
    file.write_text("not the node's")
    os.chown(file, 0, 0)
    file.chmod(0o600)


def copy_first_pass(site: Installation, name: str, random: Random) -> None:
    """The target keeps the files that the node deletes later. It is a copy of the running node, or a cold one."""
    site.must("mkdir target")
    if random.random() < 0.7:
        # The copier fails if the node deletes a file meanwhile.
        site.run(copier(random, name, "hosts", "target"))
        return

    site.stop(name)
    site.must(copier(random, name, "hosts", "target"))
    site.start(name)


def copy_second_pass(site: Installation, name: str, random: Random) -> None:
    site.stop(name)
    site.must(copier(random, name, "hosts", "target"))
    site.must(f"rm -r hosts/{name}; mv target/{name} hosts; rmdir target")


def move_in_two_passes(log: Log, random: Random) -> None:
    site = log.site
    name = random.choice(site.names)
    data = f"hosts/{name}/data"
    copy_first_pass(site, name, random)
    write_and_trim(log, random)
    copy_second_pass(site, name, random)

    for line in f"wal verify {data}", f"wal inspect {data}", f"doctor --config hosts/{name}/graven.toml":
        assert (done := site.run(f"graven {line}")).returncode != 6, f"{line}: {done.stdout[-500:]}{done.stderr}"
    assert "nothing to repair" in site.must(f"graven wal repair {data} {random.choice(('', '--accept-data-loss'))}")
    if random.random() < 0.3:
        plan = site.run(f"graven recover --config hosts/{name}/graven.toml")
        assert plan.returncode == 2 and "--accept-data-loss" in plan.stderr, plan.stderr
    site.start(name)


def damage_after_two_passes(log: Log, random: Random) -> None:
    """The advice for a single node may cost the damaged record, but none before it."""
    site = log.site
    if site.names != ["n1"]:
        return
    copy_first_pass(site, "n1", random)
    write_and_trim(log, random)
    last = os.urandom(20).hex()
    site.must("graven append --timeout 60s", f"{last}\n")
    copy_second_pass(site, "n1", random)

    for file in DATA.glob("*.seg"):
        if last.encode() in (content := file.read_bytes()):
            file.write_bytes(content.replace(last.encode(), b"x" * len(last)))

    # A start does not read sealed segments.
    if not (refusal := site.try_start("n1")):
        site.stop("n1")
    if not refusal or random.random() < 0.5:
        refusal = site.run(f"graven wal verify {DATA}")
    assert refusal.returncode == 6, refusal.stderr
    site.must(advised(refusal.stderr, "graven wal repair"))
    site.start("n1")


def unfinished_second_pass(log: Log, random: Random) -> None:
    """The first advice must be to copy again, and a repair must not prefer the leftovers to the live records."""
    site = log.site
    name = random.choice(site.names)
    data = f"target/{name}/data"
    directories = f"hosts/{name}/ target/{name}/"
    copy_first_pass(site, name, random)
    write_and_trim(log, random)
    log.check()
    site.stop(name)
    site.must(f"rsync -a --checksum {random.choice(UNFINISHED)} {directories}")

    refusal = site.run(f"graven wal verify {data}")
    live = stored(Path(data).glob("*.seg"), log.records[log.first_offset :])
    site.run(f"graven wal repair --accept-data-loss {data}")
    assert stored(Path(data).glob("*.seg"), live) == live, "the repair has taken live records out of the log"

    advice = advised(refusal.stderr.split("--accept-data-loss")[0], "rsync") if refusal.returncode else "rsync -ac"
    site.must(f"{advice} {directories}")
    site.must(f"rm -r hosts/{name}; mv target/{name} hosts; rmdir target")
    site.start(name)


def stored(files: Iterable[Path], records: list[str]) -> list[str]:
    """Those of the first and last few `records` that one of `files` contains."""
    sample = records if len(records) <= 6 else records[:3] + records[-3:]
    found = set()
    for file in files:
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            content = file.read_bytes()
            found |= {record for record in sample if record[:64].encode() in content}
    return [record for record in sample if record in found]


def mix_two_histories(log: Log, random: Random) -> None:
    """The cluster returns to a cold copy and goes on. Then the files of its two histories are copied together."""
    site = log.site
    site.stop(*site.names)
    site.must("cp -a hosts cold")
    common = list(log.records)
    first_offset = log.first_offset

    start_all(site)
    log.grow(random)
    log.check()
    abandoned = set(log.records[len(common) :])
    site.stop(*site.names)
    site.must("mv hosts abandoned; mv cold hosts")

    for name in site.names:
        site.must(f"graven recover --config hosts/{name}/graven.toml --cold-copy")
    log.records = common
    log.first_offset = first_offset
    fork = len(common)
    start_all(site)
    log.grow(random)
    log.check()
    site.stop(*site.names)
    site.must("mv hosts live")

    live = log.records[max(fork, log.first_offset) :]
    for source, target in ("live", "abandoned"), ("abandoned", "live"):
        use_mixed_copies(site, random, source, target, live, abandoned)
    site.must("rm -r abandoned; mv live hosts")
    start_all(site)


def start_all(site: Installation) -> None:
    for name in site.names:
        site.start(name)


def use_mixed_copies(
    site: Installation, random: Random, source: str, target: str, live: list[str], abandoned: set[str]
) -> None:
    """Copies each directory of `source` over that of `target`, and gives the result to the commands."""
    site.must(f"cp -a {target} hosts")
    unfinished = tuple(f"rsync -a --checksum {options} {{source}} {{target}}" for options in UNFINISHED)
    copiers = (*COPIERS, *unfinished)
    copied = {}
    for name in site.names:
        site.must(copier(random, name, source, "hosts", copiers))
        copied[name] = stored(Path(f"hosts/{name}/data").glob("*.seg"), live)

    started = []
    for name in site.names:
        if random.random() < 0.5:
            site.run(f"graven wal repair --accept-data-loss hosts/{name}/data")
        if random.random() < 0.3:
            site.run(f"graven recover --config hosts/{name}/graven.toml --cold-copy")
        verified = site.run(f"graven wal verify hosts/{name}/data")

        if refusal := site.try_start(name):
            assert refusal.returncode == 6 and advised(refusal.stderr, "rsync"), refusal.stderr
            assert verified.returncode == 6, f"`wal verify` passes what the start refuses: {refusal.stderr}"
            planned = site.run(f"graven wal repair hosts/{name}/data")
            assert "nothing to repair" not in planned.stdout or "different log" not in refusal.stderr, refusal.stderr
        else:
            started.append(name)

    served = {name: site.run(f"graven read -q --node {name} --timeout 5s").stdout for name in started}
    site.stop(*started)
    print(f"    {len(started)} nodes have started")

    for name, records in copied.items():
        kept = stored(Path(f"hosts/{name}/data").rglob("*"), records)
        assert kept == records, f"{name} has deleted live records"
    # A copy that has overwritten all live records leaves nothing by which a node could know of them.
    if all(copied[name] for name in started):
        for name, text in served.items():
            assert abandoned.isdisjoint(text.splitlines(keepends=True)), f"{name} serves the abandoned history"
    site.must("rm -r hosts")


def move_by_the_manual(log: Log, random: Random) -> None:
    site = log.site
    name = random.choice(site.names)
    steps = blocks("operate/members.md", "To another disk")
    first, second, switch = (step.replace("n2", name).replace("/mnt/new", "new") for step in steps)
    site.must("mkdir new; mount -t tmpfs none new")

    site.run(first.replace("/var/lib/graven", "hosts"))
    write_and_trim(log, random)
    for step in second, switch:
        site.type(step)
    log.check()

    site.stop(name)
    site.must(f"umount hosts/{name}; cp -a new/{name} hosts; umount new; rm -r new hosts/{name}.moved")
    site.start(name)


def move_to_another_host(log: Log, random: Random) -> None:
    """The new host's files are in `arrived` until its commands are typed."""
    site = log.site
    name = random.choice(site.names)
    old_host = site.host(name)
    new_host = site.new_host()

    def adapted(step: str, directory: str) -> str:
        step = step.replace("log-4:/var/lib/graven", directory).replace("n2", name)
        return step.replace("log-2", old_host).replace("log-4", new_host)

    first, second, start, announce = blocks("operate/members.md", "To another host")
    site.must("mkdir arrived")
    site.run(adapted(first, "arrived").replace("/var/lib/graven", "hosts"))
    write_and_trim(log, random)
    site.type(adapted(second, "arrived"))

    site.must(f"mv arrived/{name} hosts; rm -r arrived hosts/{name}.moved")
    for step in start, announce:
        site.type(adapted(step, "hosts"))

    members = json.loads(site.patiently("graven member list --json"))["members"]
    assert {member["name"]: member["address"] for member in members}[name] == f"{new_host}:5471", members
    site.must(f"openssl x509 -noout -text -in hosts/{name}/node.crt | grep -wF {new_host}")
    wait_for("all nodes to be ok", lambda: site.healthy() == set(site.names))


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
    damage_after_two_passes,
    unfinished_second_pass,
    move_by_the_manual,
    move_to_another_host,
    put_cold_copy_back,
    mix_two_histories,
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
        leave_foreign_file(site, random)
        step(log, random)
        log.append(1)
        log.check()


def free_bytes(site: Installation) -> int:
    return int(site.must("sync -f hosts; df -B1 --output=avail hosts").split()[-1])


def fail_to_create(site: Installation, random: Random) -> None:
    """The disk has no room for the first node's segment, or for the second node's."""
    before = free_bytes(site)
    nodes = "--node n1=127.0.0.1:5470 --node n2=127.0.0.1:5480"
    refusal = site.run(f"graven init --dir hosts/new {nodes} --set wal.segment_bytes={random.choice(('200M', '1G'))}")
    assert "cannot allocate the first segment" in refusal.stderr, refusal.stderr

    # XFS frees the blocks of a deleted file in the background.
    wait_for("the space of a failed creation", lambda: free_bytes(site) > before - MIB, 10)
    site.must("rmdir hosts/new")


def move_sparsely(log: Log, random: Random) -> None:
    site = log.site
    site.stop("n1")
    site.must(f"mkdir hosts/target; {copier(random, 'n1', 'hosts', 'hosts/target', SPARSE_COPIERS)}")
    site.must("rm -r hosts/n1; mv hosts/target/n1 hosts; rmdir hosts/target")
    segments = json.loads(site.must(f"graven wal inspect --json {DATA}"))["segments"]
    sealed = {f"{segment['segment']}.seg" for segment in segments if segment["state"] == "sealed"}
    writable = [file for pattern in ("*.seg", "*.reserve*", "cut", "released") for file in DATA.glob(pattern)]

    # A failed disk is no lack of room.
    failing_disk = ["strace", "-DfZ", "--seccomp-bpf", "--trace=fallocate", "--inject=fallocate:error=EIO"]
    refusal = site.try_start("n1", wrapper=failing_disk)
    assert refusal and refusal.returncode == 1 and "cannot allocate" in refusal.stderr, refusal
    site.start("n1")

    for file in writable:
        # The node may have deleted a reserve, or reused a segment.
        with contextlib.suppress(FileNotFoundError):
            found = file.stat()
            assert file.name in sealed or found.st_blocks * 512 >= found.st_size, f"{file.name} has holes"


def copy_by_reflink(log: Log, random: Random) -> None:
    """A file that never changes stays shared with its copy."""
    site = log.site
    content = random.randbytes(MIB).hex()
    site.must(f"graven snapshot put state --offset {len(log.records)} --timeout 60s", content)
    site.stop("n1")
    site.must("cp -a --reflink=always hosts/n1 hosts/copy")
    site.start("n1")
    log.check()

    assert site.patiently("graven snapshot get -q state") == content
    extents = site.must(f"filefrag -v {DATA}/snapshot-*")
    assert "shared" in extents, f"the node has written the snapshot again: {extents}"
    site.patiently("graven snapshot drop state")


def restart_with_segments(site: Installation, segment_bytes: int) -> None:
    """Only the segments that hold entries may keep another size."""
    site.stop("n1")
    segments = json.loads(site.must(f"graven wal inspect --json {DATA}"))["segments"]
    used = {f"{segment['segment']}.seg" for segment in segments if segment["state"] != "prepared"}
    config = Path("hosts/n1/graven.toml")
    config.write_text(re.sub(r"(?m)^segment_bytes = .*", f"segment_bytes = {segment_bytes}", config.read_text()))
    site.start("n1")

    sizes = {}
    for file in (*DATA.glob("*.seg"), *DATA.glob("archive.reserve-*")):
        with contextlib.suppress(FileNotFoundError):
            sizes[file.name] = file.stat().st_size
    # A file that the node is just creating has no size yet.
    others = {name: size for name, size in sizes.items() if name not in used and size not in (0, segment_bytes)}
    assert not others, f"these files do not have {segment_bytes} bytes: {others}"

    # A node keeps 17 MiB ready, and a reserve. One more segment may have become the active one.
    spares = [name for name in sizes if name.endswith(".seg") and name not in used]
    assert 0 < len(spares) <= 17 * MIB // segment_bytes + 3, f"the node has {len(spares)} spare segments"


def change_segment_bytes(log: Log, random: Random) -> None:
    site = log.site
    wait_for("the spare segments", lambda: len(list(DATA.glob("*.seg"))) > 30)
    restart_with_segments(site, random.choice((2, 4)) * MIB)
    log.append(1)
    wait_for("the archive's reserve", (DATA / "archive.reserve-3").exists)
    restart_with_segments(site, MIB)


def fill_and_trim(log: Log) -> None:
    site = log.site
    fill(BALLAST)
    record = f"{'x' * 16 * RECORD_BYTES}\n"
    while (appended := site.run("graven append --timeout 60s", record)).returncode == 0:
        log.records.append(record)
    assert appended.returncode == 4, appended.stderr
    log.check()

    log.first_offset = len(log.records)
    site.patiently(f"graven trim --before {log.first_offset}")
    BALLAST.unlink()
    wait_for("an append", lambda: site.run("graven append --timeout 60s", record).returncode == 0)
    log.records.append(record)


def play_on_small_disk(site: Installation, seed: int) -> None:
    random = Random(seed)
    mkfs = FILE_SYSTEMS[seed % len(FILE_SYSTEMS)]
    print(f"GRAVEN_SEED={seed}: {mkfs}")
    if site.run(f"mkdir hosts; truncate -s 400M image; {mkfs} image; mount -o loop image hosts").returncode:
        raise Skipped("the file system cannot be mounted")

    named = os.environ.get("GRAVEN_STEPS")
    if not named:
        fail_to_create(site, random)
    site.create(1, SETTINGS)
    log = Log(site)

    if not named:
        log.append(AMOUNTS[1])
        copy = random.choice((move_in_two_passes, put_cold_copy_back))
        print(f"  {copy.__name__}")
        leave_foreign_file(site, random)
        copy(log, random)

    # A log of eight segments with a stream has reserves for its archive.
    site.must("graven append --stream s --timeout 60s", "first\n")
    log.records.append("first\n")
    log.append(280)
    wait_for("the archive's reserve", (DATA / "archive.reserve-3").exists)

    steps = [move_sparsely, change_segment_bytes, *([copy_by_reflink] if "reflink" in mkfs else [])]
    for step in random.sample(steps, len(steps)):
        if not named or step.__name__ in named.split(","):
            print(f"  {step.__name__}")
            step(log, random)
            log.append(1)
    fill_and_trim(log)
    log.check()

    site.stop("n1")
    site.must("umount hosts")


def play_seeds(cluster: Cluster, scenario: Callable[[Installation, int], None], seconds: float, seeds_min: int) -> None:
    deadline = time.monotonic() + float(os.environ.get("GRAVEN_SECONDS", seconds))

    for count, seed in enumerate(itertools.count(int(os.environ.get("GRAVEN_SEED", "0"))), start=1):
        with contextlib.closing(Installation(cluster.program.resolve())) as site:
            scenario(site, seed)
        # The scenario's working directory is its own.
        site.must("rm -r ./*")
        if count >= seeds_min and time.monotonic() > deadline:
            return


def copied_directories(cluster: Cluster) -> None:
    need("rsync", "tar", "openssl")
    play_seeds(cluster, play, 3600 if os.environ.get("GRAVEN_LONG") == "1" else 10, 1)


def space_of_copies(cluster: Cluster) -> None:
    need("rsync", "mkfs.ext4", "mkfs.xfs", "filefrag", "strace")
    play_seeds(cluster, play_on_small_disk, 600 if os.environ.get("GRAVEN_LONG") == "1" else 0, len(FILE_SYSTEMS))
