"""A node that runs as a service's user among root's files. Only what the kernel denies is reported as denied."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

from installation import SERVICE_USER, Installation, advised

from nodes import PATIENCE_S, Cluster, Skipped, need

CONFIG = "hosts/n1/graven.toml"
DATA = "hosts/n1/data"
AS_SERVICE = f"setpriv --reuid={SERVICE_USER} --regid={SERVICE_USER} --clear-groups"
# No user has this group in the host's database.
KEY_GROUP = 54321


@contextlib.contextmanager
def single_node(cluster: Cluster) -> Iterator[Installation]:
    need("setpriv")
    with contextlib.closing(Installation(cluster.program.resolve())) as site:
        site.create(1, "--set wal.segment_bytes=1M")
        yield site


def denials(site: Installation, wrapper: str = "") -> str:
    """The findings of `doctor` about files that cannot be used."""
    found = json.loads(site.run(f"{wrapper} graven doctor --json --config {CONFIG}").stdout)["findings"]
    return " ".join(f"{finding['what']} {finding['do']}" for finding in found if finding["code"] == "unreadable")


def stray_file_changes_no_error(cluster: Cluster) -> None:
    need("strace")
    with single_node(cluster) as site:
        Path(DATA, "notes.txt").touch(mode=0o600)
        site.append(1)
        assert not denials(site), denials(site)

        node = site.process("n1")
        command = ["strace", "-f", "-o/dev/null", f"-p{node.pid}", "--trace=fdatasync", "--inject=fdatasync:error=EIO"]
        with subprocess.Popen(command, stderr=subprocess.PIPE) as tracer:
            try:
                if not tracer.stderr or b"attached" not in tracer.stderr.readline():
                    raise Skipped("strace cannot attach to a node")
                site.run("graven append --timeout 1s", "unsynced\n")
                status = node.wait(PATIENCE_S)
            finally:
                tracer.kill()
        said = Path("n1.log").read_text().splitlines()[-1]
        assert status == 1 and "failed sync" in said and "chown" not in said, f"exit {status}: {said}"

        site.must(f"truncate -s 0 {DATA}/*.seg")
        for line in f"start --config {CONFIG}", f"wal verify {DATA}", f"recover --config {CONFIG} --cold-copy":
            done = site.run(f"{AS_SERVICE} graven {line}")
            assert done.returncode == 6 and "chown" not in done.stderr, f"{line}: {done.returncode}: {done.stderr}"
        assert not denials(site, AS_SERVICE), denials(site, AS_SERVICE)


def denied_files_are_no_damage(cluster: Cluster) -> None:
    with single_node(cluster) as site:
        site.append(5000)
        site.patiently("graven archive now")
        site.stop("n1")

        def is_denied(line: str) -> None:
            done = site.run(f"{AS_SERVICE} graven {line}")
            assert done.returncode == 2 and "chown" in done.stderr, f"{line}: {done.returncode}: {done.stderr}"

        for files in "", "/*.seg", "/LOCK", "/released", "/checkpoint-*", "/archive-*":
            print(f"  root owns data{files}")
            site.must(f"chown 0:0 {DATA}{files}; chmod go= {DATA}{files}")
            is_denied(f"wal verify {DATA}")
            # A start does not read the archive.
            if files != "/archive-*":
                is_denied(f"start --config {CONFIG}")
                is_denied(f"recover --config {CONFIG} --cold-copy")

            command = advised(denials(site), "chown")
            assert command in denials(site, AS_SERVICE), denials(site, AS_SERVICE)
            site.must(command)
            assert not denials(site), denials(site)
        site.start("n1")


def key_of_a_group(cluster: Cluster) -> None:
    """The key belongs to root, and the service reads it through a supplementary group."""
    with single_node(cluster) as site:
        site.stop("n1")
        site.must(f"chown 0:{KEY_GROUP} hosts/n1/node.key; chmod 640 hosts/n1/node.key")
        assert "node.key" in denials(site), "nothing shows that the service has the group"

        groups = ("setpriv", f"--reuid={SERVICE_USER}", f"--regid={SERVICE_USER}", f"--groups={KEY_GROUP}")
        site.start("n1", user=0, wrapper=groups)
        site.append(1)
        assert not denials(site), denials(site)

        site.must("chmod 600 hosts/n1/node.key")
        assert "node.key" in denials(site), "the next start would fail"
