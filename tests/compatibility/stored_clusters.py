"""Starts the clusters that the releases have stored, and compares the answers with theirs.

A cluster's `answers.json` has requests with the release's answers, in these groups:

- `lasting`: the answers never change.
- `statuses`: likewise, but only the exit code counts.
- `timed`: the answers change when a timeout ends. The time in which the cluster was stopped must not count.
- `unarchived`: the answers change when further records are archived.
- `writes`: they continue the stored state, and are sent once.
- `effects`: they show the effects of the writes.
"""

import argparse
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import zip_longest
from pathlib import Path
from typing import Any

from stored_nodes import CLIENT, HOST, STORED, UNSHARE, Cluster, Request, port, shortened

# Each stored cluster is started with all members, and a second copy with one member missing.
SCENARIOS = ("whole", "degraded")
# The first leader raises the feature level to this one before it serves a request.
MIN_LEVEL = 15
STREAMS_WITH_DEAD_RECORDS = re.compile(r"dead|timed/.*|.*/dropped|.*/kept")


def differences(stored: Any, found: Any, place: str) -> Iterator[str]:
    """Describes where `found` differs from `stored`. An object may have gained fields."""
    if isinstance(stored, dict) and isinstance(found, dict):
        for name, field in stored.items():
            yield from differences(field, found.get(name), f"{place}.{name}")
    elif isinstance(stored, list) and isinstance(found, list):
        for index, (stored_item, found_item) in enumerate(zip_longest(stored, found)):
            # One missing item shifts all later ones, so only the first difference is of use.
            if problems := list(differences(stored_item, found_item, f"{place}[{index}]")):
                yield from problems
                return
    elif stored != found:
        yield f"{place} was {stored!r:.600}, and is {found!r:.600}"


def comparable(request: Request, lines: list[Any]) -> list[Any]:
    """The lines of an answer, without those that depend on the leader's work in the background."""
    if request.line.startswith("graven read --until"):
        # A reader of the whole log may get a dead record, or a gap in its place.
        records = [line for line in lines if "trimmed" not in line]
        return [record for record in records if not STREAMS_WITH_DEAD_RECORDS.fullmatch(record.get("stream", ""))]
    if request.line.startswith("graven audit"):
        return [event for event in lines if event["by"] != "automatic"]
    return lines


def openssl(*arguments: str | Path) -> str:
    return subprocess.run(["openssl", *arguments], capture_output=True, text=True, check=True).stdout


def issue_again(certificate: Path, *options: str | Path) -> None:
    """Replaces a certificate by one for the same names, with a new key beside it."""
    text = openssl("x509", "-in", certificate, "-noout", "-subject", "-nameopt=compat", "-ext", "subjectAltName")
    subject, _, names = (line.strip() for line in text.splitlines())
    openssl(
        *("req", "-x509", "-config", os.devnull, "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"),
        *("-days", "700", "-subj", subject.removeprefix("subject=")),
        *("-addext", f"subjectAltName={names.replace('IP Address:', 'IP:')}"),
        *("-keyout", certificate.with_suffix(".key"), "-out", certificate, *options),
    )


def unpack(name: str, home: Path) -> None:
    """Unpacks a stored cluster, with certificates that are valid today."""
    shutil.unpack_archive(STORED / f"{name}.tar.xz", home)

    authority = home / "ca.crt"
    issue_again(authority, "-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=critical,keyCertSign")
    for certificate in [home / "client.crt", *home.glob("*/node.crt")]:
        usage = "extendedKeyUsage=serverAuth,clientAuth"
        issue_again(certificate, "-CA", authority, "-CAkey", home / "ca.key", "-addext", usage)
    for copy in home.glob("*/ca.crt"):
        shutil.copy(authority, copy)


def name_endpoints(client_file: Path, members: list[str]) -> None:
    """The client file that `recover` writes names only the survivor."""
    endpoints = ", ".join(f'{name} = "{HOST}:{port(name, CLIENT)}"' for name in members)
    client_file.write_text(re.sub(r"(?m)^endpoints = .*$", f"endpoints = {{ {endpoints} }}", client_file.read_text()))


