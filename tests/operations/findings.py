"""Provokes findings of `graven doctor` on real nodes, each beside the healthy state that is most like it.

Two findings have only their healthy state here, and unit tests in bin/cli/src/cluster/doctor: `archive_list_full`
needs over 120,000 archive files, and `not_compacted` needs a topic that a program from before 0.1.3 has created.
"""

import json
import os
import re
import shutil
import signal
import struct
import subprocess
import time
import zlib
from pathlib import Path

from reserves import FOLLOW, begin

import s3
from nodes import HTTP, KAFKA, MIB, PATIENCE_S, Cluster, Skipped, need, port, shell, wait_for


class Doctor:
    def __init__(self, cluster: Cluster, options: str = "", client: str = "admin") -> None:
        self._cluster = cluster
        self._options = options
        self._client = client

    def says(self, code: str) -> str:
        """All findings with this code, each as "NODE: WHAT"."""
        report = json.loads(self._cluster.run(f"doctor --json {self._options}", client=self._client).stdout)
        return "\n".join(f"{found['node']}: {found['what']}" for found in report["findings"] if found["code"] == code)

    def finds(self, code: str, cause: str = "", seconds: float = PATIENCE_S) -> None:
        """Waits for a finding whose text matches `cause`."""
        wait_for(f"{code} with {cause!r}", lambda: re.search(f"(?=.){cause}", self.says(code)), seconds, seconds / 200)

    def is_silent(self, *codes: str) -> None:
        for code in codes:
            assert not (text := self.says(code)), f"{code}: {text}"

    def falls_silent(self, *codes: str, seconds: float = PATIENCE_S) -> None:
        wait_for(f"the end of {codes}", lambda: not any(map(self.says, codes)), seconds, seconds / 200)


def edit_config(cluster: Cluster, node: str, pattern: str, replacement: str) -> None:
    file = Path(f"cluster/{node}/graven.toml")
    text, count = re.subn(pattern, replacement, file.read_text())
    assert count, f"{file} lacks {pattern}"
    file.write_text(text)
    cluster.restart(node)


def mount_tmpfs(node: str, size: str) -> None:
    home = f"cluster/{node}"
    shell(
        f"mv {home} made && mkdir {home} && mount -t tmpfs -o size={size} none {home} && mv made/* {home}; rmdir made"
    )


def create_compacted_topic(cluster: Cluster, name: str, *settings: str) -> None:
    """Sends Kafka's CreateTopics, version 2: only that port accepts a topic's settings."""

    def string(text: str) -> bytes:
        return struct.pack(">h", len(text)) + text.encode()

    settings = ("cleanup.policy=compact", *settings)
    header = struct.pack(">hhi", 19, 2, 0) + string("test")
    # One partition, the default replication, no assignments.
    topic = string(name) + struct.pack(">ihii", 1, -1, 0, len(settings))
    topic += b"".join(string(part) for setting in settings for part in setting.split("="))
    request = header + struct.pack(">i", 1) + topic + struct.pack(">i?", 30_000, False)

    with cluster.connect("n1", KAFKA, cluster.tls()) as connection, connection.makefile("rb") as responses:
        connection.sendall(struct.pack(">i", len(request)) + request)
        response = responses.read(int.from_bytes(responses.read(4)))
    assert string(name) + b"\0\0" in response, f"{name} was refused: {response!r}"


def start_bucket() -> s3.Server:
    if not s3.program():
        raise Skipped("MinIO is not installed")
    return s3.Server(Path.cwd(), 9000)


def slow_syncs(cluster: Cluster) -> None:
    cluster.create()
    # On tmpfs, only the injected delays are slow.
    mount_tmpfs("n3", "1G")
    cluster.start_all()
    doctor = Doctor(cluster)

    with cluster.slow_disk("n3", 0.3, syncs="1"):
        for _ in range(15):
            cluster.must("append", b"record")
    assert "n3" not in doctor.says("slow_sync"), "one slow sync is not a slow disk"

    with cluster.load():
        with cluster.slow_disk("n3", 0.1):
            doctor.finds("slow_sync", "n3")
            doctor.is_silent("disk_stalled", "falling_behind")
        with cluster.slow_disk("n3", 25):
            doctor.finds("disk_stalled", "n3: a write has been waiting")
            doctor.finds("lag", "n3")
        doctor.falls_silent("disk_stalled", "lag")

    with cluster.load(record_bytes=500_000, pause_s=0.15), cluster.slow_disk("n3", 2):
        doctor.finds("falling_behind", "n3")
    doctor.falls_silent("falling_behind")
    wait_for("the end of slow_sync on a quiet node", lambda: "n3" not in doctor.says("slow_sync"), 400, 10)


def elections(cluster: Cluster) -> None:
    cluster.launch("raft.election_ms=1000")
    doctor = Doctor(cluster)
    for node in ("n2", "n1") * 6:
        cluster.lead(node)
    doctor.is_silent("elections")

    def pause_leader() -> None:
        leader = wait_for("a leader", lambda: cluster.status()["leader"])
        cluster.processes[leader].send_signal(signal.SIGSTOP)
        wait_for("another leader", lambda: cluster.status()["leader"] not in (None, leader))
        cluster.processes[leader].send_signal(signal.SIGCONT)

    for _ in range(7):
        pause_leader()
    doctor.finds("elections", "within an hour")


def members(cluster: Cluster) -> None:
    cluster.launch('raft.leader_zones=["a"]', options="--zone=n1=a --zone=n2=b --zone=n3=c")
    doctor = Doctor(cluster)
    doctor.is_silent("leader_zones", "no_health", "peer_down")

    cluster.add_client("application", "--only=shop/")
    Doctor(cluster, client="application").finds("no_health", "may not see")

    with cluster.cut_off("n3"):
        doctor.finds("peer_down", "does not reach n3")
        doctor.is_silent("unreachable")
    doctor.falls_silent("peer_down")

    edit_config(cluster, "n1", 'zone = "a"', 'zone = "d"')
    doctor.finds("leader_zones", "no voter")

    address = f"127.0.0.1:{port('n4')}"
    cluster.must(f"init --join=n4={address} --dir=cluster")
    cluster.start("n4")
    cluster.must(f"member add n4 --address={address}")
    doctor.is_silent("even_voters", "changing")
    cluster.must("member promote n4")
    doctor.finds("even_voters", "4 voters")


def changing_voters(cluster: Cluster) -> None:
    cluster.launch()
    doctor = Doctor(cluster)
    address = f"127.0.0.1:{port('n4')}"
    cluster.must(f"init --join=n4={address} --dir=cluster")
    cluster.start("n4")
    cluster.must(f"member add n4 --address={address}")
    cluster.must("append", b"record")
    cluster.must("read --node=n4")

    # The old voters have a majority without these two nodes, but the new voters do not.
    with cluster.slow_disk("n3", 60), cluster.slow_disk("n4", 60):
        doctor.is_silent("changing")
        promotion = subprocess.Popen(cluster.command("member promote -q n4"))
        doctor.finds("changing", seconds=30)
    promotion.wait()
    doctor.finds("even_voters", "4 voters")
    doctor.is_silent("changing")


def crowded_port(cluster: Cluster) -> None:
    cluster.launch("limits.connections=4", nodes=1)
    for _ in range(4):
        subprocess.Popen(cluster.command("read -q --follow"), stderr=subprocess.DEVNULL)

    doctor = Doctor(cluster, "--timeout=3s")
    doctor.finds("unreachable", "reached its limit")
    doctor.is_silent("no_leader")


def host(cluster: Cluster) -> None:
    need("faketime", "strace", "bindfs")
    cluster.launch()
    doctor = Doctor(cluster)
    doctor.is_silent("no_sync", "network_disk")

    cluster.restart("n3", ["faketime", "-m", "--exclude-monotonic", "-f", "+0.2s"])
    doctor.is_silent("clock")
    cluster.restart("n3", ["faketime", "-m", "--exclude-monotonic", "-f", "+9s"])
    doctor.finds("clock", "n3: .* ahead")

    # The kernel seems to grant the larger buffers, and keeps its defaults.
    ignore = ["--seccomp-bpf", "--trace=setsockopt", "--inject=setsockopt:retval=0"]
    cluster.restart("n3", ["strace", "-f", "-o/dev/null", *ignore])
    doctor.finds("socket_buffers", "n3")

    cluster.restart("n3", ["prlimit", "--nofile=1024"])
    tls = cluster.tls()
    crowd = [begin(cluster, "n3", FOLLOW, tls) for _ in range(200)]
    doctor.is_silent("open_files", "clock")
    crowd += [cluster.connect("n3", HTTP, tls) for _ in range(200)]
    doctor.finds("open_files", "n3: .* 1024")

    edit_config(cluster, "n3", r"\[wal\]", '[wal]\nsync = "none"\nunsafe_no_sync = true')
    doctor.finds("no_sync", "n3")

    cluster.kill("n3")
    shell("bindfs cluster/n3/data cluster/n3/data -o nonempty 2>/dev/null || bindfs cluster/n3/data cluster/n3/data")
    Doctor(cluster, "--config=cluster/n3/graven.toml").finds("network_disk", "fuse")