class Check:
    """A copy of a stored cluster in the directory `home`."""

    def __init__(self, program: Path, name: str, home: Path) -> None:
        unpack(name, home)
        stored = json.loads((home / "answers.json").read_text())
        self.cluster = Cluster(program, home)
        self.members: list[str] = stored["members"]
        self.groups: dict[str, list[dict[str, Any]]] = stored["groups"]
        name_endpoints(home / "client.toml", self.members)

    def compare(self, moment: str, *groups: str) -> None:
        problems = []
        for stored in (exchange for group in groups for exchange in self.groups[group]):
            request = Request(stored["line"], stored["data"])
            answer = self.cluster.ask(request)
            if answer.status != stored["status"]:
                problems.append(f"{request.line}: the status was {stored['status']}, and is now {answer!r:.600}")
            elif stored["lines"] is not None:
                found = comparable(request, shortened(answer.lines))
                problems += differences(comparable(request, stored["lines"]), found, f"{request.line}: lines")
        assert not problems, "\n".join([f"{moment}, with {', '.join(self.cluster.running)}:", *problems])

    def compare_stored(self, moment: str, *further_groups: str) -> None:
        self.compare(moment, "lasting", "statuses", "unarchived", "timed", *further_groups)

    def start_first(self, members: list[str]) -> None:
        self.cluster.start(members)
        assert self.cluster.ask(Request("graven read --linearizable --from end")).is_ok

        # A follower may not have the entry yet.
        level = max(node["feature_level"] or 0 for node in self.cluster.statuses())
        assert level >= MIN_LEVEL, f"the leader serves at feature level {level}"

    def with_all_members(self) -> None:
        self.start_first(self.members)
        self.compare_stored("after the first start", "writes")

        self.cluster.stop()
        self.cluster.start(self.members)
        self.compare_stored("after a restart", "effects")

        archived = self.cluster.ask(Request("graven archive now --timeout 50s"))
        assert archived.is_ok, archived
        self.compare("after archiving", "lasting", "timed", "effects")
        self.cluster.stop()

    def with_a_member_missing(self, generator: random.Random) -> None:
        late, steady, early = generator.sample(self.members, 3)
        self.start_first([early, steady])
        self.compare_stored("after the first start", "writes")

        # The member that was missing catches up, and is needed for the majority.
        self.cluster.stop(signal.SIGKILL)
        self.cluster.start([late, steady])
        self.compare_stored("after a crash", "effects")
        self.cluster.stop()


def run_inside(program: Path, name: str, scenario: str, seed: int) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    # A node syncs each of its hundreds of small segments, which is slow on a disk.
    memory = Path("memory")
    memory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", memory], check=True)

    check = Check(program, name, memory)
    if scenario == "whole":
        check.with_all_members()
    else:
        check.with_a_member_missing(random.Random(f"{seed} {name}"))


def run_in_namespaces(program: Path, name: str, scenario: str, seed: int) -> bool:
    began = time.monotonic()
    arguments = [str(program), name, f"--seed={seed}", f"--inside={scenario}"]
    command = [*UNSHARE, sys.executable, "-B", str(Path(__file__).resolve()), *arguments]
    with tempfile.TemporaryDirectory(prefix="graven-stored-") as home:
        done = subprocess.run(command, cwd=home, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        report = [f"{name}, {scenario}: {'FAILED' if done.returncode else 'ok'} after {time.monotonic() - began:.0f} s"]
        if done.returncode:
            report.append(done.stderr)
            for log in sorted(Path(home).glob("n*.log")):
                report += [f"--- {log.name}", *log.read_text().splitlines()[-10:]]

    print("\n".join(report), flush=True)
    return done.returncode == 0


def missing_prerequisite() -> str | None:
    if missing := [program for program in ("unshare", "mount", "ip", "openssl") if not shutil.which(program)]:
        return ", ".join(missing)
    if openssl("version").startswith(("OpenSSL 1.", "LibreSSL")):
        return "OpenSSL 3"
    if subprocess.call([*UNSHARE, "ip", "link", "set", "lo", "up"]):
        return "the right to create namespaces"
    return None


def main() -> int:
    stored = sorted(path.name.removesuffix(".tar.xz") for path in STORED.glob("*.tar.xz"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path, help="the graven program")
    parser.add_argument("clusters", nargs="*", help=f"some of: {', '.join(stored)}; by default all")
    parser.add_argument("--draw", type=int, metavar="N", help="check only N of the clusters")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="picks clusters and missing members")
    parser.add_argument("--inside", choices=SCENARIOS, help=argparse.SUPPRESS)
    options = parser.parse_args()

    program = options.program.resolve()
    names = options.clusters or stored
    if not names or set(names) - set(stored):
        parser.error(f"{STORED} has only these clusters: {stored}")
    if options.inside:
        run_inside(program, names[0], options.inside, options.seed)
        return 0
    if missing := missing_prerequisite():
        print(f"SKIPPED: the stored clusters need {missing}")
        return int(os.environ.get("GRAVEN_NO_SKIP") == "1")

    if options.draw:
        names = random.Random(options.seed).sample(names, options.draw)
    print(f"stored clusters: {' '.join(names)} --seed {options.seed}", flush=True)
    with ThreadPoolExecutor(len(SCENARIOS)) as pool:
        runs = [
            pool.submit(run_in_namespaces, program, name, scenario, options.seed)
            for name in names
            for scenario in SCENARIOS
        ]
    return int(not all(run.result() for run in runs))


if __name__ == "__main__":
    sys.exit(main())