def files(cluster: Cluster) -> None:
    need("strace")
    cluster.launch()
    cluster.must("append --chunk=10K", os.urandom(3 * MIB))
    cluster.must("append", b"the last record")
    cluster.must("read --node=n3")
    cluster.kill("n3")
    doctor = Doctor(cluster, "--config=cluster/n3/graven.toml")
    doctor.is_silent("torn", "cut_files", "quarantine", "newer_format", "unreadable")

    segments = sorted(Path("cluster/n3/data").glob("*.seg"))
    first = segments[0]
    intact = first.read_bytes()

    header = intact[:8] + b"\x63" + intact[9:HEADER_BYTES]
    first.write_bytes(header + zlib.crc32(header).to_bytes(4, "little") + intact[HEADER_BYTES + 4 :])
    doctor.finds("newer_format")
    doctor.is_silent("damaged")

    first.unlink()
    first.symlink_to(first.name)
    doctor.finds("unreadable")
    first.unlink()
    first.write_bytes(intact)

    last = next(segment for segment in segments if b"the last record" in segment.read_bytes())
    with last.open("r+b") as file:
        file.seek(len(last.read_bytes().rstrip(b"\0")) + 8)
        file.write(b"unfinished" * 20)
    doctor.finds("torn")
    doctor.is_silent("damaged")
    cluster.start("n3")
    doctor.finds("cut_files")

    # No running node can mend this damage at first.
    cluster.kill("n1")
    cluster.kill("n2")
    with first.open("r+b") as file:
        file.seek(300_000)
        file.write(b"rot")
    cluster.run("read --node=n3 --format=none --timeout=5s")
    online = Doctor(cluster)
    wait_for("the damage to be noticed", lambda: online.says("recovering") or online.says("damaged"))
    cluster.start_all()
    online.falls_silent("recovering", "damaged")
    online.finds("quarantine", "n3")


def copied_node(cluster: Cluster) -> None:
    """A node whose place a copy of its directory has taken."""
    cluster.launch()
    doctor = Doctor(cluster)
    cluster.restart("n3")
    doctor.is_silent("disowned")

    cluster.kill("n3")
    shutil.copytree("cluster/n3", "cluster/n5")
    config = Path("cluster/n5/graven.toml")
    config.write_text(re.sub(r':549([123])"', r':551\1"', config.read_text()))
    config = Path("cluster/n3/graven.toml")
    config.write_text(config.read_text().replace(':5490"', ':5510"'))

    cluster.start("n5")
    wait_for("the copy to join", lambda: cluster.request("n5", "GET /readyz").status == 200)
    cluster.start("n3")
    doctor.finds("disowned", "n3")


def space(cluster: Cluster) -> None:
    cluster.create(nodes=1)
    mount_tmpfs("n1", "80M")
    cluster.start_all()
    doctor = Doctor(cluster)
    doctor.finds("memory_disk", "tmpfs")

    cluster.must("append --stream=kept --chunk=100K", os.urandom(20 * MIB))
    doctor.is_silent("disk_tight", "no_room", "disk_space")

    def leave(mebibytes: int) -> None:
        with Path("cluster/n1/ballast").open("ab", buffering=0) as ballast:
            ballast.write(bytes(max(shutil.disk_usage("cluster/n1").free - mebibytes * MIB, 0)))

    leave(7)
    doctor.finds("disk_tight", "n1")
    leave(0)
    doctor.finds("no_room")
    doctor.finds("disk_space", "n1")
    doctor.is_silent("disk_stalled")

    Path("cluster/n1/ballast").unlink()
    doctor.falls_silent("disk_tight", "no_room", "disk_space", "disk_full")


def full_follower(cluster: Cluster) -> None:
    cluster.create()
    mount_tmpfs("n3", "30M")
    cluster.start_all()
    doctor = Doctor(cluster)

    cluster.must("append --chunk=100K", os.urandom(40 * MIB))
    doctor.finds("disk_full", "n3")
    doctor.is_silent("no_room", "disk_stalled")

    shell("mount -o remount,size=200M cluster/n3")
    doctor.falls_silent("disk_full", "lag")


def consumers(cluster: Cluster) -> None:
    """The findings that take ten or fifteen minutes."""
    cluster.create("retention.bytes=8M", nodes=1)
    mount_tmpfs("n1", "4G")
    cluster.start_all()
    doctor = Doctor(cluster)
    # At this rate the disk would be full within a day, if retention did not free it.
    cluster.must("append --chunk=100K", bytes(100 * MIB))

    cluster.must("append --stream=jobs", b"job\n" * 6000)
    cluster.must("cursor set idle 6000 --stream=jobs")
    cluster.must("cursor set stuck 0 --stream=jobs")
    for _ in range(3):
        cluster.request("n1", "POST /v1/work/busy?stream=jobs&max=1000&lease=1h")
    doctor.is_silent("queue_full", "cursor_stalled")
    for _ in range(3):
        cluster.request("n1", "POST /v1/work/busy?stream=jobs&max=1000&lease=1h")
    doctor.finds("queue_full", "busy")

    # With -E, kcat outlasts the end of its idle connection.
    options = ["-P", "-E", "-topen", "-Xtransactional.id=open", "-Xtransaction.timeout.ms=3000000"]
    producer = subprocess.Popen([*cluster.kcat(), "-q", *options], stdin=subprocess.PIPE, bufsize=0)
    assert producer.stdin
    producer.stdin.write(b"record\n" * 2000)

    doctor.finds("cursor_stalled", "stuck", seconds=800)
    assert "idle" not in doctor.says("cursor_stalled")
    doctor.is_silent("long_transaction", "disk_space")

    doctor.finds("long_transaction", seconds=600)
    producer.communicate()
    doctor.falls_silent("long_transaction")


def bucket(cluster: Cluster) -> None:
    server = start_bucket()
    cluster.launch(*server.settings(), "bucket.every=1s")
    doctor = Doctor(cluster)
    cluster.must("append", b"record")

    # An idle cluster has nothing to upload, which is no lag.
    time.sleep(35)
    doctor.is_silent("bucket_lag", "bucket_failing", "bucket_differs")
    with server.hanging(), cluster.load():
        wait_for("a finding", lambda: doctor.says("bucket_lag") or doctor.says("bucket_failing"), 60)
    doctor.falls_silent("bucket_lag", "bucket_failing")

    edit_config(cluster, "n3", s3.URL, f"{s3.URL}-other")
    doctor.finds("bucket_differs", "n3 has .*-other")


def restored_bucket(cluster: Cluster) -> None:
    server = start_bucket()
    cluster.launch(*server.settings(), "bucket.every=1s", nodes=1)
    doctor = Doctor(cluster)
    cluster.must("append --stream=old --chunk=100K", os.urandom(4 * MIB))
    cluster.must("archive now")
    folder = cluster.status()["cluster_id"]
    wait_for("an uploaded archive file", lambda: server.keys(f"{folder}/archive"))
    wait_for("a base with the archive", lambda: len(server.keys(f"{folder}/base")) > 1)
    doctor.is_silent("bucket_inherited")

    cluster.kill("n1")
    Path("cluster").rename("lost")
    os.environ.update(server.env())
    settings = " ".join(f"--set={setting}" for setting in [*server.settings(), "bucket.every=1s"])
    cluster.must(f"restore {s3.URL} --dir=cluster --node=n1=127.0.0.1:{port('n1')} {settings}")

    with server.hanging():
        cluster.start_all()
        doctor.finds("bucket_inherited", "earlier cluster's folder")
    doctor.falls_silent("bucket_inherited", "bucket_failing")
    assert server.keys(f"{cluster.status()['cluster_id']}/archive"), "the warning ended before the copy"


def log_front(cluster: Cluster) -> None:
    cluster.launch(nodes=1)
    doctor = Doctor(cluster)
    # `oldest` outweighs `dropped`, or it would soon be archived.
    cluster.must("append --stream=oldest --chunk=10K", os.urandom(40 * MIB))
    cluster.must("append --stream=dropped --chunk=10K", os.urandom(20 * MIB))
    cluster.must("append --stream=newest --chunk=10K", os.urandom(40 * MIB))
    # The leader looks for the oldest live record every few seconds.
    time.sleep(5)
    doctor.is_silent("log_front")

    # Records outside of streams are live, and one dropped record is not worth a note.
    cluster.must("append --chunk=10K", os.urandom(20 * MIB))
    cluster.must("append --stream=tiny", b"record")
    cluster.must("stream drop tiny")
    doctor.is_silent("log_front")

    cluster.must("stream drop dropped")
    doctor.finds("log_front", 'offset 0 .* stream "oldest"')

    # Now the log is trimmed up to `newest`, which holds back no dead record.
    cluster.must("stream drop oldest")
    time.sleep(5)
    doctor.falls_silent("log_front")


def compaction_lag(cluster: Cluster) -> None:
    cluster.launch("archive.after=1h", nodes=1)
    doctor = Doctor(cluster)
    create_compacted_topic(cluster, "patient", "max.compaction.lag.ms=3600000")
    doctor.is_silent("compaction_lag", "not_compacted")

    create_compacted_topic(cluster, "hurried", "max.compaction.lag.ms=3599999")
    doctor.finds("compaction_lag", "of hurried is below")

    cluster.must("stream set hurried --no-compact")
    doctor.is_silent("compaction_lag", "not_compacted")


def archive(cluster: Cluster) -> None:
    cluster.launch(nodes=1)
    doctor = Doctor(cluster)
    cluster.must("append --stream=old --chunk=100K", os.urandom(4 * MIB))
    cluster.must("archive now")
    doctor.is_silent("archive_incomplete", "archive_list_full")

    file = min(Path("cluster/n1/data").glob("archive-*"))
    aside = file.rename("aside")
    cluster.restart("n1")
    doctor.finds("archive_incomplete", "n1")

    aside.rename(file)
    cluster.restart("n1")
    doctor.falls_silent("archive_incomplete")


def current_level() -> int:
    """The highest feature level that this checkout knows."""
    source = (Path(__file__).resolve().parents[2] / "protocol/src/levels.rs").read_text()
    [level] = re.findall(r"const FEATURE_LEVEL: u32 = (\d+);", source)
    return int(level)


def upgrade(cluster: Cluster) -> None:
    if not (released := os.environ.get("GRAVEN_RELEASED")):
        raise Skipped("GRAVEN_RELEASED does not name the program of an earlier release")
    current = cluster.program
    cluster.program = Path(released)
    cluster.launch()
    old_version = cluster.version()
    old_level = cluster.status()["nodes"][0]["feature_level"]
    cluster.program = current
    new_version = cluster.version()
    doctor = Doctor(cluster)
    create_compacted_topic(cluster, "users")
    doctor.is_silent("feature_level", "versions")

    cluster.restart("n2")
    cluster.restart("n3")
    has_new_level = current_level() > old_level
    if has_new_level:
        doctor.finds("feature_level", "n1 does not know")
    else:
        doctor.is_silent("feature_level")

    # The two programs have one version number until the next release is prepared.
    if old_version == new_version:
        doctor.is_silent("versions")
    else:
        doctor.finds("versions", re.escape(f"{old_version} on n1, {new_version} on n2"))

    cluster.kill("n1")
    if has_new_level:
        doctor.finds("feature_level", "not every node")

    cluster.start("n1")
    wait_for("the upgrade", lambda: cluster.run("member finish-upgrade").returncode == 0)
    doctor.falls_silent("feature_level", "versions")
    doctor.is_silent("not_compacted")


# The bytes of a segment's header that its checksum covers.
HEADER_BYTES = 4092

ALL = (
    slow_syncs,
    elections,
    members,
    changing_voters,
    crowded_port,
    host,
    files,
    copied_node,
    space,
    full_follower,
    consumers,
    bucket,
    restored_bucket,
    log_front,
    compaction_lag,
    archive,
)
